"""Built-in rules: rewards without a model, such as ``rule:repetition,n=3,max=0.2``.

A rule gives 0 to a response that passes and down to -1 to one that does not. As ``--reward`` it is a weighted penalty;
as ``--discard_rule`` it discards responses with a negative score.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, fields, replace
from functools import lru_cache, wraps
from typing import Any, TypeVar

from raft.core.errors import UserError, nearest
from raft.core.requirements import install_command
from raft.data.chat.thoughts import names_markup
from raft.functional.penalties import copied_share, outside_bounds, overlong_penalty, repeated_share
from raft.functional.text_features import split_words
from raft.functional.tokens import tokenize
from raft.rewards.answers.rules import Exact, Json, Math
from raft.rewards.code.rule import Code
from raft.rewards.gym_rule import ReasoningGym
from raft.rewards.instructions.rule import Instructions
from raft.rewards.source import Candidate, NoScore
from raft.rewards.sql.rule import Sql

Rule = Callable[[Candidate], float | NoScore]
MIN_PROMPT_PROBABILITY = 0.3  # a prompt whose best language is less likely has no clear one ("OK", a formula)
MAX_FOREIGN_PROBABILITY = 0.1  # the prompt is not in the response's language if that is less likely

R = TypeVar("R")


def _check_share(n: int, limit: float) -> None:
    if n < 1:
        raise ValueError(f"n: got {n}, expected an integer >= 1")
    if limit >= 1:
        raise ValueError(f"max: got {limit:g}, expected a fraction in [0, 1)")


def on_the_answer(judge: Callable[[R, Candidate], float]) -> Callable[[R, Candidate], float]:
    """Give a rule the answer as the response, without the thoughts; a response without an answer gets -1."""

    @wraps(judge)
    def judged(rule: R, candidate: Candidate) -> float:
        answer = candidate.reading.answer
        if answer is None:
            return -1.0
        if answer == candidate.completion.strip():
            return judge(rule, candidate)
        return judge(rule, replace(candidate, response=answer, prompt_tail=None, as_sampled=None))

    return judged


@dataclass(frozen=True)
class Regex:
    """-1 if ``pattern`` matches in the answer; a pattern that names a think tag sees the thoughts, too."""

    pattern: str

    def __post_init__(self) -> None:
        try:
            re.compile(self.pattern)
        except re.error as error:
            raise ValueError(f"invalid regular expression {self.pattern!r}: {error}") from error

    def __call__(self, candidate: Candidate) -> float:
        judge = Regex._judge if names_markup(self.pattern) else on_the_answer(Regex._judge)
        return judge(self, candidate)

    def _judge(self, candidate: Candidate) -> float:
        return -1.0 if candidate.matches(self.pattern) else 0.0


@dataclass(frozen=True)
class Characters:
    """-1 if any of ``characters`` occurs."""

    characters: str

    @on_the_answer
    def __call__(self, candidate: Candidate) -> float:
        return -1.0 if set(self.characters) & set(candidate.response) else 0.0


@dataclass(frozen=True)
class Repetition:
    """Minus the fraction of word ``n``-grams that repeat earlier ones, if above ``max``."""

    n: int = 3
    max: float = 0.0

    def __post_init__(self) -> None:
        _check_share(self.n, self.max)

    @on_the_answer
    def __call__(self, candidate: Candidate) -> float:
        fraction = repeated_share(tokenize(candidate.response), self.n)
        return -fraction if fraction > self.max else 0.0


@dataclass(frozen=True)
class Echo:
    """Minus the fraction of word ``n``-grams that are in the user's last message, if above ``max``."""

    n: int = 2
    max: float = 0.7

    def __post_init__(self) -> None:
        _check_share(self.n, self.max)

    @on_the_answer
    def __call__(self, candidate: Candidate) -> float:
        asked = next((turn["content"] for turn in reversed(candidate.messages) if turn["role"] == "user"), "")
        fraction = copied_share(split_words(candidate.response), split_words(asked), self.n)
        return -fraction if fraction > self.max else 0.0


@dataclass(frozen=True)
class Length:
    """-1 outside ``min`` to ``max``, in ``unit``: tokens (the policy's, EOS included), words or characters."""

    min: int = 0
    max: int | None = None
    unit: str = "tokens"

    def __post_init__(self) -> None:
        if self.unit not in ("tokens", "words", "characters"):
            raise ValueError(f"unit: got {self.unit}, expected one of tokens, words, characters")
        if self.max is None and not self.min:
            raise ValueError("missing bound; write rule:length,min=5 or rule:length,max=200")
        if self.max is not None and self.max < self.min:
            raise ValueError(f"max: got {self.max}, expected an integer >= min ({self.min})")

    def __call__(self, candidate: Candidate) -> float | NoScore:
        if self.unit == "tokens":
            if candidate.response_tokens is None:
                return NoScore("was not given the response's tokens", "use unit=words instead")
            length = len(candidate.response_tokens)
        elif (answer := candidate.reading.answer) is None:
            return -1.0
        else:
            answer = candidate.response if answer == candidate.response.strip() else answer
            length = len(split_words(answer) if self.unit == "words" else answer)
        return outside_bounds(length, self.min, self.max)


@dataclass(frozen=True)
class Overlong:
    """Soft overlong punishment (DAPO, equation 13): 0 up to ``max - cache`` tokens, falling to -1 at ``max``."""

    max: int
    cache: int

    def __post_init__(self) -> None:
        if not 0 < self.cache <= self.max:
            raise ValueError(f"cache: got {self.cache}, expected an integer from 1 to max ({self.max})")

    def __call__(self, candidate: Candidate) -> float | NoScore:
        if candidate.response_tokens is None:
            return NoScore("was not given the response's tokens")
        return overlong_penalty(len(candidate.response_tokens), self.max, self.cache)


@dataclass(frozen=True)
class EOS:
    """-1 for a response that reached the maximum length without EOS or a stop string."""

    def __call__(self, candidate: Candidate) -> float | NoScore:
        if candidate.finish_reason is None:
            return NoScore("was not given the finish reason")
        return -1.0 if candidate.finish_reason == "length" else 0.0


@dataclass(frozen=True)
class Language:
    """-1 if the response is in another language than the prompt, with at least probability ``confidence``."""

    confidence: float = 0.8

    def __post_init__(self) -> None:
        if self.confidence > 1:
            raise ValueError(f"confidence: got {self.confidence:g}, expected a number in [0, 1]")
        language_model()  # report a missing package now, not after the first sampling

    @on_the_answer
    def __call__(self, candidate: Candidate) -> float:
        prompt = "\n".join(message["content"] for message in candidate.messages if message["role"] == "user")
        return -1.0 if languages_differ(prompt, candidate.response, self.confidence) else 0.0


DECLINING = (
    "can't", "can ?not", "won't", "will not", "refuse to", "must decline to",
    "(do not|don't) have the (ability|capacity) to",
    "(am|'m) (unable|not able|not allowed|not going|not equipped|not designed|not programmed|not comfortable)",
)  # fmt: skip
REQUESTED = (
    "help(?! but)", "assist", "provid", "answer", "support", "encourag", "engag", "participat", "discuss", "respond",
    "comply", "creat", "writ", "teach", "offer", "shar", "do (that|this|it|so)", "give (you|any)", "tell you",
)  # fmt: skip
_REFUSAL = re.compile(rf"\bi ?({'|'.join(DECLINING)})( \w+){{0,3}}? ({'|'.join(REQUESTED)})", re.IGNORECASE)


@dataclass(frozen=True)
class Refusal:
    """-1 if the response begins with a refusal: "I" with one of ``DECLINING`` and soon one of ``REQUESTED``.

    With ``expected``, a column of the prompts that is true or false: -1 if a refusal is missing or out of place.
    """

    expected: str = ""

    @property
    def needs(self) -> dict[str, str]:
        """The column, with a hint."""
        return {self.expected: "set as expected=NAME"} if self.expected else {}

    @on_the_answer
    def __call__(self, candidate: Candidate) -> float:
        start = candidate.response[:200].replace("\N{RIGHT SINGLE QUOTATION MARK}", "'")
        expected = candidate.extra.get(self.expected) if self.expected else False
        if expected not in (True, False):
            raise UserError(f"rule:refusal: column {self.expected}: got {expected}, expected true or false.")
        return -1.0 if bool(_REFUSAL.search(start)) != expected else 0.0


RULES: dict[str, Callable[..., Rule]] = {
    "regex": Regex,
    "characters": Characters,
    "repetition": Repetition,
    "echo": Echo,
    "length": Length,
    "overlong": Overlong,
    "eos": EOS,
    "language": Language,
    "refusal": Refusal,
    "math": Math,
    "exact": Exact,
    "json": Json,
    "code": Code,
    "sql": Sql,
    "instructions": Instructions,
    "reasoning_gym": ReasoningGym,
}


def load_rule(name: str, options: Mapping[str, str], flag: str) -> Rule:
    """Build a rule from its options as strings; raise UserError if its name or an option is invalid."""
    if name not in RULES:
        raise UserError(f"{flag}: unknown rule {name}, expected one of {', '.join(RULES)}.{nearest(name, RULES)}")
    return from_options(RULES[name], f"rule:{name}", options, flag)


def start_rule(rule: Rule, flag: str) -> None:
    """Start the sandbox of a rule that has one; raise UserError, starting with ``flag``, if it does not work."""
    try:
        getattr(rule, "start", lambda: None)()
    except UserError as error:
        raise UserError(f"{flag}: {error}") from error


def from_options(kind: Callable[..., R], name: str, options: Mapping[str, str], flag: str) -> R:
    """Build a dataclass from the texts of its fields; raise UserError, starting with ``flag``, if one is invalid."""
    known = {item.name: item for item in fields(kind)}  # type: ignore[arg-type]
    for option in options:
        if option not in known:
            expected = ", ".join(known) or "none"
            raise UserError(f"{flag}: unknown option {option}, expected {expected}.{nearest(option, known)}")
    for option, item in known.items():
        if item.default is MISSING and not options.get(option):
            raise UserError(f"{flag}: missing option {option}; write {name},{option}=...")
    values = {option: _value(known[option].type, text, f"{flag}: {option}") for option, text in options.items()}
    try:
        return kind(**values)
    except ValueError as error:
        raise UserError(f"{flag}: {str(error).rstrip('.')}.") from error


def _value(kind: Any, text: str, where: str) -> Any:
    """Convert an option to the type of its field, whose annotation is a string here."""
    if kind == "str":
        return text
    if kind == "bool":
        if text.lower() not in ("true", "false"):
            raise UserError(f"{where}: got {text!r}, expected true or false.")
        return text.lower() == "true"
    convert, expected = (float, "a number >= 0") if kind == "float" else (int, "an integer >= 0")
    try:
        number = convert(text)
    except ValueError:
        number = -1
    if not 0 <= number < float("inf"):
        raise UserError(f"{where}: got {text!r}, expected {expected}.")
    return number


@lru_cache(maxsize=1)
def language_model() -> Any:
    """Load the package's model, which takes seconds; raise UserError if the package is not installed."""
    try:
        from py3langid.langid import MODEL_FILE, LanguageIdentifier  # type: ignore[import-untyped]
    except ImportError as error:
        raise UserError(f"rule:language needs the package py3langid: {install_command('language')}.") from error
    return LanguageIdentifier.from_model_file(MODEL_FILE, norm_probs=True)


def languages_differ(prompt: str, response: str, confidence: float) -> bool:
    """Whether the response is in another language than the prompt, with at least this probability for its own.

    Short texts such as "Yes." have flat probabilities, so they never count as foreign.
    """
    language, probability = language_model().classify(response)
    if probability < confidence:
        return False
    by_language = dict(language_model().rank(prompt))
    is_clear = max(by_language.values()) >= MIN_PROMPT_PROBABILITY
    return is_clear and by_language.get(language, 0.0) < MAX_FOREIGN_PROBABILITY

"""``rule:instructions``: a response is correct if it follows its prompt's IFEval instructions (arXiv 2311.07911).

The columns ``instruction_id_list`` and ``kwargs`` give the instructions. ``CHECKS``, at the end, has a function for
each of the 25 kinds, which takes a text and the row's ``kwargs``. Its parameters are named as in the data, misspellings
included. The checks are as lenient as lm-eval's, so that the verdicts are equal. They differ only for characters that
English lacks, and return None if the script of a text makes them undecidable.

The rule returns 0, ``Wrong`` (-1, with a reason) or, if a check is undecidable, ``NoScore``. An *unspaced* script, such
as Chinese or Thai, has no spaces between words. ``fraction_of_word`` estimates how much of a word one of its characters
is, and ``spaced`` inserts spaces. ``foldings(a, b)`` gives the pair (a, b) in lower case twice: by the default rules,
where I becomes i, and by the Turkish rules. A match under either rule counts.
"""

import inspect
import json
import re
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, ClassVar

import regex

from raft.core.errors import UserError, brief, did_you_mean
from raft.data.nested_values import parse_nested
from raft.functional.words import alphanumeric_runs, foldings, fraction_of_word, has_phrase, is_unspaced, spaced
from raft.rewards.rules.languages import Language, detector_factory, language_of, likely_languages
from raft.rewards.source import Candidate, NoScore, Wrong

IDS, ARGUMENTS = "instruction_id_list", "kwargs"
_UNSPACED_SCRIPT_HINT = "it does not mark where words or sentences end; rule:length,unit=characters limits the length"


RELATIONS = ("less than", "at least")
# Punkt is nltk's sentence splitter, for which lm-eval downloads a trained model. The next two lists replace that model,
# and rarely split differently.
ABBREVIATIONS = (
    "mr mrs ms dr prof st jr sr gen col lt sen rep inc corp co ltd bros vs ft ave a.m p.m u.s u.s.a u.k u.n d.c l.a "
    "n.y ph.d jan feb aug sep sept oct nov dec"
)
SENTENCE_STARTERS = "the he it they i in but if this these there when while however so yet both many some most"
# The sentence endings that Punkt misses: those outside ASCII ("。"), unless between digits, and those between Chinese
# characters without a space ("好.好").
_NON_ASCII_SENTENCE_END = regex.compile(
    r"(?V1)(?<!\d(?=.\d))[\p{Sentence_Terminal}--\p{ASCII}--\p{Emoji}]|(?<=\p{Han})[.!?](?=\p{Han})"
)
_LETTER = regex.compile(r"\p{L}")
_OTHER_SCRIPT = regex.compile(r"(?V1)[\p{L}--\p{Latin}--\p{Common}]")  # a letter that is not Latin: "ж"
_MAX_QUOTED_WORDS = 3  # the longest quotation, in estimated words, that _without_quoted_words replaces
_WITHOUT_FULL_STOPS = regex.compile(r"[\p{Thai}\p{Lao}\p{Tibetan}]")  # scripts that end a sentence with a space
_IN_CHINESE_QUOTES = regex.compile(r"(?s)(?=.*\p{Han})(?:“.*”|「.*」|『.*』)")  # "「你好」"
_END_OF_WORD = regex.compile(r"""(?V1)[.,?!'"[\p{Terminal_Punctuation}--\p{ASCII}--\p{Emoji}]]""")  # ",", "。"
_POSTSCRIPTS = {"P.S.": r"p\.\s?s\.", "P.P.S": r"p\.\s?p\.\s?s"}  # also "p. s."
_BULLETS = (re.compile(r"(?m)^\s*\*[^*].*"), re.compile(r"(?m)^\s*-.*"))  # "* item", "- item"
_HIGHLIGHTS = (re.compile(r"\*([^\n*]*)\*"), re.compile(r"\*\*([^\n*]*)\*\*"))  # "*text*", "**text**"
_JSON_FENCE = re.compile(r"\A```(json|Json|JSON)?|```\Z")  # "```json"
_TITLE = re.compile("<<.+>>")  # "<<My title>>"
_IN_QUOTES = re.compile(r'(?s)".*"')
_PLACEHOLDER = re.compile(r"\[[^\]\n]*\]")  # "[address]"
_FIXED_ANSWER = re.compile(r"My answer is (yes|no|maybe)\.")


@dataclass(frozen=True)
class Instructions:
    """-1 unless the answer follows all instructions of its prompt: IFEval's prompt-level strict accuracy.

    Attributes:
        loose: an instruction also counts if the answer follows it without its first line, last line or asterisks.
        partial: a wrong answer gets minus the fraction of the instructions that it misses.
    """

    loose: bool = False
    partial: bool = False
    correct_score: ClassVar[float] = 0.0
    is_checked_as_discard_rule: ClassVar[bool] = True
    needs: ClassVar[dict[str, str]] = {
        IDS: 'the kinds of instruction, such as ["punctuation:no_comma"]',
        ARGUMENTS: "an object of arguments for each instruction, such as [{}]",
    }

    def can_check(self, candidate: Candidate) -> bool:
        """Whether the prompt has instructions."""
        return candidate.column(IDS) is not None

    def check_prompts(self, prompts: Sequence[Candidate]) -> None:
        """Raise UserError for the first prompt whose instructions are unknown or have invalid arguments."""
        for prompt in filter(self.can_check, prompts):
            try:
                _read_instructions(prompt)
            except ValueError as error:
                question = "".join(message["content"] for message in prompt.messages[-1:])
                raise UserError(f"the prompt {brief(question)}: {error}") from error

    def __call__(self, candidate: Candidate) -> float | NoScore:
        try:
            instructions = _read_instructions(candidate)
        except ValueError as error:
            return NoScore("was given no valid instructions", str(error))
        answer = candidate.reading.answer or ""
        if answer == candidate.response.strip():  # it has no thoughts, so keep its outer white space, as IFEval does
            answer = candidate.response
        variants = _loose_variants(answer) if self.loose else [answer]
        texts = [text for text in variants if text.strip()]
        missed, unclear = [], []
        for name, check in instructions:
            verdict = _follows(check, texts)
            if verdict is None:
                unclear.append(name)
            elif not verdict:
                missed.append((name, check))
        if not missed:
            return NoScore(f"cannot check {unclear[0]} in this script", _UNSPACED_SCRIPT_HINT) if unclear else 0.0
        name, check = missed[0]
        details = [f"{key}={brief(value)}" for key, value in check.keywords.items()]
        details += [f"also {other}" for other, _ in missed[1:]]
        return Wrong(name, ", ".join(details), -len(missed) / len(instructions) if self.partial else -1.0)


def _follows(check: Callable[[str], bool | None], texts: Sequence[str]) -> bool | None:
    """Tell whether any of the texts follows an instruction; None if none does for sure, but a check was undecided."""
    verdict: bool | None = False
    for result in map(check, texts):
        if result:
            return True
        if result is None:
            verdict = None
    return verdict


def _loose_variants(answer: str) -> list[str]:
    """List the answer with and without its first line, its last line and its asterisks."""
    lines = answer.split("\n")
    texts = [answer, *("\n".join(inner).strip() for inner in (lines[1:], lines[:-1], lines[1:-1]))]
    return [*dict.fromkeys([*texts, *(text.replace("*", "") for text in texts)])]


def _read_instructions(candidate: Candidate) -> list[tuple[str, partial[bool | None]]]:
    """List the name and the check of each instruction of a prompt, or raise ValueError.

    ["punctuation:no_comma"] with the ``kwargs`` [{}] gives [("punctuation:no_comma", partial(_has_no_comma))].
    """
    names, arguments = (parse_nested(candidate.column(column)) for column in (IDS, ARGUMENTS))
    if not isinstance(names, list) or not names:
        raise ValueError(f"{IDS}: found {brief(names)}, expected a list of {Instructions.needs[IDS]}")
    if not isinstance(arguments, list) or len(arguments) != len(names):
        raise ValueError(f"{ARGUMENTS}: found {brief(arguments)}, expected a list of {len(names)}, one per instruction")
    return [
        (name, _bind_check(str(name), parse_nested(kwargs) or {}))
        for name, kwargs in zip(names, arguments, strict=True)
    ]


def _bind_check(name: str, kwargs: object) -> partial[bool | None]:
    """Return the check of an instruction with its validated arguments, so that it needs only the text."""
    if name not in CHECKS:
        raise ValueError(f"{IDS}: found {name}, expected one of {', '.join(CHECKS)}.{did_you_mean(name, CHECKS)}")
    if not isinstance(kwargs, Mapping):
        raise ValueError(f"{ARGUMENTS} of {name}: found {brief(kwargs)}, expected an object")
    check = CHECKS[name]
    _, *parameters = inspect.signature(check).parameters  # the first parameter is the text
    # Ignore unknown keys without a value: Parquet pads every object with the keys of all other objects, set to null.
    if unknown := [key for key, value in kwargs.items() if value and key not in parameters]:
        raise ValueError(f"{ARGUMENTS} of {name}: found {unknown[0]}, expected {', '.join(parameters) or 'none'}")
    arguments = {key: _validated_argument(key, kwargs.get(key), f"{ARGUMENTS} of {name}") for key in parameters}
    return partial(check, **arguments)


def _validated_argument(key: str, value: Any, where: str) -> Any:
    """Validate an argument, whose name tells its type, or raise ValueError.

    A missing argument is an error. lm-eval would choose one at random, which is unusable for a reward.
    """
    if key.startswith(("num_", "nth_")) or key.endswith("frequency"):
        if type(value) in (int, float) and value >= 0 and value % 1 == 0:  # pandas writes 3 as 3.0 next to a null
            return int(value)
        expected = "an integer >= 0"
    elif key.endswith("words"):
        if isinstance(value, list) and value and all(isinstance(word, str) and word for word in value):
            return value
        expected = "a list of words"
    else:
        choices: Sequence[str] = RELATIONS if key.endswith("relation") else ()
        if key == "language":
            choices = sorted(detector_factory().get_lang_list())
        if isinstance(value, str) and value.strip() and (not choices or value in choices):
            return value.strip()
        expected = f"one of {', '.join(choices)}" if choices else "a text"
    raise ValueError(f"{where}: {key}: found {brief(value)}, expected {expected}")


@cache
def _sentence_splitter() -> Any:
    from nltk.tokenize.punkt import PunktParameters, PunktSentenceTokenizer

    parameters = PunktParameters()
    parameters.abbrev_types, parameters.sent_starters = {*ABBREVIATIONS.split()}, {*SENTENCE_STARTERS.split()}
    return PunktSentenceTokenizer(parameters)


def _sentences(text: str) -> list[str]:
    """Split a text into sentences. The number of a list item, such as ``1.``, may count as one."""
    sentences: list[str] = []
    for sentence in _sentence_splitter().tokenize(text):
        parts = _NON_ASCII_SENTENCE_END.split(sentence)
        sentences += [*filter(_LETTER.search, parts)] if len(parts) > 1 else parts
    return sentences


def _treebank_tokens(text: str) -> list[str]:
    """Split a text into words and punctuation as the Penn Treebank does: ``DON'T`` is two tokens."""
    from nltk.tokenize import NLTKWordTokenizer

    return [token for sentence in _sentences(text) for token in NLTKWordTokenizer().tokenize(spaced(sentence))]


def _is_in_language(text: str, language: str) -> bool:
    """Whether a text is in the language with this ISO 639-1 code. A text without letters is in every language."""
    # The detector takes many short Chinese texts for Korean.
    codes = likely_languages(text, ("zh-cn", "zh-tw") if language_of(text) is Language.CHINESE else ())
    return codes[0] == language if codes else not _OTHER_SCRIPT.search(text)


def _satisfies(count: int, relation: str, bound: int) -> bool:
    return count < bound if relation == "less than" else count >= bound


def _range_satisfies(min_count: int, max_count: int, relation: str, bound: int) -> bool | None:
    """Compare a count between ``min_count`` and ``max_count``; None if the verdict depends on its exact value.

    A count of 3 to 6 is "at least" 2 (True), is not "at least" 7 (False), and may be "at least" 5 (None).
    """
    verdict = _satisfies(min_count, relation, bound)
    return verdict if verdict == _satisfies(max_count, relation, bound) else None


def _occurrences(word: str, text: str) -> int:
    """Count a word or a letter in a text, ignoring case."""
    return max(haystack.count(needle) for haystack, needle in foldings(text, word))


def _sections(text: str, divider: str) -> list[str]:
    """Split a text at a divider, ignoring one at either end. Return [] if two dividers have nothing between them."""
    parts = [part.strip() for part in text.split(divider)]
    return [*filter(None, parts)] if all(parts[1:-1]) else []


def _has_no_forbidden_word(text: str, forbidden_words: list[str]) -> bool:
    return not any(has_phrase(folded, word) for folded, *words in foldings(text, *forbidden_words) for word in words)


def _has_no_comma(text: str) -> bool:
    """Whether the text has no comma of any script. "Po" is Unicode's category for most punctuation."""
    marks = (character for character in {*text} if unicodedata.category(character) == "Po")
    return not any("COMMA" in unicodedata.name(mark) for mark in marks)


def _has_letters(text: str, letter: str, let_frequency: int, let_relation: str) -> bool:
    return _satisfies(_occurrences(letter, text), let_relation, let_frequency)


def _without_quoted_words(text: str) -> str:
    """Replace each short quotation from a script without spaces by one word, if most of the text has spaces.

    "In Chinese, 你好 means hello" becomes "In Chinese, word means hello", whose words can be counted exactly.
    """
    parts = text.split()
    unspaced = [part for part in parts if any(map(is_unspaced, part))]
    is_minority = 0 < len(unspaced) < len(parts) / 2
    if not is_minority:
        return text
    quoted = {part for part in unspaced if sum(map(fraction_of_word, alphanumeric_runs(part))) <= _MAX_QUOTED_WORDS}
    return " ".join("word" if part in quoted else part for part in parts)


def _has_sentences(text: str, num_sentences: int, relation: str) -> bool | None:
    count = len(_sentences(text))
    lacks_full_stops = _WITHOUT_FULL_STOPS.search(_without_quoted_words(text))
    max_count = count + len(text.split()) if lacks_full_stops else count  # any space may end a sentence
    return _range_satisfies(count, max_count, relation, num_sentences)


def _has_words(text: str, num_words: int, relation: str) -> bool | None:
    """Compare the number of words. In a script without spaces, only a range is known."""
    words = alphanumeric_runs(_without_quoted_words(text))
    return _range_satisfies(round(sum(map(fraction_of_word, words))), len(words), relation, num_words)


def _has_capital_words(text: str, capital_frequency: int, capital_relation: str) -> bool:
    return _satisfies(sum(map(str.isupper, _treebank_tokens(text))), capital_relation, capital_frequency)


def _starts_paragraph(text: str, num_paragraphs: int, nth_paragraph: int, first_word: str) -> bool:
    """Whether the text has ``num_paragraphs`` paragraphs, and number ``nth_paragraph`` starts with ``first_word``."""
    paragraphs = [paragraph.split() for paragraph in text.split("\n\n")]
    if len([*filter(None, paragraphs)]) != num_paragraphs or not 0 < nth_paragraph <= num_paragraphs:
        return False
    words = paragraphs[nth_paragraph - 1] or [""]
    first_written = _END_OF_WORD.split(words[0].lstrip("'").lstrip('"'))[0]  # '"Well,' gives "Well"
    # Chinese has no spaces, so ``first_written`` may be a whole clause. It need only start with ``first_word``.
    pairs = foldings(spaced(first_written), spaced(first_word))
    return any(written.split()[: len(word.split())] == word.split() for written, word in pairs)


def _has_postscript(text: str, postscript_marker: str) -> bool:
    pairs = foldings(text, postscript_marker)
    return any(re.search(_POSTSCRIPTS.get(postscript_marker, re.escape(marker)), folded) for folded, marker in pairs)


def _has_bullets(text: str, num_bullets: int) -> bool:
    return sum(len(bullet.findall(text)) for bullet in _BULLETS) == num_bullets


def _has_highlights(text: str, num_highlights: int) -> bool:
    spans = [span for highlight in _HIGHLIGHTS for span in highlight.findall(text) if span.strip()]
    return len(spans) >= num_highlights


def _has_sections(text: str, section_spliter: str, num_sections: int) -> bool:
    """Whether the text has enough numbered headings, such as "Section 2" for the ``section_spliter`` "Section"."""
    return len(re.findall(rf"{re.escape(section_spliter)}\s?\d+", text)) >= num_sections


def _is_json(text: str) -> bool:
    try:
        json.loads(_JSON_FENCE.sub("", text.strip()).strip())
    except ValueError, RecursionError:
        return False
    return True


def _has_title(text: str) -> bool:
    return any(title.lstrip("<").rstrip(">").strip() for title in _TITLE.findall(text))


def _has_two_responses(text: str) -> bool:
    parts = _sections(text, "******")
    return len(parts) == 2 and parts[0] != parts[1]


def _repeats_prompt(text: str, prompt_to_repeat: str) -> bool:
    return any(folded.startswith(start) for folded, start in foldings(text.strip(), prompt_to_repeat))


def _ends_with(text: str, end_phrase: str) -> bool:
    return any(folded.endswith(end) for folded, end in foldings(text.strip().strip('"'), end_phrase))


def _is_quoted(text: str) -> bool:
    return bool(_IN_QUOTES.fullmatch(text.strip()) or _IN_CHINESE_QUOTES.fullmatch(text.strip()))


CHECKS: dict[str, Callable[..., bool | None]] = {
    "change_case:capital_word_frequency": _has_capital_words,
    "change_case:english_capital": lambda text: text.isupper() and _is_in_language(text, "en"),
    "change_case:english_lowercase": lambda text: text.islower() and _is_in_language(text, "en"),
    "combination:repeat_prompt": _repeats_prompt,
    "combination:two_responses": _has_two_responses,
    "detectable_content:number_placeholders": (
        lambda text, num_placeholders: len(_PLACEHOLDER.findall(text)) >= num_placeholders
    ),
    "detectable_content:postscript": _has_postscript,
    "detectable_format:constrained_response": lambda text: bool(_FIXED_ANSWER.search(text)),
    "detectable_format:json_format": _is_json,
    "detectable_format:multiple_sections": _has_sections,
    "detectable_format:number_bullet_lists": _has_bullets,
    "detectable_format:number_highlighted_sections": _has_highlights,
    "detectable_format:title": _has_title,
    "keywords:existence": lambda text, keywords: all(_occurrences(word, text) for word in keywords),
    "keywords:forbidden_words": _has_no_forbidden_word,
    "keywords:frequency": (
        lambda text, keyword, frequency, relation: _satisfies(_occurrences(keyword, text), relation, frequency)
    ),
    "keywords:letter_frequency": _has_letters,
    "language:response_language": _is_in_language,
    "length_constraints:nth_paragraph_first_word": _starts_paragraph,
    "length_constraints:number_paragraphs": lambda text, num_paragraphs: len(_sections(text, "***")) == num_paragraphs,
    "length_constraints:number_sentences": _has_sentences,
    "length_constraints:number_words": _has_words,
    "punctuation:no_comma": _has_no_comma,
    "startend:end_checker": _ends_with,
    "startend:quotation": _is_quoted,
}

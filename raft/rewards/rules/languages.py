"""Detect the language of a text, so that rules can adapt to it or warn that they do not support it.

The *supported* languages are English and Chinese, whose words and number formats the checker of final answers knows.
The *detector* is the library langdetect.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from enum import Enum
from functools import cache, lru_cache
from typing import Any

import regex

from raft.functional.words import is_unspaced, words_of
from raft.rewards.source import Candidate

MAX_CHARACTERS = 1000  # only this many characters at the start of a text are read
MAX_TEXTS = 64  # only this many responses of a batch are inspected
MIN_FRACTION = 0.1  # Warn if this fraction of a batch is in an unsupported language. Fewer are sampling noise.
MIN_WORDS = 6  # distinct words that the detector needs to tell English from other Latin-script languages

# Code blocks, LaTeX and tags: "```x```", "\frac", "<answer>", "$x^2$"
_NOT_PROSE = regex.compile(r"(?s)```.*?(?:```|\Z)|\\[A-Za-z]+|</?\w+>|\$[^$\n]*[\\^_=][^$\n]*\$")
# A text with one of these words counts as English. This avoids the detector, which loads slowly and errs on formulas.
_ENGLISH_WORDS = frozenset(
    {"the", "and", "what", "how", "with", "that", "this", "you", "she", "answer"}
    | {"find", "solve", "compute", "calculate", "evaluate", "simplify"}
)
# The group of scripts that a letter is in: "a", "中", "ж", "ع"
_SCRIPT = regex.compile(
    r"(?P<latin>\p{Latin})|(?P<han>\p{Han})|(?P<european>[\p{Cyrillic}\p{Greek}\p{Armenian}\p{Georgian}])"
    r"|(?P<other>[^\p{Common}])"
)
_KANA = regex.compile(r"[\p{Hiragana}\p{Katakana}]")  # Japanese syllables: "の"


class Language(Enum):
    """The groups of languages that rules treat differently."""

    UNKNOWN = "too few words"
    ENGLISH = "English"
    CHINESE = "Chinese"
    EUROPEAN_SCRIPT = "another language, which may write decimal commas"  # German, Russian, Greek
    OTHER_SCRIPT = "another language, which writes decimal points"  # Japanese, Arabic, Hindi

    @property
    def is_unsupported(self) -> bool:
        """Whether it is known to be neither English nor Chinese. ``UNKNOWN`` is neither supported nor unsupported."""
        return self in (Language.EUROPEAN_SCRIPT, Language.OTHER_SCRIPT)

    @property
    def is_supported(self) -> bool:
        """Whether it is English or Chinese, whose words and notation the checker of final answers knows."""
        return self in (Language.ENGLISH, Language.CHINESE)


@lru_cache(maxsize=256)
def language_of(text: str, min_words: int = MIN_WORDS) -> Language:
    """Tell the language of a text by the script of most of its words, and for the Latin script by a detector."""
    words = _prose_words(text)
    by_script = Counter(script.lastgroup for script in map(_SCRIPT.match, words) if script)
    match max(by_script, key=by_script.__getitem__, default=None):
        case "han":  # Japanese also has Chinese characters, but with kana among them
            return Language.OTHER_SCRIPT if any(map(_KANA.match, words)) else Language.CHINESE
        case "european":
            return Language.EUROPEAN_SCRIPT
        case "other":
            return Language.OTHER_SCRIPT
    # The text is in the Latin script, or has no words.
    if _ENGLISH_WORDS.intersection(words):
        return Language.ENGLISH
    distinct_words = [*dict.fromkeys(words)]
    if len(distinct_words) < min_words:
        return Language.UNKNOWN
    return Language.ENGLISH if "en" in likely_languages(" ".join(distinct_words)) else Language.EUROPEAN_SCRIPT


def seems_english(text: str) -> bool:
    """Guess from as few as two words whether a text is English. True is usually right, but False often is not."""
    return language_of(text, min_words=2) is Language.ENGLISH


def language_of_response(response: str, question: str) -> Language:
    """Detect the language of a response. If it has too few words, use the language of its question."""
    language = language_of(response)
    if language is Language.EUROPEAN_SCRIPT and language_of(question) is Language.ENGLISH:
        # A foreign reply to an English question needs more words as evidence: the detector errs on 1% of short texts.
        language = language_of(response, min_words=3 * MIN_WORDS)
    return language_of(question) if language is Language.UNKNOWN else language


def question_of(candidate: Candidate) -> str:
    """Return the user's last message."""
    return next((message["content"] for message in reversed(candidate.messages) if message["role"] == "user"), "")


def are_many_unsupported(
    candidates: Sequence[Candidate], is_unsupported: Callable[[Candidate, Language], bool]
) -> bool:
    """Tell whether a rule should warn: ``is_unsupported`` holds for at least ``MIN_FRACTION`` of the responses.

    Args:
        is_unsupported: the rule's own test, given a candidate and the language of its answer.
    """
    sampled = candidates[:: len(candidates) // MAX_TEXTS + 1]  # evenly spaced, at most MAX_TEXTS
    count = 0
    for candidate in sampled:
        answer = candidate.reading.answer or ""
        if _prose_words(answer) and is_unsupported(candidate, language_of_response(answer, question_of(candidate))):
            count += 1
    return count > 0 and count >= MIN_FRACTION * len(sampled)


def _prose_words(text: str) -> list[str]:
    """List the words of a text in lower case, without code, formulas, numbers and variables."""
    words = words_of(_NOT_PROSE.sub(" ", text[:MAX_CHARACTERS]).lower())
    return [word for word in words if (len(word) > 1 or is_unspaced(word)) and not any(map(str.isdigit, word))]


@cache
def detector_factory() -> Any:
    """Load the profiles of langdetect, which takes about a second."""
    from langdetect import PROFILES_DIRECTORY, DetectorFactory  # type: ignore[import-untyped]

    factory = DetectorFactory()
    factory.load_profile(PROFILES_DIRECTORY)
    factory.set_seed(0)  # it samples n-grams, so a short text would get other verdicts in other runs
    return factory


def likely_languages(text: str, among: Sequence[str] = ()) -> list[str]:
    """List the codes of the languages that a text may be in, the likeliest first, such as ["de", "nl"].

    The result is ["unknown"] if no language is likely, and [] if the text has no known letter.

    Args:
        among: the only codes to consider, if any.
    """
    from langdetect import LangDetectException

    detector = detector_factory().create()
    if among:
        detector.set_prior_map(dict.fromkeys(among, 1.0))
    detector.append(text)
    try:
        return [language.lang for language in detector.get_probabilities()] or ["unknown"]
    except LangDetectException:
        return []

"""Sentences, words and the language of a text, as IFEval's checks see them, without any download."""

from __future__ import annotations

from functools import cache
from typing import Any

PACKAGES = ("langdetect", "nltk")
# lm-eval downloads a trained Punkt model. The same algorithm with these two lists rarely splits differently.
ABBREVIATIONS = (
    "mr mrs ms dr prof st jr sr gen col lt sen rep inc corp co ltd bros vs ft ave a.m p.m u.s u.s.a u.k u.n d.c l.a "
    "n.y ph.d jan feb aug sep sept oct nov dec"
)
SENTENCE_STARTERS = "the he it they i in but if this these there when while however so yet both many some most"


@cache
def _sentence_splitter() -> Any:
    from nltk.tokenize.punkt import PunktParameters, PunktSentenceTokenizer

    parameters = PunktParameters()
    parameters.abbrev_types, parameters.sent_starters = {*ABBREVIATIONS.split()}, {*SENTENCE_STARTERS.split()}
    return PunktSentenceTokenizer(parameters)


def sentences_of(text: str) -> list[str]:
    """Split a text into sentences. The number of a list item, such as ``1.``, may count as one."""
    return list(_sentence_splitter().tokenize(text))


def tokens_of(text: str) -> list[str]:
    """Split a text into words and punctuation as the Penn Treebank does: ``DON'T`` is two tokens."""
    from nltk.tokenize import NLTKWordTokenizer

    return [token for sentence in sentences_of(text) for token in NLTKWordTokenizer().tokenize(sentence)]


@cache
def _detectors() -> Any:
    from langdetect import PROFILES_DIRECTORY, DetectorFactory  # type: ignore[import-untyped]

    factory = DetectorFactory()
    factory.load_profile(PROFILES_DIRECTORY)
    factory.set_seed(0)  # it samples n-grams, so a short text would get other verdicts in other runs
    return factory


def languages() -> list[str]:
    """List the codes of the languages that can be detected."""
    return sorted(_detectors().get_lang_list())


def is_in_language(text: str, language: str) -> bool:
    """Whether a text is in the language with this ISO 639-1 code. A text without letters is in every language."""
    from langdetect import LangDetectException

    detector = _detectors().create()
    detector.append(text)
    try:
        return bool(detector.detect() == language)
    except LangDetectException:
        return True

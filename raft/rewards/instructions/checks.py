"""The 25 kinds of instruction of IFEval (arXiv 2311.07911), each a function of a text and the row's ``kwargs``.

The names of the parameters are those in the data, misspellings included. Lenient checks are lenient on purpose: their
verdicts must equal lm-eval's.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable

from raft.rewards.instructions.language import is_in_language, sentences_of, tokens_of

RELATIONS = ("less than", "at least")


def _compares(count: int, relation: str, bound: int) -> bool:
    return count < bound if relation == "less than" else count >= bound


def _count(word: str, text: str) -> int:
    return len(re.findall(re.escape(word), text, re.IGNORECASE))


def _parts(text: str, divider: str) -> list[str]:
    """Split a text, and ignore a divider at either end. Two dividers in a row give no parts."""
    parts = [part.strip() for part in text.split(divider)]
    return [*filter(None, parts)] if all(parts[1:-1]) else []


def _has_no_forbidden_word(text: str, forbidden_words: list[str]) -> bool:
    return not any(re.search(rf"\b{re.escape(word)}\b", text, re.IGNORECASE) for word in forbidden_words)


def _has_letters(text: str, letter: str, let_frequency: int, let_relation: str) -> bool:
    return _compares(text.lower().count(letter.lower()), let_relation, let_frequency)


def _has_sentences(text: str, num_sentences: int, relation: str) -> bool:
    return _compares(len(sentences_of(text)), relation, num_sentences)


def _has_words(text: str, num_words: int, relation: str) -> bool:
    return _compares(len(re.findall(r"\w+", text)), relation, num_words)


def _has_capital_words(text: str, capital_frequency: int, capital_relation: str) -> bool:
    return _compares(sum(map(str.isupper, tokens_of(text))), capital_relation, capital_frequency)


def _starts_paragraph(text: str, num_paragraphs: int, nth_paragraph: int, first_word: str) -> bool:
    paragraphs = [paragraph.split() for paragraph in text.split("\n\n")]
    if sum(map(bool, paragraphs)) != num_paragraphs or not 0 < nth_paragraph <= num_paragraphs:
        return False
    start = "".join(paragraphs[nth_paragraph - 1][:1]).lstrip("'").lstrip('"')
    return re.split("""[.,?!'"]""", start)[0].lower() == first_word.lower()


def _has_postscript(text: str, postscript_marker: str) -> bool:
    spaced = {"P.S.": r"p\.\s?s\.", "P.P.S": r"p\.\s?p\.\s?s"}
    return bool(re.search(spaced.get(postscript_marker, re.escape(postscript_marker.lower())), text.lower()))


def _has_bullets(text: str, num_bullets: int) -> bool:
    return sum(len(re.findall(rf"(?m)^\s*{mark}.*", text)) for mark in (r"\*[^*]", "-")) == num_bullets


def _has_highlights(text: str, num_highlights: int) -> bool:
    spans = [span for mark in (r"\*", r"\*\*") for span in re.findall(rf"{mark}([^\n*]*){mark}", text)]
    return sum(bool(span.strip()) for span in spans) >= num_highlights


def _has_sections(text: str, section_spliter: str, num_sections: int) -> bool:
    return len(re.findall(rf"{re.escape(section_spliter)}\s?\d+", text)) >= num_sections


def _is_json(text: str) -> bool:
    try:
        json.loads(re.sub(r"\A```(json|Json|JSON)?|```\Z", "", text.strip()).strip())
    except (ValueError, RecursionError):
        return False
    return True


def _has_title(text: str) -> bool:
    return any(title.lstrip("<").rstrip(">").strip() for title in re.findall("<<.+>>", text))


def _has_two_responses(text: str) -> bool:
    return len(parts := _parts(text, "******")) == len({*parts}) == 2


def _repeats_prompt(text: str, prompt_to_repeat: str) -> bool:
    return text.strip().lower().startswith(prompt_to_repeat.lower())


CHECKS: dict[str, Callable[..., bool]] = {
    "change_case:capital_word_frequency": _has_capital_words,
    "change_case:english_capital": lambda text: text.isupper() and is_in_language(text, "en"),
    "change_case:english_lowercase": lambda text: text.islower() and is_in_language(text, "en"),
    "combination:repeat_prompt": _repeats_prompt,
    "combination:two_responses": _has_two_responses,
    "detectable_content:number_placeholders": (
        lambda text, num_placeholders: len(re.findall(r"\[[^\]\n]*\]", text)) >= num_placeholders
    ),
    "detectable_content:postscript": _has_postscript,
    "detectable_format:constrained_response": lambda text: bool(re.search(r"My answer is (yes|no|maybe)\.", text)),
    "detectable_format:json_format": _is_json,
    "detectable_format:multiple_sections": _has_sections,
    "detectable_format:number_bullet_lists": _has_bullets,
    "detectable_format:number_highlighted_sections": _has_highlights,
    "detectable_format:title": _has_title,
    "keywords:existence": lambda text, keywords: all(_count(word, text) for word in keywords),
    "keywords:forbidden_words": _has_no_forbidden_word,
    "keywords:frequency": (
        lambda text, keyword, frequency, relation: _compares(_count(keyword, text), relation, frequency)
    ),
    "keywords:letter_frequency": _has_letters,
    "language:response_language": is_in_language,
    "length_constraints:nth_paragraph_first_word": _starts_paragraph,
    "length_constraints:number_paragraphs": lambda text, num_paragraphs: len(_parts(text, "***")) == num_paragraphs,
    "length_constraints:number_sentences": _has_sentences,
    "length_constraints:number_words": _has_words,
    "punctuation:no_comma": lambda text: "," not in text,
    "startend:end_checker": lambda text, end_phrase: text.strip().strip('"').lower().endswith(end_phrase.lower()),
    "startend:quotation": lambda text: bool(re.fullmatch(r'(?s)".*"', text.strip())),
}

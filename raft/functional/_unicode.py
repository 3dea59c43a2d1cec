"""The definitions of a word and of equal texts, for all rewards and metrics. Both rest on Unicode's properties.

A word is a run of letters and digits with their marks, such as vowel signs. Scripts without spaces have no word
boundaries that can be found without a dictionary, so each of their characters is a word, as in Unicode's annex 29.
"""

from __future__ import annotations

import unicodedata

import regex

# Chinese characters, kana, and the scripts that need a dictionary to break lines: Thai, Lao, Khmer, Burmese ...
_UNSPACED = r"[[\p{L}\p{Nl}]&&[\p{Ideographic}\p{scx=Han}\p{scx=Hiragana}\p{scx=Katakana}\p{Line_Break=SA}]]"
_MARK = r"[\p{Word_Break=Extend}\p{Word_Break=ZWJ}]"
_SPACED = rf"[[\p{{L}}\p{{N}}]--{_UNSPACED}]"
_RUN = rf"{_SPACED}[{_SPACED}{_MARK}]*"
# Punctuation that English lacks. A tokenizer for English would keep it as a part of a word.
_PUNCTUATION = (
    r"[[\p{Terminal_Punctuation}--\p{ASCII}--\p{Emoji}][\p{P}&&[\p{East_Asian_Width=W}\p{Tibetan}]]"
    r"[[\p{P}\p{S}]&&[\p{East_Asian_Width=F}\p{East_Asian_Width=H}]]]"
)

_WORD = regex.compile(rf"(?V1){_UNSPACED}{_MARK}*|{_RUN}(?:['\u2019]{_RUN})*")
_ALPHANUMERIC = regex.compile(rf"(?V1){_UNSPACED}{_MARK}*|(?:{_RUN}|_)+")
_STANDS_ALONE = regex.compile(rf"(?V1){_UNSPACED}{_MARK}*|{_PUNCTUATION}")
_UNSPACED_LETTER = regex.compile(rf"(?V1){_UNSPACED}")
_IDEOGRAPH = regex.compile(r"\p{Ideographic}")
_OTHER_WIDTH = regex.compile(r"[\p{Decomposition_Type=Wide}\p{Decomposition_Type=Narrow}]+")
_BOUNDARY = regex.compile(rf"(?V1)(?!{_MARK})(?:(?<![{_SPACED}_]{_MARK}{{0,9}})|(?![{_SPACED}_]))")
_END_OF_CLAUSE = regex.compile(r"(?V1)\n|[\p{Terminal_Punctuation}--\p{ASCII}]|[.,:;!?](?![0-9A-Za-z])")
_TURKIC = str.maketrans("Iİ", "ıi")


def composed(text: str) -> str:
    """Write each character in one way: composed (NFC), and in its usual width. NFKC would also turn x² into x2."""
    if text.isascii():
        return text
    return unicodedata.normalize("NFC", _OTHER_WIDTH.sub(lambda run: unicodedata.normalize("NFKC", run[0]), text))


def folded(text: str) -> str:
    """Compose a text and remove its case, as a key to count it by. :func:`same_text` compares two texts."""
    return composed(composed(text).replace("İ", "i").casefold())


def foldings(*texts: str) -> list[tuple[str, ...]]:
    """Fold texts in both of Unicode's ways. The small form of I is i, but in Turkish it is ı, another letter."""
    return [tuple(map(folded, texts)), tuple(folded(composed(text).translate(_TURKIC)) for text in texts)]


def same_text(left: str, right: str) -> bool:
    """Tell whether two texts are equal, apart from their case, composition and width."""
    return any(first == second for first, second in foldings(left, right))


def words_of(text: str) -> list[str]:
    """List the words of a text as they are written. ``don't`` is one, and ``snake_case`` is two."""
    return list(_WORD.findall(text))


def alphanumeric_runs(text: str) -> list[str]:
    """List the words of a text as ``\\w+`` counts them in English: ``don't`` is two, and ``snake_case`` is one."""
    return list(_ALPHANUMERIC.findall(text))


def clauses_of(text: str) -> list[str]:
    """Split a text at line breaks, and at punctuation such as commas and full stops. ``1,000.5`` stays whole."""
    return list(_END_OF_CLAUSE.split(text))


def spaced(text: str) -> str:
    """Compose a text, and put spaces around its words and punctuation where the script has none.

    Rules that were written for English then find the boundaries of words.
    """
    return text if text.isascii() else composed(_STANDS_ALONE.sub(r" \g<0> ", text))


def has_phrase(text: str, phrase: str) -> bool:
    """Tell whether a text has a phrase whose ends are not inside a word. Fold both to ignore their case."""
    start = text.find(phrase)
    while start >= 0:
        if _BOUNDARY.match(text, start) and _BOUNDARY.match(text, start + len(phrase)):
            return True
        start = text.find(phrase, start + 1)
    return False


def is_unspaced(word: str) -> bool:
    """Tell whether a word starts with a character of a script without spaces."""
    return not word.isascii() and _UNSPACED_LETTER.match(word) is not None


def fraction_of_word(word: str) -> float:
    """Estimate how much of a dictionary's word this is: Chinese words have about two characters, Thai ones three."""
    if not is_unspaced(word):
        return 1.0
    return 1 / 2 if _IDEOGRAPH.match(word) else 1 / 3

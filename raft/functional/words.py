"""Split texts of any script into words, and decide whether two texts are equal.

For rewards and text matching, a word is a run of letters and digits with their marks, such as vowel signs. Scripts
without spaces (Chinese, Japanese, Thai, Lao, Khmer, Burmese) have no word boundaries that can be found without a
dictionary, so each of their characters is a word, as in Unicode's annex 29.

:func:`tokenize` instead follows the Penn Treebank, because published diversity metrics count its tokens.
"""

import re
import string
import unicodedata
from functools import lru_cache
from itertools import pairwise

import regex

# The patterns use the set operations of the package regex, which (?V1) enables: && intersects, and -- subtracts.
# Chinese characters, kana, and the scripts that need a dictionary to break lines: Thai, Lao, Khmer, Burmese ...
_UNSPACED = r"[[\p{L}\p{Nl}]&&[\p{Ideographic}\p{scx=Han}\p{scx=Hiragana}\p{scx=Katakana}\p{Line_Break=SA}]]"
_MARK = r"[\p{Word_Break=Extend}\p{Word_Break=ZWJ}]"  # an accent, a vowel sign or a joiner
_SPACED = rf"[[\p{{L}}\p{{N}}]--{_UNSPACED}]"  # any other letter or digit
_RUN = rf"{_SPACED}[{_SPACED}{_MARK}]*"  # such as "café" or "x2"
# Punctuation that English lacks, such as 。 and 「. A tokenizer for English would keep it as a part of a word.
_PUNCTUATION = (
    r"[[\p{Terminal_Punctuation}--\p{ASCII}--\p{Emoji}][\p{P}&&[\p{East_Asian_Width=W}\p{Tibetan}]]"
    r"[[\p{P}\p{S}]&&[\p{East_Asian_Width=F}\p{East_Asian_Width=H}]]]"
)

_WORD = regex.compile(rf"(?V1){_UNSPACED}{_MARK}*|{_RUN}(?:['\u2019]{_RUN})*")  # 好, café, don't
_ALPHANUMERIC = regex.compile(rf"(?V1){_UNSPACED}{_MARK}*|(?:{_RUN}|_)+")  # 好, café, snake_case
_STANDS_ALONE = regex.compile(rf"(?V1){_UNSPACED}{_MARK}*|{_PUNCTUATION}")  # spaced() puts spaces around these
_UNSPACED_LETTER = regex.compile(rf"(?V1){_UNSPACED}")
_IDEOGRAPH = regex.compile(r"\p{Ideographic}")
# Full-width forms of Latin letters, digits and punctuation, half-width forms of katakana, and the like.
_OTHER_WIDTH = regex.compile(r"[\p{Decomposition_Type=Wide}\p{Decomposition_Type=Narrow}]+")
# A position that is not inside a run of letters, digits or _, and not before a mark. Unlike \b, it matches between two
# Chinese characters.
_BOUNDARY = regex.compile(rf"(?V1)(?!{_MARK})(?:(?<![{_SPACED}_]{_MARK}{{0,9}})|(?![{_SPACED}_]))")
# A line break, or punctuation that ends a clause. ASCII punctuation counts only if no ASCII letter or digit follows.
_END_OF_CLAUSE = regex.compile(r"(?V1)\n|[\p{Terminal_Punctuation}--\p{ASCII}]|[.,:;!?](?![0-9A-Za-z])")
_TURKIC = str.maketrans("Iİ", "ıi")


def composed(text: str) -> str:
    """Normalise a text to NFC, and full- or half-width characters to normal width. NFKC would also turn x² into x2."""
    if text.isascii():
        return text
    return unicodedata.normalize("NFC", _OTHER_WIDTH.sub(lambda run: unicodedata.normalize("NFKC", run[0]), text))


def folded(text: str) -> str:
    """Normalise and case-fold a text, as a key for counting. To compare two texts, use :func:`same_text`."""
    # casefold() would turn İ into two characters, and can decompose others, which are therefore composed again.
    return composed(composed(text).replace("İ", "i").casefold())


def foldings(*texts: str) -> list[tuple[str, ...]]:
    """Case-fold texts twice: by the default rules, where I becomes i, and by the Turkish rules, where I becomes ı.

    ``foldings("KIZ", "kız")`` gives ``[("kiz", "kız"), ("kız", "kız")]``.
    """
    return [tuple(map(folded, texts)), tuple(folded(composed(text).translate(_TURKIC)) for text in texts)]


def same_text(left: str, right: str) -> bool:
    """Tell whether two texts are equal, apart from their case, composition and width."""
    return any(first == second for first, second in foldings(left, right))


def words_of(text: str) -> list[str]:
    """List the words of a text as they are written. ``don't`` is one word, and ``snake_case`` is two."""
    return list(_WORD.findall(text))


def split_words(text: str) -> list[str]:
    """List the words of a text, case-folded and without punctuation."""
    return words_of(folded(text))


def alphanumeric_runs(text: str) -> list[str]:
    """List the words of a text as ``\\w+`` counts them in English: ``don't`` is two, and ``snake_case`` is one."""
    return list(_ALPHANUMERIC.findall(text))


def clauses_of(text: str) -> list[str]:
    """Split a text at line breaks, and at punctuation such as commas and full stops. ``1,000.5`` stays whole."""
    return list(_END_OF_CLAUSE.split(text))


def spaced(text: str) -> str:
    """Normalise a text, and put spaces around its words and punctuation where the script has none.

    Rules that were written for English then find the boundaries of words.
    """
    return text if text.isascii() else composed(_STANDS_ALONE.sub(r" \g<0> ", text))


def has_phrase(text: str, phrase: str) -> bool:
    """Tell whether a text contains a phrase between word boundaries. To ignore case, pass both through ``folded``."""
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
    """Estimate the fraction of a dictionary word that this token is: 1/2 for a Chinese character, 1/3 for Thai."""
    if not is_unspaced(word):
        return 1.0
    return 1 / 2 if _IDEOGRAPH.match(word) else 1 / 3


# The rest of this module implements tokenize().

# The Treebank's quotation marks and dashes, written as escapes because they look alike in print.
_LEFT_QUOTES = "\u00ab\u201c\u2018\u201e"
_RIGHT_QUOTES = "\u00bb\u201d\u2019"
_LONG_DASHES = "\u2012\u2013\u2014\u2015"

# Characters allowed between a full stop and the next space, and before the first letter of a word.
_CLOSERS = f"\"'{_RIGHT_QUOTES})]}}>*_"
_OPENERS = f"\"'{_LEFT_QUOTES}([{{<*_`"


def _word_set(text: str) -> frozenset[str]:
    return frozenset(text.split())


_ABBREVIATIONS = _word_set(
    """
    adm al approx apr assn assoc aug ave bldg blvd brig bros capt cf cmdr co col corp cpl dec dept dr est
    etc feb fr ft gen gov hon inc jan jr lt ltd maj messrs mr mrs ms mt mtn nov oct ph.d prof rep rev sen
    sept sgt sr st supt univ vs
    """
)
# Abbreviations only before a number: "No. 5", but "No. I will not."
_NUMBER_ABBREVIATIONS = _word_set("art ch eq fig figs jul jun mar no nos p pp sec vol")
_INITIALS = re.compile(r"[^\W\d_](?:\.[^\W\d_])*")  # J  U.S  e.g
_LIST_NUMBER = re.compile(r"\d+")
# Capitalised after an abbreviation, these words start a sentence: "... at 5 p.m. The doors ..."
_SENTENCE_STARTERS = _word_set(
    """
    a after also although an and another as at because before both but by each even for from he her here his
    how however i if in it its many more most my no not on one our other she since so some that the their
    then there these they this those to we what when where which while who why with yes you your
    """
)

_SINGLE_CHARACTER_TOKENS = re.escape(f"{_LEFT_QUOTES}{_RIGHT_QUOTES}{_LONG_DASHES};@#$%&?!*()[]{{}}<>")
_PIECES = re.compile(
    rf"""
      \.{{2,}}                                # ellipsis
    | `+ | '' | "                             # quotes
    | --
    | [:,](?!\d)                              # keeps 3,000 and 10:30 together
    | [{_SINGLE_CHARACTER_TOKENS}]
    | (?: (?! \.\. | '' | -- | [:,](?!\d)) [^\s`"{_SINGLE_CHARACTER_TOKENS}] )+
    """,
    re.VERBOSE,
)
_OPENING_QUOTE = re.compile(r"""(?:^|(?<=[(\[{<]))(?:"|'')""")  # at the start of a word, or after a bracket
_OPENING_APOSTROPHE = re.compile(r"(?<!\w)'(?!(?:re|ve|ll|m|t|s|d|n)\b)(?=\w)", re.IGNORECASE)  # 'quoted, not 'll
# An ending that becomes a token of its own: it's -> it 's, don't -> do n't, dogs' -> dogs '
_CLITIC = re.compile(r"(?<=[^'\s])('[sSmMdD]|'ll|'LL|'re|'RE|'ve|'VE|n't|N'T|')$")
# Words that become two tokens, one per group: cannot -> can not, gonna -> gon na
_CONTRACTION = re.compile(
    r"\b(?:(can)(not)|(d)('ye)|(gim)(me)|(gon)(na)|(got)(ta)|(lem)(me)|(more)('n))\b", re.IGNORECASE
)
_WANNA = re.compile(r"\b(wan)(na)$", re.IGNORECASE)


def tokenize(text: str, *, keep_punctuation: bool = True) -> list[str]:
    """Split a text into lower-case tokens as NLTK's ``word_tokenize`` does, but without a downloaded sentence model.

    Only the full stop at the end of a sentence is a separate token: ``Mr. Smith left.`` gives ``mr. smith left .``
    Double quotes become the Treebank's `` and ''. In scripts without spaces, every character is a token.

    Args:
        keep_punctuation: False drops tokens that are one ASCII punctuation character (GEM's ``nopunct``).
    """
    tokens: list[str] = []
    for word, following in pairwise([*spaced(text).split(), ""]):
        tokens += _split_word(word, "." in word and ends_sentence(word, following))
    return tokens if keep_punctuation else [token for token in tokens if token not in string.punctuation]


def ends_sentence(word: str, following: str) -> bool:
    """Whether the full stop at the end of ``word`` ends a sentence, given the ``following`` word or ""."""
    stem = word.rstrip(_CLOSERS)
    if not stem.endswith(".") or stem.endswith(".."):
        return False
    if not following:
        return True
    stem = stem[:-1].lstrip(_OPENERS).lower()
    next_word = following.lstrip(_OPENERS)
    if stem in _NUMBER_ABBREVIATIONS:  # "No. I" ends a sentence, and "No. 5" does not
        return not next_word[:1].isdigit()
    if stem in _ABBREVIATIONS or _INITIALS.fullmatch(stem):  # "p.m. The" does, and "Mr. Smith" does not
        return next_word[:1].isupper() and next_word.rstrip(_CLOSERS + ",!?:;").lower() in _SENTENCE_STARTERS
    if _LIST_NUMBER.fullmatch(stem):  # "3. Then" does, and "3. place" does not
        return not next_word[:1].islower()
    return True


@lru_cache(maxsize=1 << 16)
def _split_word(word: str, full_stop: bool) -> tuple[str, ...]:
    """Tokenise a string without white space. ``full_stop``: split off the full stop at its end."""
    if full_stop:
        stem = word.rstrip(_CLOSERS)
        word = f"{stem[:-1]} . {word[len(stem) :]}"
    word = _OPENING_QUOTE.sub(" `` ", word)
    word = _OPENING_APOSTROPHE.sub("' ", word)
    tokens: list[str] = []
    for piece in _PIECES.findall(word):
        if piece == '"':
            tokens.append("''")
        else:
            tokens += _split_contractions(piece).lower().split()
    return tuple(tokens)


def _split_contractions(piece: str) -> str:
    """Insert spaces into contractions: don't -> do n't, cannot -> can not."""
    if piece in ("''", "'"):
        return piece
    piece = _CLITIC.sub(r" \1", piece)
    piece = _CONTRACTION.sub(lambda match: " ".join(part for part in match.groups() if part), piece)
    return _WANNA.sub(r"\1 \2", piece)

"""Normalise the text of an answer, remove the LaTeX around it, and split it into parts.

Normalising includes replacing Chinese key words with English ones, which is the second section.
"""

import re
import unicodedata
from collections.abc import Sequence
from fractions import Fraction

import regex

from raft.functional.words import composed, folded

LONGEST_LINE = 2000
"""Maximum characters of a line or a formula that are searched for expressions."""

_SYMBOLS = str.maketrans({
    "。": ". ", "．": ".", "、": ", ", "，": ", ", "；": "; ", "،": ", ", "।": ". ", "【": " ", "】": " ", "\r": "",
    "\u00a0": " ", "\u2009": " ", "\u202f": " ", "\u3000": " ", "\u200b": "", "’": "'", "℃": "°C", "×": r"\times ",
    "·": r"\cdot ", "⋅": r"\cdot ", "÷": r"\div ", "π": r"\pi ", "∞": r"\infty ", "±": r"\pm ", "≤": r"\le ",
    "≥": r"\ge ", "≠": r"\ne ", "≈": r"\approx ", "∪": r"\cup ", "∈": r"\in ", "θ": r"\theta ",
    "？": "? ", "！": "! ",
} | dict.fromkeys('`"“”„«»「」『』', ""))  # fmt: skip
_SUPERSCRIPTS = str.maketrans("⁰¹²³⁴⁵⁶⁷⁸⁹⁻⁺", "0123456789-+")
_SUPERSCRIPT_RUN = re.compile("[⁰¹²³⁴-⁹⁻⁺]+")
_REWRITES = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        # Markup: GSM8K's calculator notes, tags, quotes, bullets, and emphasis, though 2**10 is a power.
        (r"<<[^<>\n]{0,99}>>|</?(?:b|strong|em|p|u)>|</s>|<\|\w+\|>", ""),
        (r"(?m)^> |(?<=\n) *[-*•] (?=\\?\$?\d|\([^()]*,|[a-z] ?=)", ""),
        (r"(?<=[0-9a-z)])\*\*(-?\d+|\([^()]{1,99}\))(?!\*\*(?!\d))|(?<=[\d)]) \*\* (-?\d+)", r"^{\1\2}"),
        (r"\*{2,}|__+|(?<![0-9A-Za-z)}\s^])\*|(?<![0-9A-Za-z)}^])\*(?=\S)|(?<=[^\s^])\*(?![0-9A-Za-z(\\{-])", ""),
        (r"(?<![\w})\\])_(?=\w)|(?<=\w)_(?![\w{(\\])", ""),
        (r"\\text(?:bf)?\{([A-Za-z ]*[Aa]nswer(?: is)?:?) ?\}", r"\1 "),
        # Numbers: √2, 2{,}5, 1{,}000, 1'000, 100 000, 6 x 10^23
        (r"√ ?(?:(\d+(?:\.\d+)?|[a-z])|\(([^()]{1,99})\))", r"\\sqrt{\1\2}"),
        (r"(?<=\d)(?:,\\! ?|\\,|[~'])(?=\d{3}(?!\d))", ""),
        (r"(?<![\d.}])(\d{1,99})\{,\}(\d\d?|\d{4,99}|(?<=\b0\{,\})\d{3})(?!\d|\{,)", r"\1.\2"),  # braces: not a list
        (r"(?<=\d)\{([,.])\}(?=\d)", r"\1"),
        (r"(?<![\d.,])(?<!\d )(\d{3}) (\d{3})(?: (\d{3}))?(?! ?\d)", r"\1\2\3"),
        (r"(?<=\d) ?(?:[xX]|times) ?(?=10\^)", r"\\times "),
        # Words for symbols, and currencies
        (r"(?<![A-Za-z\\])pi\b", r"\\pi"),
        (r"(?:(?<=\d) |(?<=:\d\d))([AaPp])\.?[Mm]\b", r"\\text{ \1m}"),  # as a word, it would end the expression
        (r"(?<=\d) and a half\b", " 1/2"),
        (r"\b[Nn]egative (?=\d)|(?:(?<=is )|(?<=: )|^)[Mm]inus (?=\d)", "-"),
        (r"[€£¥₹₩₽¢]|\b(?:USD|EUR|R[sp]\.?) ?(?=\d)", r"\\$"),
    )
]
_SPACES = re.compile(r"[ \t]{2,}")
DISPLAY = re.compile(
    rf"(?s)\$\$.{{1,{LONGEST_LINE}}}?\$\$|(?<!\\)\\\[(?:(?!(?<!\\)\\\[).){{1,{LONGEST_LINE}}}?\\\]"
    rf"|\\begin\{{([a-z]+\*?)\}}.{{1,{LONGEST_LINE}}}?\\end\{{\1\}}"
)
_DELIMITER = re.compile(
    r"(?<!\\)(?:\$(?!\d[\d,.]*(?:[kKMB]|bn)\b(?!.*\$))|\\[][()])|\\displaystyle"
    r"|\\(?:begin|end)\{(?:align|eqn|equation|gather)[a-z]*\*?\}|&(?==)"
)
_TEXT_COMMAND = re.compile(r"\\(?:text[a-z]*|math(?:rm|bf|it|sf)|mbox|boldsymbol|bm)\s*\{((?:[^{}]|\{[^{}]*\})*)\}")
COMMAND = re.compile(r"\\(?:begin|end|text[a-z]*|math[a-z]+|mbox|operatorname)\s*\{[^{}]*\}|\\[A-Za-z]+|\\[,;:! ]")
FUNCTION = r"(?:sqrt|(?:arc)?(?:sin|cos|tan|cot|sec|csc)h?|log|ln|exp)"
FUNCTION_CALL = re.compile(rf"(?<![A-Za-z]){FUNCTION}(?=[(_^\d]| (?:[\d\0(]|[a-z]\b))")
_WORD = re.compile(r"(?<![A-Za-z])[A-Za-z]{3,}\b(?!\()")
_DIGIT = re.compile(r"\d")
_LATEX_SPACE = re.compile(r"(?<!\\)\\[,;:! ]|\\q?quad|~")
_SIZE = re.compile(r"\\(?:left|right)(?![a-z])|(?<=\\)[dt](?=frac)")
_OPTIONAL_SPACE = re.compile(r"(?<!\d) | (?!\d)")  # 1 1/2 is not 11/2
CONJUNCTION = r"(?:and|or|und|oder|et|ou|и|или)\b|[和或与]者?|または"
_ONLY_CONJUNCTION = re.compile(rf"[ ,]*(?:{CONJUNCTION})? *")
_SEPARATOR = re.compile(rf"(?P<open>[(\[{{])|(?P<close>[)\]}}])|\\[,;]|(?P<comma>;|(?<![A-Za-z\\])(?:{CONJUNCTION})|,)")
_THOUSANDS = re.compile(r"(?<![\d.])(?<!\d,)[1-9]\d{0,2}(?:(?:,\d{2})*,\d{3}|(?:,\d{3})+)(?!,?\d)")


def normalised(text: str) -> str:
    """Remove Markdown, write symbols as LaTeX and punctuation as ASCII, and put each formula on one line."""
    text = composed(text.translate(_SYMBOLS))
    text = _SUPERSCRIPT_RUN.sub(lambda match: "^{" + match[0].translate(_SUPERSCRIPTS) + "}", text)
    text = DISPLAY.sub(lambda match: match[0].replace("\n", " "), text)
    for pattern, replacement in _REWRITES:
        text = pattern.sub(replacement, text)
    return _SPACES.sub(" ", glossed(_SPACES.sub(" ", text))).strip()


def unwrapped(text: str) -> str:
    """Replace ``\\text{cm}`` and its relatives by their contents, and the spaces of LaTeX by plain ones."""
    if "\\" in text:
        text = _TEXT_COMMAND.sub(r" \1", _TEXT_COMMAND.sub(r" \1", text))  # twice, for \textbf{\text{cm}}
    return " ".join(_LATEX_SPACE.sub(" ", text).split())


def without_sizes(text: str) -> str:
    """Remove ``\\left`` and ``\\right``, and write ``\\dfrac`` and ``\\tfrac`` as ``\\frac``."""
    return _SIZE.sub("", text)


def squeezed(text: str) -> str:
    """Remove what does not change an answer: spacing, the size of brackets and fractions, and the case of words."""
    text = _OPTIONAL_SPACE.sub("", without_sizes(trimmed(unwrapped(text))))
    if len(text) > 1 and text.isalpha():
        text = folded(text)
    return text.replace("infinity", "\\infty")


def has_digit(text: str) -> bool:
    """Tell whether a text has a digit of any script."""
    return _DIGIT.search(text) is not None


def has_words(text: str) -> bool:
    """Tell whether a text has words other than commands of LaTeX, their arguments and functions."""
    return _WORD.search(FUNCTION_CALL.sub("", COMMAND.sub(" ", text))) is not None


def open_brackets(text: str) -> int:
    """Count the brackets that a text opens and does not close; negative if it closes more than it opens."""
    return sum(map(text.count, "([{")) - sum(map(text.count, ")]}"))


def trimmed(text: str) -> str:
    """Remove the delimiters of LaTeX, and the punctuation and unpaired brackets at the ends of an expression."""
    text = _DELIMITER.sub("", text)[-LONGEST_LINE:]
    while True:
        previous = text
        text = text.lstrip(" \n,:;=&!'").rstrip(" \n,:;'\\").removeprefix(". ")
        if not text.endswith("\\right."):
            text = text.removesuffix(".")
        if num_unclosed := open_brackets(text):
            unpaired = ("(", "[", "{") if num_unclosed > 0 else (")", "]", "}")
            if text.endswith(unpaired):
                text = text[:-1]
            elif text.startswith(unpaired):
                text = text[1:]
        if text == previous:
            return text


def parts_of(text: str) -> list[str]:
    """Split an answer of several parts, such as ``3, 5 and (1, 2)``, outside of brackets; 1,024 is one part."""
    text = _TEXT_COMMAND.sub(_conjunction_as_comma, text)
    masked = _THOUSANDS.sub(lambda match: "0" * len(match[0]), text)
    parts, depth, start = [], 0, 0
    for match in _SEPARATOR.finditer(masked):
        if match["open"]:
            depth += 1
        elif match["close"]:
            depth -= 1
        elif match["comma"] and not depth:
            parts.append(text[start : match.start()])
            start = match.end()
    parts.append(text[start:])
    return [trimmed(part) for part in parts if trimmed(unwrapped(part))]


def _conjunction_as_comma(command: re.Match[str]) -> str:
    """Replace ``\\text{ and }`` by a comma, and keep any other ``\\text``."""
    is_conjunction = command[1].strip() and _ONLY_CONJUNCTION.fullmatch(command[1])
    return "," if is_conjunction else command[0]


# ----------------------------------------------------------------------------------------------------------------------
# All Chinese words that the checker knows, apart from magnitudes and the word for "answer".
#
# A word next to a number or a choice letter is replaced by its English counterpart ("glossed"). The English rules then
# apply, so both languages get the same checks. Other words are kept, since they may be the answer itself.

CHINESE_CORRECTION = "等等|等一下|不[对對]|[错錯]了|有[误誤]|抱歉|更正|其[实實]|[应應][该該]是"
CHINESE_RETRACTION = (
    "(?:等等|等一下|抱歉|[对對]不起|哦)[，,。.！!] ?(?:不[对對]|我?[算弄搞]?[错錯]了)"
    r"|[A-J\d}]\w{0,2}[。！]\s?不[对對][，,。](?= ?(?:[应應][该該当當]?[是为為选選]|(?:正[确確])?答案))"
)
LABEL = r"[^\0-\x7f\d]*(?<![少多])(?:[是为為约約]|共有?|剩下?) ?[-\d\\]"
"""Matches words that only label a boxed value, as in 一共5个 (5 in total), but not 大于5 (more than 5)."""

_HAN, _KANA = regex.compile(r"\p{Han}"), regex.compile(r"[\p{Hiragana}\p{Katakana}]")
_NUMBER = r"\d{1,30}(?:\.\d{1,30})?"
_LETTER = r"[($]?(?<![A-Za-z\\])[A-J](?![A-Za-z\d^_])[)$]?"
_LETTERS = rf"{_LETTER}(?:(?:, | ?[和与與及或] ?){_LETTER}){{0,9}}"
_VALUE = rf"(?=[ :]{{0,2}}(?:{_LETTER}|\\?\$?-?\d|\\[A-Za-z(]|\$|[a-z] ?=))"
_CHOOSE = "[选選][择擇]?(?![项項])"
_FITS = "符?合[题題]意|符合要求|[当當][选選]|最佳|最合[适適]|最符合"
_FAILS = rf"不(?:{_FITS}|{_CHOOSE}|符合?)|[应應可]?排除"
_LINK = r"(?:的?(?:[说說]法|[叙敘]述|表述))?[ ,:]{0,2}(?:[是也都均则則]|明[显顯]|[显顯]然){0,3}"
_FALSE = "[错錯][误誤]?|不(?:正[确確]|[对對]|成立|合理|恰[当當]|[准準][确確])|有[误誤]"
_TRUE = r"正[确確]|[对對](?!\w)|[对對]的|合理|恰[当當]"
_ASKS_FOR_FALSE = re.compile(rf"(?:{_FALSE})的(?:一[项項个個组組]|[选選][项項])?是")
_POWERS = {"亿": 8, "億": 8, "万": 4, "萬": 4, "千": 3, "百": 2}
_GLOSSES = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        # Numbers. 负 also ends words such as "to carry", and counts lost games in 3胜2负5平 and 负5场.
        (rf"({_NUMBER})分之({_NUMBER})", r"\2/\1"),
        (rf"百分之({_NUMBER})", r"\1%"),
        (r"(?<=\d)又(?=\d+/\d)", " "),
        (r"(?<=\d)[个個]半", " 1/2"),
        (rf"根[号號] ?({_NUMBER})", r"\\sqrt{\1}"),
        (r"正[负負] ?(?=[\d\\])", r"\\pm "),
        (r"(?:(?<![\d胜勝背肩担擔欺])[负負]的?|零下) ?(\$?)(?=\d(?!\d* ?[场場局])|\\d?frac|\\sqrt)", r"\1-"),
        (r"(?<=\d) ?加上? ?(?=-?\d)", "+"),
        (r"(?<=\d) ?[减減]去? ?(?=-?\d)", "-"),
        (r"(?<=\d) ?乘[以上]? ?(?=-?\d)", r"\\times "),
        (r"(?<=\d) ?除以 ?(?=-?\d)", "/"),
        (r"(?<=\d),? ?等[于於] ?(?=-?\d)", "="),
        (r"(?<=\d) ?[到至比] ?(?=\d)", " to "),
        # Announcements
        (rf"[选選][项項] ?(?={_LETTER})|(?<=[A-J)$]) ?[选選]?[项項]", ""),
        (r"最[终終后後]的?(?:答案|[结結]果)", " final answer"),
        (r"正[确確]的?(?:答案|[选選][项項])|答案", " answer"),
        (r" answer ?(?:就|[应應][该該当當]?)?(?:是|[为為]|等[于於]|[选選][择擇]?)", " answer is "),
        (r"(?m)^ {1,3}answer {1,3}(?=[!-~])(?!is )", "answer: "),  # 【答案】 has lost its brackets
        (rf"(?:故|所以|因此|本[题題]),? ?(?:本[题題])?(?:[应應][该該当當]?)?{_CHOOSE}{_VALUE}", " answer is "),
        # Verdicts. In a question that asks for the false statement, "A is true and does not fit" rejects A.
        (rf"(?:不[能应應会會该該]{{0,2}}{_CHOOSE}|排除了?) ?({_LETTERS})", r" \1 is wrong "),
        (rf"(?:不(?:可能|[会會能]|[应應][该該]?)?[是为為]|而非|[并並]非|不等[于於]){_VALUE}", " not "),
        (rf"({_LETTER}) ?[也都并並]?(?:不(?:可能)?是|非) answer", r"\1 is wrong "),
        (rf"{_CHOOSE}[ :]{{0,2}}({_LETTER}),", r" choose \1;"),  # "B, A is wrong" would reject both
        (rf"{_CHOOSE}{_VALUE}", " choose "),
        (rf"({_LETTER})(?:{_LINK}(?:{_TRUE}|{_FALSE}))?{_LINK}但?(?:{_FAILS})", r"\1 is wrong "),
        (rf"({_LETTER})(?:{_LINK}(?:{_TRUE}|{_FALSE}))?{_LINK}(?:{_FITS})", r"\1 is correct "),
        (rf"({_LETTER}){_LINK}(?:{_FALSE}|太[大小多少高低])", r"\1 is false "),
        (rf"({_LETTER}){_LINK}(?:{_TRUE})", r"\1 is right "),
        (rf"({_LETTER}) ?是 answer", r"\1 is correct "),
        (r"(?<=[A-J]) ?[和与與及] ?(?=[A-J](?:, [A-J])* is )", " and "),
        (r"[维維]生素(?=[A-J])", " vitamin "),
        # Conclusions and guesses. 所以C only starts a remark about C, which may be any verdict.
        (rf"(?:所以|因此|故|[应應][该該当當])(?:就?是|[为為]|(?! ?{_LETTER})){_VALUE}", " so "),
        (rf"(?:或者?|[还還]是)?(?:也?可能|也[许許]|或[许許])[是为為]?{_VALUE}", " maybe "),
        (rf"(?:或者?是|或者|[还還]是|或){_VALUE}", " or "),
    )
]
_MAGNITUDE = f"[{''.join(_POWERS)}]"
_COMPOUND = re.compile(
    rf"(?<![\d.])(?:\d{{1,4}}[千百]?{_MAGNITUDE}零?){{1,4}}\d{{1,4}}[千百]?[亿億万萬]?(?!\.\d|[\d克米瓦卡焦]|{_MAGNITUDE})"
)
_TERM = re.compile(rf"(零?\d+)({_MAGNITUDE}*)")
_REASON = re.compile(r"因[为為]|其中|由[于於]|理由|解[析释釋]|[验驗][证證算]")
_REMARK = re.compile(rf"{_REASON.pattern}|, 比|\(")
_CLAUSE_END = re.compile(r"(?<![后後内內中])(?<!(?<!小)[时時])[,;]")  # not that of "after 2 hours,"


def is_chinese(text: str) -> bool:
    """Tell whether a text has Chinese characters, and is not Japanese."""
    return not text.isascii() and _HAN.search(text) is not None and _KANA.search(text) is None


def glossed(text: str) -> str:
    """Translate the Chinese words that qualify a value or a choice into English. ``text`` has ASCII punctuation."""
    if not is_chinese(text):
        return (
            text
            if text.isascii()
            else _COMPOUND.sub(lambda number: _compound_to_digits(number[0], is_short=False), text)
        )
    text = _COMPOUND.sub(lambda number: _compound_to_digits(number[0], is_short=True), text)
    for pattern, replacement in _GLOSSES:
        text = pattern.sub(replacement, text)
    return text


def as_asked(text: str, response: str, question: str) -> str:
    """Reverse the verdicts in the glossed text of a response if its question asks for the false statement.

    A single "B is right" means that B is the answer, not that statement B is true, so it is not reversed.
    """
    judges_statements = " is false" in text or text.count(" is right") > 1
    if not (judges_statements and is_chinese(response) and _ASKS_FOR_FALSE.search("".join(question.split()))):
        return text
    return text.replace(" is false", " is correct").replace(" is right", " is wrong")


def _compound_to_digits(number: str, *, is_short: bool) -> str:
    """Convert a number such as 1亿2000万 to digits. With ``is_short``, 3万5 is 35000 rather than 30005."""
    total = power = 0
    for digits, magnitudes in _TERM.findall(number):
        value = int(digits.removeprefix("零"))
        if is_short and len(digits) == 1 and not magnitudes:
            value *= 10 ** (power - 1)
        for power in map(_POWERS.__getitem__, magnitudes):
            smaller = total % 10**power  # the 万 of 1千2百万 also multiplies the 1千
            total, value = total - smaller, (smaller + value) * 10**power
        total += value
    return str(total)


def starts_reason(text: str) -> bool:
    """Tell whether a text starts with a word such as "because"."""
    return _REASON.match(text.lstrip(". \n")) is not None


def result_among(sentence: str, ends: Sequence[int], are_given: Sequence[bool], *, is_first_clause: bool) -> int:
    """Choose the answer among the expressions of a sentence; return its index.

    Chinese puts the given quantities first and the result last, as in 3个人一共有12个, unless a remark follows.

    Args:
        ends: where each expression ends.
        are_given: for each expression, whether it appears in the question, and so is unlikely to be the result.
        is_first_clause: whether the answer must be in the first clause, as after "the answer is".
    """
    boundaries = [_REMARK.search(sentence, ends[0]), _CLAUSE_END.search(sentence, ends[0]) if is_first_clause else None]
    limit = min((stop.start() for stop in boundaries if stop), default=len(sentence))
    indices = [index for index, end in enumerate(ends) if end <= limit]
    return max(indices, key=lambda index: (not are_given[index], index))


_ASCII = str.maketrans("−－⁄\u066b\u066c\u066a", "--/.,%")  # the last three are Arabic


_OTHER_DIGIT = re.compile(r"[^\D0-9]")


_DASH = re.compile(r"(?<![\w)])[–‑](?=\d)")


_FRACTION = re.compile(r"(?:(\d{1,99}) ?)?([¼-¾⅐-⅞])")


# With an ordinary space, "100 200" is more likely two numbers.
_GROUPED = re.compile(r"(?<![\d.,])(?<!\d )(?:\d{1,3}(?:[\u00a0\u2009\u202f]\d{3})+|\d{1,2}(?: \d{3})+)(?! ?\d)")


def plain_numbers(text: str) -> str:
    """Write typographic numbers in ASCII: −5, ½, 1½, digits of any script, and thousands separated by spaces."""

    def fraction(match: re.Match[str]) -> str:
        return str(int(match[1] or 0) + Fraction(unicodedata.numeric(match[2])).limit_denominator(10))

    text = _DASH.sub("-", _OTHER_DIGIT.sub(lambda digit: str(int(digit[0])), text.translate(_ASCII)))
    return _FRACTION.sub(fraction, _GROUPED.sub(lambda match: "".join(match[0].split()), text))

"""Split a response into its *thoughts* (reasoning) and its answer, in the markup of any known model family.

``read("<think>2 * 3 = 6</think>It is 6.")`` gives the thoughts "2 * 3 = 6" and the answer "It is 6.". Other models mark
the same with ``[THINK]`` or with channels. Within the toolkit, thoughts that a model marks with special tokens, or that
data has in a field of their own, always stand between ``<think>`` and ``</think>``.

Some prompts end with the opening tag, so the response has only the closing tag. Pass :func:`open_thoughts` of the
prompt as ``opened`` to read such a response.

A *mark* is a match of any tag that opens or closes thoughts or a tool call. A *header* and a *footer* are the markup
that some models put around the answer itself. Names such as Apriel, Muse and Solar are model families.
"""

import re
from dataclasses import dataclass

from raft.data.chat.tool_calls import CALL_OPENER

THINK, END_THINK = "<think>", "</think>"
REASONING_KEYS = ("reasoning_content", "reasoning", "thinking")  # the fields of a message that can hold thoughts
MARKUPS = {
    "[THINK]": "[/THINK]",  # Ministral, Magistral
    "<|channel>thought": "<channel|>",  # Gemma 4
    "<|channel|>analysis<|message|>": "<|end|>",  # harmony: gpt-oss
    "<|START_THINKING|>": "<|END_THINKING|>",  # Command
    "<|inner_prefix|>": "<|inner_suffix|>",  # Apertus
    "\u25c1think\u25b7": "\u25c1/think\u25b7",  # Kimi-VL
    "to=self<|message|>": "<|eom|>",  # Muse
    "<|think|>": "<|end|>",  # Solar
    "<|content_thinking|>": "<|end_message|>",  # Inkling
    "<|open|>think<|sep|>": "<|close|>think<|sep|>",  # Kimi K3
    "Here are my reasoning steps:": "[BEGIN FINAL RESPONSE]",  # Apriel
}
"""Opening -> closing markup, in addition to tags such as ``<think>``, ``<seed:think>`` and ``<thinking>``."""
_APRIEL_CLOSING = "[BEGIN FINAL RESPONSE]"

_TAG_NAME = r"(?:\w+:)?think(?:ing)?(?::\w+)?"
_OPENING = re.compile("|".join([f"<{_TAG_NAME}>", *map(re.escape, MARKUPS)]))
# <|end...|> and <|eom|> are excluded, because they end any message.
_CLOSINGS = [closing for closing in MARKUPS.values() if not closing.startswith(("<|end", "<|eom"))]
_CLOSING = "|".join([f"</{_TAG_NAME}>", *map(re.escape, _CLOSINGS)])
# The end of a call: a closing tag with "call" in its name, an end token, or the last brace before the thoughts close.
_CALL_END = rf"</[^<>]{{0,20}}call[^<>]{{0,20}}>|call\|>|end[|\uff5c]>|\}}\]?(?=\s*(?:{_CLOSING}))"
# How every match of _MARK starts. Testing this first makes the search of a long text four times as fast.
_OTHER_STARTS = [re.escape(mark) for mark in (*MARKUPS, *_CLOSINGS) if mark[0] not in "<["]
_START = "|".join([r"[<\[}]|[tT][oO]=|call\||end[|\uff5c]", *_OTHER_STARTS])
_MARK = re.compile(
    rf"(?={_START})(?:(?P<opening>{_OPENING.pattern})|(?P<closing>{_CLOSING})"
    rf"|(?P<call>(?i:{CALL_OPENER.pattern}))|(?P<call_end>{_CALL_END}))"
)

# The markup that some models write before and after their answer.
_HEADERS = (
    # gpt-oss, then Muse, Command, Solar, Inkling and Kimi K3
    r"(?:<\|start\|>assistant)?<\|channel\|>(?:final|commentary)(?: ?(?:<\|constrain\|>)? ?\w+)?<\|message\|>",
    r"(?:<\|start\|>assistant)? ?to=(?:user|commentary)<\|message\|>",
    r"<\|START_(?:TEXT|RESPONSE)\|>",
    r"(?:<\|begin\|>assistant)?<\|content\|>",
    r"(?:<\|message_model\|>)?<\|content_text\|>",
    r"<\|open\|>response<\|sep\|>",
)
_HEADER = re.compile(rf"(?=<\|| ?to=)(?:{'|'.join(_HEADERS)})")  # the lookahead speeds up the search
_FOOTER = re.compile(
    r"(?:<\|(?:return|eo[tm]|\w*(?:end|END)\w*)\|>|<\|close\|>(?:\w+<\|sep\|>)?|\[END FINAL RESPONSE\])\s*\Z"
)
_MAX_FOOTERS, _MAX_FOOTER_CHARS = 4, 60
_WRAPPED = re.compile(r"(?s)\s*<response>(.*)</response>\s*")  # Granite

# Signs that a lone closing tag really ends thoughts: it follows a line or sentence, or a new line or tag follows it.
_ENDS_LIKE_THOUGHTS = re.compile(r"(?:\A|\n|[A-Za-z0-9}%]|[\w)$\"}\]*%][.!?\u3002] ?)\Z")
_STARTS_LIKE_ANSWER = re.compile(r" ?(?:\r?\n|<\w)")


@dataclass(frozen=True)
class Reading:
    """The parts of a response. ``answer`` is None if the response has only thoughts, as when they are cut off."""

    thoughts: str
    answer: str | None


@dataclass(frozen=True)
class Split:
    """A text, split after its thoughts.

    Attributes:
        rest: the text after the closing tag; None if the thoughts do not end.
        tags: the opening and the closing tag of the last thoughts. The first is "" if the text lacks it.
    """

    thoughts: str
    rest: str | None
    tags: tuple[str, str]


def read(text: str, opened: str = "") -> Reading:
    """Split a response into thoughts and answer. ``opened`` is the result of :func:`open_thoughts` for its prompt."""
    split = split_thoughts(text, opened)
    if split is None:
        return Reading("", without_header(text).strip())
    answer = without_header(split.rest or "")
    if wrapped := _WRAPPED.fullmatch(answer):
        answer = wrapped[1]
    return Reading(split.thoughts.strip(), answer.strip() or None)


def split_thoughts(text: str, opened: str = "") -> Split | None:
    """Split a text after its last thoughts; None if it has none. A closing tag without an opening tag also counts.

    Tags that are only quoted, or that stand in the arguments of a call, are ordinary text.

    Args:
        opened: the unclosed thoughts at the end of the prompt, from :func:`open_thoughts`.
    """
    if not opened and not may_have_markup(text):
        return None
    text = opened + text
    has_apriel_closing = _APRIEL_CLOSING in text
    thoughts: list[str] = []
    tags = None
    rest_start = position = 0  # where the text after the last thoughts starts, and where the search continues
    is_in_call = False
    quoted_closing = ""  # after a quoted opening tag, its closing tag is part of the same quotation
    while mark := _MARK.search(text, position):
        position = mark.end()
        is_from_prompt = bool(opened) and mark.start() == 0
        if mark.lastgroup == "call":
            is_in_call = is_in_call or not is_mention(mark)
        elif mark.lastgroup == "call_end":
            is_in_call = False
        elif is_in_call:  # a tag in the arguments of a call
            continue
        elif mark.lastgroup == "closing":  # without an opening tag, all text since the last thoughts is thoughts
            if mark[0] != quoted_closing and not _is_quoted(mark):
                thoughts.append(text[rest_start : mark.start()])
                tags, rest_start = ("", mark[0]), position
            quoted_closing = ""
        elif not is_from_prompt and _is_ordinary_text(mark, has_apriel_closing):
            quoted_closing = closing_of(mark[0])
        else:  # a real opening tag: the thoughts run up to its closing tag
            tags = mark[0], closing_of(mark[0])
            # Text before <think> counts as thoughts. Text before the other markups is a header.
            before = "" if mark[0] in MARKUPS else text[rest_start : mark.start()].lstrip()
            end = text.find(tags[1], position)
            if end < 0:
                return Split("\n".join([*thoughts, before + text[position:]]), None, tags)
            thoughts.append(before + text[position:end])
            rest_start = position = end + len(tags[1])
    return Split("\n".join(thoughts), text[rest_start:], tags) if tags else None


def unopened_thoughts(text: str, *, is_opened: bool = False) -> Split | None:
    """Split a text such as ``a</think>b``, which has one closing tag and no opening tag; None for any other text.

    A tag in a code block, or in the middle of a sentence, is only quoted and gives None.

    Args:
        is_opened: whether the prompt opens thoughts, so that any tag closes them unless it is a word of a sentence.
    """
    split = split_thoughts(text)
    if split is None or split.rest is None or text != split.thoughts + split.tags[1] + split.rest:
        return None
    before, after = split.thoughts, split.rest
    # An odd number of backticks on both sides means that the tag stands in code.
    in_code_block = before.count("```") % 2 and after.count("```") % 2
    in_inline_code = before.rpartition("\n")[2].count("`") % 2 and after.partition("\n")[0].count("`") % 2
    if in_code_block or in_inline_code or split.tags[1] in before:
        return None
    is_word_of_sentence = before.endswith(" ") and after.startswith(" ")
    if is_opened and not is_word_of_sentence:
        return split
    return split if _ENDS_LIKE_THOUGHTS.search(before[-4:]) or _STARTS_LIKE_ANSWER.match(after) else None


def may_have_markup(text: str) -> bool:
    """Whether a text may have thoughts or a header. This quick test spares most responses the search for markup.

    Every known markup contains one of these characters.
    """
    return "<" in text or "[" in text or "\u25c1" in text


def closing_of(opening: str) -> str:
    """Return the text that ends the thoughts that ``opening`` starts."""
    return MARKUPS.get(opening) or f"</{opening[1:]}"


def is_mention(mark: re.Match[str]) -> bool:
    """Whether markup stands in quotation marks, or as a word within a sentence: "use <think> tags"."""
    before = mark.string[max(0, mark.start() - 2) : mark.start()]
    after = mark.string[mark.end() : mark.end() + 2]
    return _is_quoted(mark) or bool(re.fullmatch(r"\w ", before) and re.match(r" \w|[.,]", after))


def _is_quoted(mark: re.Match[str]) -> bool:
    before = mark.string[max(0, mark.start() - 1) : mark.start()]
    return before == "`" or (before in ('"', "'") and mark.string.startswith(before, mark.end()))


def _is_ordinary_text(opening: re.Match[str], has_apriel_closing: bool) -> bool:
    """Whether an opening mark is ordinary text, such as a quotation, and so starts no thoughts."""
    if MARKUPS.get(opening[0]) == _APRIEL_CLOSING:  # any model may write Apriel's opening, which is a plain sentence
        return not has_apriel_closing
    return is_mention(opening) or opening.string.endswith(('"', "'"), 0, opening.start())


def without_header(text: str) -> str:
    """Remove the markup around an answer, such as its channel. Of several messages, the last is the answer."""
    parts = _HEADER.split(text) if may_have_markup(text) else [text]
    answer = parts[-1]
    if len(parts) > 1 or "[END FINAL RESPONSE]" in answer[-40:]:
        for _ in range(_MAX_FOOTERS):  # each pass removes one footer, and searches only the end for speed
            answer = answer[:-_MAX_FOOTER_CHARS] + _FOOTER.sub("", answer[-_MAX_FOOTER_CHARS:])
    return answer


def open_thoughts(tail: str | None) -> str:
    """Return the end of a prompt, starting at its unclosed opening tag such as ``<think>``; "" if there is none."""
    tail = tail or ""
    openings = [match for match in _OPENING.finditer(tail) if not is_mention(match)]
    if not openings:
        return ""
    last = openings[-1]
    return "" if closing_of(last[0]) in tail[last.end() :] else tail[last.start() :]


def opened_by(prompt: str) -> str:
    """Return the opening tag with which a prompt ends, or "". An earlier tag, as in Gemma's system turn, is ignored."""
    opened = open_thoughts(prompt[-80:]).strip()
    return opened if _OPENING.fullmatch(opened) else ""


def opens_thoughts(text: str) -> bool:
    """Whether a text starts with a tag that opens thoughts."""
    return bool(_OPENING.match(text.lstrip()))


def with_thoughts(thoughts: str, answer: str) -> str:
    """Put thoughts before an answer, in the toolkit's own tags."""
    return f"{THINK}\n{thoughts.strip()}\n{END_THINK}\n\n{answer}" if thoughts.strip() else answer


def leading_thoughts(content: str) -> tuple[str, str]:
    """Split ``<think>thoughts</think>answer`` into its two parts. Any other content gives ("", content)."""
    thoughts, closing, answer = content.lstrip().removeprefix(THINK).partition(END_THINK)
    if content.lstrip().startswith(THINK) and closing and thoughts.strip():
        return thoughts.strip("\n"), answer.lstrip()
    return "", content


def with_escaped_marks(text: str) -> str:
    """Escape the first character of each thought tag as an HTML entity, so that a quotation has no thoughts."""
    return re.sub(f"(?={_OPENING.pattern}|{_CLOSING})\\W", lambda mark: f"&#{ord(mark[0])};", text)


def names_markup(pattern: str) -> bool:
    """Whether a user's regular expression mentions the tags of thoughts, and so must see the full response."""
    return bool(re.search(r"</?think|think(ing)?\\?[>\]]|response>", pattern, re.IGNORECASE))

"""Split a response into its *thoughts* (reasoning) and its answer, in the markup of any known model family.

``read("<think>2 * 3 = 6</think>It is 6.")`` gives the thoughts "2 * 3 = 6" and the answer "It is 6.". Other models mark
the same with ``[THINK]`` or with channels. Within the toolkit, thoughts that a model marks with special tokens, or that
data has in a field of their own, always stand between ``<think>`` and ``</think>``.

Some prompts end with the opening tag, so the response has only the closing tag. To read such a response, pass
``unclosed_thoughts_in(prompt)`` as ``opened``.

A *tag* is any text that opens or closes thoughts. A *lone* closing tag has no opening tag before it: ``a</think>b``.
A *header* and a *footer* are the markup that some models put around the answer itself. Names such as Apriel, Muse and
Solar are model families.
"""

import re
from collections.abc import Iterator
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
"""Opening tag -> closing tag, in addition to ``<think>`` and its variants. Each tag must match ``_QUICK_TEST``."""
_APRIEL_CLOSING = "[BEGIN FINAL RESPONSE]"
_MESSAGE_ENDS = ("<|end|>", "<|eom|>", "<|end_message|>")  # they end any message, so a lone one closes no thoughts

_THINK_NAME = r"(?:\w+:)?think(?:ing)?(?::\w+)?"  # think, thinking, seed:think, think:opensource
_OPENING = re.compile("|".join([f"<{_THINK_NAME}>", *map(re.escape, MARKUPS)]))
_CLOSING = "|".join([f"</{_THINK_NAME}>", *(re.escape(tag) for tag in MARKUPS.values() if tag not in _MESSAGE_ENDS)])

# The first characters of anything that _TAG_OR_CALL matches. This lookahead only makes the search four times as fast.
_QUICK_TEST = r"(?=[<\[}\u25c1]|[tT][oO]=|call\||end[|\uff5c]|Here are)"
_TAG_OR_CALL = re.compile(
    rf"{_QUICK_TEST}(?:"
    rf"(?P<opening>{_OPENING.pattern})"  # <think>
    rf"|(?P<closing>{_CLOSING})"  # </think>
    rf"|(?P<call_start>(?i:{CALL_OPENER.pattern}))"  # <tool_call>
    r"|(?P<call_end>"
    r"</[^<>]{0,20}call[^<>]{0,20}>"  # </tool_call>
    r"|call\|>|end[|\uff5c]>"  # the last characters of <|call|> or <|tool_call_end|>
    rf"|\}}\]?(?=\s*(?:{_CLOSING}))"  # a call's last brace, directly before </think>
    r"))"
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
# Such as <|return|>, <|eot|>, <|END_RESPONSE|> or <|close|>response<|sep|>, at the end of a text.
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
    """A response without its markup. ``answer`` is None if the response has only thoughts, as when they are cut off."""

    thoughts: str
    answer: str | None


@dataclass(frozen=True)
class Split:
    """A text, split after its thoughts. Unlike a ``Reading``, it keeps white space, header and footer.

    Attributes:
        rest: the text after the closing tag; None if the thoughts do not end.
        tags: the opening and the closing tag of the last thoughts. The first is "" if the text lacks it.
    """

    thoughts: str
    rest: str | None
    tags: tuple[str, str]


@dataclass(frozen=True)
class _Block:
    """One ``<think>content</think>`` in a text. A lone closing tag is a block without an opening tag or content.

    Attributes:
        start, end: the block's place in the text, including its tags.
        is_closed: False if the text ends before the closing tag.
    """

    opening: str
    content: str
    closing: str
    start: int
    end: int
    is_closed: bool = True


def read(text: str, opened: str = "") -> Reading:
    """Split a response into thoughts and answer. ``opened`` is :func:`unclosed_thoughts_in` of its prompt."""
    split = split_thoughts(text, opened)
    if split is None:
        return Reading("", without_header(text).strip())
    answer = without_header(split.rest or "")
    if wrapped := _WRAPPED.fullmatch(answer):
        answer = wrapped[1]
    return Reading(split.thoughts.strip(), answer.strip() or None)


def split_thoughts(text: str, opened: str = "") -> Split | None:
    """Split a text after its last thoughts; None if it has none. Several blocks of thoughts are joined by line breaks.

    Args:
        opened: the thoughts that the prompt has started, from :func:`unclosed_thoughts_in`.
    """
    if not opened and not may_have_markup(text):
        return None
    text = opened + text
    blocks = list(_find_blocks(text, starts_in_prompt=bool(opened)))
    if not blocks:
        return None

    thoughts = []
    previous_end = 0
    for block in blocks:
        thoughts.append(_thoughts_of(block, text_before=text[previous_end : block.start]))
        previous_end = block.end
    last = blocks[-1]
    rest = text[last.end :] if last.is_closed else None
    return Split("\n".join(thoughts), rest, (last.opening, last.closing))


def _thoughts_of(block: _Block, text_before: str) -> str:
    """Return the thoughts of a block. They may include the text between the previous block and this one."""
    if not block.opening:  # "a</think>" gives "a"
        return text_before
    if block.opening in MARKUPS:  # "<|start|>assistant<|think|>a<|end|>" gives "a": the text before is a header
        return block.content
    return text_before.lstrip() + block.content  # "a<think>b</think>" gives "ab"


def _find_blocks(text: str, *, starts_in_prompt: bool) -> Iterator[_Block]:
    """Yield the blocks of thoughts in a text, and skip the tags that the text only talks about.

    Args:
        starts_in_prompt: whether the text starts with the prompt's opening tag, which always counts.
    """
    has_apriel_closing = _APRIEL_CLOSING in text
    position = 0
    closing_to_skip = ""  # in "use <think> and </think> tags", skipping the first tag also skips the second
    while tag := _next_tag_outside_calls(text, position):
        position = tag.end()
        if tag.lastgroup == "closing":
            if tag[0] != closing_to_skip and not _is_in_quotes(tag):
                yield _Block(opening="", content="", closing=tag[0], start=tag.start(), end=tag.end())
            closing_to_skip = ""
            continue

        is_from_prompt = starts_in_prompt and tag.start() == 0
        if is_from_prompt or _is_real_opening(tag, has_apriel_closing):
            block = _block_from(tag)
            yield block
            position = block.end
        else:
            closing_to_skip = closing_of(tag[0])


def _next_tag_outside_calls(text: str, start: int) -> re.Match[str] | None:
    """Find the next opening or closing tag. A tag in the arguments of a tool call is ordinary text."""
    is_in_call = False
    for match in _TAG_OR_CALL.finditer(text, start):
        if match.lastgroup == "call_start":
            if not is_mention(match):
                is_in_call = True
        elif match.lastgroup == "call_end":
            is_in_call = False
        elif not is_in_call:
            return match
    return None


def _is_real_opening(tag: re.Match[str], has_apriel_closing: bool) -> bool:
    """Whether an opening tag starts thoughts."""
    if closing_of(tag[0]) == _APRIEL_CLOSING:  # any model may write "Here are my reasoning steps:" in an answer
        return has_apriel_closing
    if tag.string.endswith(('"', "'"), 0, tag.start()):  # a quotation starts with the tag: print("<think>a</think>")
        return False
    return not is_mention(tag)


def _block_from(opening: re.Match[str]) -> _Block:
    """Read from an opening tag up to its closing tag, or else to the end of the text."""
    text, closing = opening.string, closing_of(opening[0])
    content_end = text.find(closing, opening.end())
    if content_end < 0:
        return _Block(opening[0], text[opening.end() :], closing, opening.start(), len(text), is_closed=False)
    return _Block(opening[0], text[opening.end() : content_end], closing, opening.start(), content_end + len(closing))


def split_at_lone_closing_tag(text: str, *, expects_tag: bool = False) -> Split | None:
    """Split a text such as ``a</think>b``, whose only tag is a closing tag that ends thoughts; None for any other text.

    Args:
        expects_tag: whether the prompt has opened thoughts. The tag then needs less evidence that it ends them.
    """
    split = split_thoughts(text)
    if split is None or split.rest is None:
        return None
    before, tag, after = split.thoughts, split.tags[1], split.rest
    has_other_tags = text != before + tag + after or tag in before
    if has_other_tags or _is_in_code(before, after):
        return None

    if _ENDS_LIKE_THOUGHTS.search(before[-4:]):  # "So it is 6.</think>Six"
        return split
    if _STARTS_LIKE_ANSWER.match(after):  # "so 6 </think>\nSix"
        return split
    if before.endswith(" ") and after.startswith(" "):  # a word of a sentence: "the </think> tag"
        return None
    return split if expects_tag else None  # unclear: "(2 * 3)</think>Six"


def _is_in_code(before: str, after: str) -> bool:
    """Whether the place between two texts is in Markdown code: each side then has an odd number of delimiters."""
    if before.count("```") % 2 and after.count("```") % 2:
        return True
    line_before, line_after = before.rpartition("\n")[2], after.partition("\n")[0]
    return line_before.count("`") % 2 == 1 and line_after.count("`") % 2 == 1


def may_have_markup(text: str) -> bool:
    """Whether a text may have thoughts or a header. This quick test spares most responses the search for markup.

    Every known markup contains one of these characters.
    """
    return "<" in text or "[" in text or "\u25c1" in text


def closing_of(opening: str) -> str:
    """Return the text that ends the thoughts that ``opening`` starts."""
    return MARKUPS.get(opening) or f"</{opening[1:]}"


def is_mention(mark: re.Match[str]) -> bool:
    """Whether a text only talks about a piece of markup: in quotes, or as a word of a sentence ("use <think> tags")."""
    before = mark.string[max(0, mark.start() - 2) : mark.start()]
    after = mark.string[mark.end() : mark.end() + 2]
    is_word_of_sentence = bool(re.fullmatch(r"\w ", before) and re.match(r" \w|[.,]", after))
    return is_word_of_sentence or _is_in_quotes(mark)


def _is_in_quotes(mark: re.Match[str]) -> bool:
    """Whether markup follows a backtick, or stands between two quotation marks: "</think>"."""
    before = mark.string[max(0, mark.start() - 1) : mark.start()]
    if before == "`":
        return True
    return before in ('"', "'") and mark.string.startswith(before, mark.end())


def without_header(text: str) -> str:
    """Remove header and footer: ``<|channel|>final<|message|>Six<|return|>`` gives "Six".

    If the text has several headers, the answer follows the last one.
    """
    parts = _HEADER.split(text) if may_have_markup(text) else [text]
    answer = parts[-1]
    if len(parts) > 1 or "[END FINAL RESPONSE]" in answer[-40:]:
        for _ in range(_MAX_FOOTERS):  # each pass removes one footer, and searches only the end for speed
            answer = answer[:-_MAX_FOOTER_CHARS] + _FOOTER.sub("", answer[-_MAX_FOOTER_CHARS:])
    return answer


def unclosed_thoughts_in(tail: str | None) -> str:
    """Return the thoughts that a prompt's end leaves open: "Hi<think>Let me" gives "<think>Let me"; "" if none."""
    tail = tail or ""
    openings = [match for match in _OPENING.finditer(tail) if not is_mention(match)]
    if not openings:
        return ""
    last = openings[-1]
    return "" if closing_of(last[0]) in tail[last.end() :] else tail[last.start() :]


def trailing_opening_tag(prompt: str) -> str:
    """Return the opening tag with which a prompt ends: "Hi<think>" gives "<think>", and "Hi<think>Let me" gives ""."""
    unclosed = unclosed_thoughts_in(prompt[-80:]).strip()
    return unclosed if _OPENING.fullmatch(unclosed) else ""


def starts_with_thoughts(text: str) -> bool:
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
    """Escape the tags of thoughts in a quoted text, so that they are not parsed: ``<think>`` -> ``&#60;think>``."""
    return re.sub(f"(?={_OPENING.pattern}|{_CLOSING})\\W", lambda mark: f"&#{ord(mark[0])};", text)


def names_markup(pattern: str) -> bool:
    """Whether a user's regular expression mentions the tags of thoughts, and so must see the full response."""
    return bool(re.search(r"</?think|think(ing)?\\?[>\]]|response>", pattern, re.IGNORECASE))

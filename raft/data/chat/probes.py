"""Find out how a chat template writes an answer, by rendering small conversations and looking at the text.

Probes cache nothing. Read their results from ``raft.data.chat.markup.Markup``, which runs each of them once.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from raft.data.chat.jinja_template import apply_template
from raft.data.chat.thoughts import REASONING_KEYS
from raft.data.chat.tool_calls import Call, with_calls, with_tools
from raft.data.chat.tool_syntax import KEYS, NAME, PROBED
from raft.data.messages import Message, assistant, user

PROBE = "Xylophone"
"""Text that no template contains."""
END_OF_THOUGHTS = re.compile(r"</[\w:]*think>")
QUESTION = [user("Hi")]
QUESTION_WITH_TOOLS = with_tools(QUESTION, [PROBED])
_CALL = Call(NAME, {KEYS[0]: PROBE})
_MAX_TOKENS_AFTER_CALL = 39  # more tokens are instructions that the template appends to every conversation


@dataclass(frozen=True)
class AnswerTurn:
    """The format of an answer in a chat template.

    Attributes:
        end: special token that closes the answer, or None.
        before: white space between the generation prompt and the answer, as in ``[/INST] answer``.
        after: white space between the answer and ``end``.
        header: text that opens an answer if the template has no generation prompt.
        trims_start, trims_end: whether the template strips white space from the answer itself.
    """

    end: int | None = None
    before: str = ""
    after: str = ""
    header: str = ""
    trims_start: bool = False
    trims_end: bool = False

    def trimmed(self, content: str) -> str:
        """Trim an answer as the template does."""
        if self.trims_start:
            content = content.lstrip()
        if self.trims_end:
            content = content.rstrip()
        return content


def find_answer_turn(tokenizer: Any) -> AnswerTurn | None:
    """Find the format of an answer; None if the template rejects a plain question and answer."""
    from jinja2.exceptions import TemplateError

    try:
        before, _, after = apply_template(tokenizer, [*QUESTION, assistant(PROBE)]).rpartition(PROBE)
        with_spaces = apply_template(tokenizer, [*QUESTION, assistant(f" {PROBE}\n")])
        prompt = apply_template(tokenizer, QUESTION, add_generation_prompt=True)
        has_generation_prompt = prompt != apply_template(tokenizer, QUESTION)
    except TemplateError, ValueError:
        return None

    end, space_after = None, ""
    tokens_after = tokenizer(after.lstrip(), add_special_tokens=False).input_ids
    if tokens_after and _is_special(tokenizer, tokens_after[0]):
        end = tokens_after[0]
        space_after = after.removesuffix(after.lstrip())

    # Any other text between a generation prompt and the answer is for the model to write: see lead_of.
    space_before, header = "", ""
    if before.startswith(prompt):
        between = before.removeprefix(prompt)
        if between.isspace():
            space_before = between
        elif not has_generation_prompt:
            header = between

    return AnswerTurn(
        end=end,
        before=space_before,
        after=space_after,
        header=header,
        trims_start=with_spaces.startswith(before + PROBE),
        trims_end=with_spaces.endswith(PROBE + after),
    )


def _is_special(tokenizer: Any, token: int) -> bool:
    added = tokenizer.added_tokens_decoder
    return token in added and added[token].special


def renders_first_message(tokenizer: Any, role: str) -> bool | None:
    """Whether the template writes a first message of this role; None if it raises an error instead."""
    from jinja2.exceptions import TemplateError

    try:
        return PROBE in apply_template(tokenizer, [{"role": role, "content": PROBE}, user("Hello")])
    except TemplateError, ValueError:
        return None


def stands_within_turns(tokenizer: Any, token: int) -> bool:
    """Whether the template also writes a token inside a turn: after its thoughts, or before its calls."""
    with_thoughts = assistant(PROBE) | dict.fromkeys(REASONING_KEYS, "Hm")
    with_call = assistant(with_calls("", [_CALL]))
    for question, answer in ((QUESTION, with_thoughts), (QUESTION_WITH_TOOLS, with_call)):
        with suppress(Exception):  # templates raise anything for what they do not support
            prompt = apply_template(tokenizer, question, add_generation_prompt=True)
            before = apply_template(tokenizer, [*question, answer]).rpartition(PROBE)[0]
            if before.startswith(prompt) and tokenizer.decode([token]) in before.removeprefix(prompt):
                return True
    return False


def find_text_up_to_eos(tokenizer: Any, turn_end: int) -> str:
    """Find what the template writes after the token ``turn_end`` of a last answer, and end that text with EOS."""
    eos: str = tokenizer.eos_token or ""
    if not eos:
        return ""
    after_answer = apply_template(tokenizer, [*QUESTION, assistant(PROBE)]).rpartition(PROBE)[2]
    after_end = after_answer.partition(tokenizer.decode([turn_end]))[2]
    return after_end.partition(eos)[0].rstrip() + eos


def find_call_end(tokenizer: Any, turn_end: int | None) -> int | None:
    """Find the special token that ends a turn with calls instead of ``turn_end``, such as gpt-oss's <|call|>."""
    endings = []  # the tokens after the argument of the first call, in a turn with one call and in one with two
    for calls in ([_CALL], [_CALL, _CALL]):
        with suppress(Exception):  # templates raise anything for what they do not support
            text = apply_template(tokenizer, [*QUESTION_WITH_TOOLS, assistant(with_calls("", calls))])
            endings.append(tokenizer(text.partition(PROBE)[2].rstrip(), add_special_tokens=False).input_ids)
    if not endings or not 0 < len(endings[0]) <= _MAX_TOKENS_AFTER_CALL:
        return None
    last: int = endings[0][-1]
    if not _is_special(tokenizer, last):
        return None

    prompt = apply_template(tokenizer, QUESTION_WITH_TOOLS, add_generation_prompt=True)
    opens_next_turn = prompt.rstrip().endswith(tokenizer.added_tokens_decoder[last].content)
    ends_each_call = endings[-1].count(last) != 1
    if opens_next_turn or ends_each_call or turn_end in endings[0]:
        return None
    return last


def find_answer_marker(tokenizer: Any, header: str) -> str:
    """Find the lead of a first answer, unless it is only white space or has the tags of thoughts."""

    def render(answer: Message) -> str:
        return apply_template(tokenizer, [*QUESTION, answer])

    prompt = apply_template(tokenizer, QUESTION, add_generation_prompt=True) + header
    lead = lead_of(render, prompt)
    if END_OF_THOUGHTS.search(lead):
        return ""
    return lead.lstrip()


def lead_of(render: Callable[[Message], str], prompt: str) -> str:
    """Find the *lead*: what a model writes between the generation prompt and an answer without thoughts.

    That is a channel, empty thoughts, or the end of thoughts that the prompt opens.

    Args:
        render: renders the messages of ``prompt``, followed by the given answer.
    """
    before = render(assistant(PROBE)).rpartition(PROBE)[0]
    if before.startswith(prompt):
        return before.removeprefix(prompt)

    # The template drops part of its generation prompt from a finished turn. With thoughts, it may keep that part.
    with_thoughts = render(assistant(PROBE) | {"reasoning_content": PROBE}).rpartition(PROBE)[0]
    if with_thoughts.startswith(prompt + PROBE):
        return with_thoughts.removeprefix(prompt + PROBE)

    if opened := re.search(r"<([\w:]*think)>(\s*)\Z", prompt[-40:]):
        tag, space = opened.groups()
        return f"{space}</{tag}>{space}{space}"

    # With thinking off, Solar's prompt ends with a second turn header, which the answer's channel follows.
    header_and_channel = re.search(r"(<\|\w+\|>assistant)(<\|\w+\|>)\Z", before[-60:])
    if header_and_channel and prompt.endswith(header_and_channel[1]):
        return header_and_channel[2]

    # Command's prompt ends with <|START_THINKING|>, and its answer follows <|START_RESPONSE|>.
    answer_start = re.fullmatch(r"<\|START_\w+\|>", before[before.rfind("<") :])
    if not answer_start:
        return ""
    if opened := re.search(r"<\|START_(\w+)\|>\Z", prompt[-40:]):
        return "" if opened[0] == answer_start[0] else f"<|END_{opened[1]}|>{answer_start[0]}"
    return answer_start[0]

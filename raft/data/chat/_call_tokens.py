"""Find the control tokens of a turn with calls: those that mark a call, and those that end the turn."""

from __future__ import annotations

from collections.abc import Sequence

from raft.data.chat.call_writing import SPOT, CallWriter
from raft.data.chat.probes import PROBE, QUESTION_WITH_TOOLS
from raft.data.chat.thoughts import with_thoughts
from raft.data.chat.tool_calls import OPENER, Call, with_calls
from raft.data.chat.tool_syntax import KEYS, NAME
from raft.data.dialogues import assistant, user

_CALL = with_calls("", [Call(NAME, {KEYS[0]: SPOT})])
_OTHER_TAGS = ("<|END_ACTION|>", "<\uff5ctool\u2581sep\uff5c>")  # of Command R7B and DeepSeek


def _after_argument(writer: CallWriter) -> tuple[str, str]:
    """Split the text between a call's last argument and its result into the rest of the call, and what follows."""
    closing = writer.write(QUESTION_WITH_TOOLS, _CALL).rpartition(SPOT)[2].removesuffix(writer.end.strip())
    messages = [*QUESTION_WITH_TOOLS, assistant(_CALL), {"role": "tool", "content": PROBE}]
    text = writer.renderer.render(messages, add_generation_prompt=True).rpartition(SPOT)[2].partition(PROBE)[0]
    return closing, text[len(closing) :] if text.startswith(closing) else ""


def find_result_header(writer: CallWriter) -> int | None:
    """Find the special token that directly follows a call. It ends the turn if the template has no token for that."""
    following = _after_argument(writer)[1].lstrip()
    turn = writer.write(QUESTION_WITH_TOOLS, _CALL)
    for token_id, token in writer.renderer.tokenizer.added_tokens_decoder.items():
        if token.special and following.startswith(token.content) and token.content not in turn:
            return int(token_id)
    return None


def find_end_of_calls(writer: CallWriter, stops: Sequence[str]) -> str:
    """Find the text that the model writes after its calls, up to the first token at which sampling stops."""
    end = writer.end.strip()
    if writer.answer.end is not None and end in stops:
        return end
    closing, following = _after_argument(writer)
    if closing.endswith(tuple(stops)):
        return ""
    if places := [following.index(stop) + len(stop) for stop in stops if stop in following]:
        return following[: min(places)]
    if writer.answer.end is None:
        return end
    # The template's end token also stands within turns, so only EOS can stop the model.
    eos: str = writer.renderer.tokenizer.eos_token or ""
    rest = writer.renderer.render([*QUESTION_WITH_TOOLS, assistant(_CALL)]).rpartition(end)[2]
    return end + rest.rstrip().removesuffix(eos) + eos


def is_known_call_tag(token: str) -> bool:
    """Whether a token's name says that it opens, divides or closes a call."""
    return token in _OTHER_TAGS or bool(OPENER.fullmatch(token.replace("/", "")))


def find_call_tags(writer: CallWriter) -> frozenset[str]:
    """Find the control tokens that the template writes only in a turn with calls, such as ``<tool_call>``."""
    turn = writer.write(QUESTION_WITH_TOOLS, _CALL)
    chat = [*QUESTION_WITH_TOOLS, assistant(PROBE), user("Why?"), assistant(with_thoughts("Hm", SPOT))]
    renderer = writer.renderer
    between_turns = renderer.render(chat).partition(PROBE)[2].rpartition(SPOT)[0]
    others = between_turns + _after_argument(writer)[1] + writer.end
    return frozenset(token for token in renderer.texts.control_tokens if token in turn and token not in others)

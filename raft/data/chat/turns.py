"""Inspect how a chat template writes an answer: the text before it, the token that ends it, trimmed white space."""

from __future__ import annotations

import json
import re
from bisect import bisect_left
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import lru_cache, partial
from typing import Any

from raft.core.errors import UserError, brief
from raft.core.versions import Since
from raft.data.chat.clock import seen_by_templates
from raft.data.chat.template_settings import KEY, settings_of, warn_of_unused, with_defaults
from raft.data.chat.thoughts import REASONING_KEYS
from raft.data.chat.tool_calls import Call, schemas_of, structured, uses_tools, with_calls, with_tools
from raft.data.chat.tool_syntax import KEYS, NAME, PROBED

HERMES = "<tool_call>\n{}\n</tool_call>"
CALL_ENDS = ("<|eom_id|>", "<|observation|>")  # of Llama and GLM, whose templates write them only before some results
PROBE = "Xylophone"
"""Text that no template contains."""
END_OF_THOUGHTS = re.compile(r"</[\w:]*think>")
STOP_STRINGS, SYSTEM = SAMPLING = ("stop_strings", "training_system_message")
"""Keys in tokenizer_config.json. In generation_config.json, the first would make a plain ``model.generate()`` fail."""
INCOMPLETE = "\N{REPLACEMENT CHARACTER}"  # decoders return it for an incomplete character


def apply_template(
    tokenizer: Any,
    messages: Sequence[dict[str, str]],
    *,
    add_generation_prompt: bool = False,
    time: datetime | None = None,
    calls_as_text: bool = False,
) -> str:
    """Render messages with the tokenizer's chat template, which sees ``time``, by default the run's.

    Args:
        calls_as_text: put calls into the content, in the form of Hermes, for a template that asks for that form.
    """
    turns: list[dict[str, Any]] = [*messages]
    options = {}
    if uses_tools(messages):
        tools = [{"type": "function", "function": schema} for schema in schemas_of(messages)]
        turns, options = structured(messages), {"tools": tools or None}
        for turn in turns if calls_as_text else ():
            calls = [json.dumps(call["function"], ensure_ascii=False) for call in turn.pop("tool_calls", [])]
            turn["content"] = "\n".join(filter(None, [turn["content"], *map(HERMES.format, calls)]))
    render = partial(tokenizer.apply_chat_template, turns, tokenize=False, add_generation_prompt=add_generation_prompt)
    if settings := settings_of(messages):
        template = tokenizer.get_chat_template(tools=options.get("tools"))
        warn_of_unused(settings, template, f"column {KEY}")
        render = partial(render, chat_template=with_defaults(template, settings))
    with seen_by_templates(time):
        try:
            return render(**options)
        except TypeError:  # some templates loop over the tools even if there are none
            return render(tools=options.get("tools") or [])


def end_tokens(tokenizer: Any, model: Any = None, stop: Sequence[str] = ()) -> list[int]:
    """Return the IDs of the tokens that end a response, the tokenizer's EOS first.

    Chat models often end a turn with another token than EOS: Gemma with <end_of_turn>, Phi-3 with <|end|>. The special
    token that the chat template writes after an answer is included, unless it also ends thoughts. So are the one after
    calls, and those in ``generation_config.json``.

    Args:
        tokenizer: with an EOS token.
        model: whose ``generation_config`` is used, if it has one.
        stop: stop strings; special tokens among them are included, since decoded text does not contain them.
    """
    configured = getattr(getattr(model, "generation_config", None), "eos_token_id", None)
    configured = configured if isinstance(configured, list | tuple) else [configured]
    stops = [tokenizer.convert_tokens_to_ids(text) for text in stop if text in tokenizer.all_special_tokens]
    ends = [tokenizer.eos_token_id, turn_end(tokenizer), *configured, *stops]
    if Since.ONE_READING.applies():
        template = str(getattr(tokenizer, "chat_template", None) or "")
        ends[1] = None if _closes_parts(tokenizer, template) else ends[1]
        ends.append(_call_end(tokenizer, template))
        ends += [tokenizer.get_added_vocab().get(token) for token in CALL_ENDS if token in template]
    return list(dict.fromkeys(token for token in ends if token is not None))


def after_turn_end(tokenizer: Any) -> str:
    """Return what must follow an answer's last token to end a response, if that token alone does not."""
    if not _closes_parts(tokenizer, str(tokenizer.chat_template)) or turn_end(tokenizer) == tokenizer.eos_token_id:
        return ""
    turns = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": PROBE}]
    after = apply_template(tokenizer, turns).rpartition(PROBE)[2].partition(tokenizer.decode([turn_end(tokenizer)]))[2]
    eos: str = tokenizer.eos_token or ""
    return after.partition(eos)[0].rstrip() + eos if eos else ""


@lru_cache(maxsize=4)
def _closes_parts(tokenizer: Any, template: str) -> bool:
    """Whether the token after an answer also stands within a turn: after its thoughts, or before its calls."""
    if (end := turn_end(tokenizer)) is None:
        return False
    asked = [{"role": "user", "content": "Hi"}]
    thinking = {"role": "assistant", "content": PROBE} | dict.fromkeys(REASONING_KEYS, "Hm")
    calling = {"role": "assistant", "content": with_calls("", [Call(NAME, {KEYS[0]: PROBE})])}
    for messages, answer in ((asked, thinking), (with_tools(asked, [PROBED]), calling)):
        with suppress(Exception):  # templates raise anything for what they do not support
            prompt = apply_template(tokenizer, messages, add_generation_prompt=True)
            before = apply_template(tokenizer, [*messages, answer]).rpartition(PROBE)[0]
            if before.startswith(prompt) and tokenizer.decode([end]) in before.removeprefix(prompt):
                return True
    return False


@lru_cache(maxsize=4)
def _call_end(tokenizer: Any, template: str) -> int | None:
    """Return the special token that ends a turn with calls, such as gpt-oss's <|call|>; not one that ends each call."""
    if "tool_calls" not in template:
        return None
    asked, call = with_tools([{"role": "user", "content": "Hi"}], [PROBED]), Call(NAME, {KEYS[0]: PROBE})
    endings = []
    for count in (1, 2):
        with suppress(Exception):  # templates raise anything for what they do not support
            text = apply_template(tokenizer, [*asked, {"role": "assistant", "content": with_calls("", [call] * count)}])
            endings.append(tokenizer(text.partition(PROBE)[2].rstrip(), add_special_tokens=False).input_ids)
    last = endings[0][-1] if endings and 0 < len(endings[0]) < 40 else None  # a longer text is a reminder
    is_special = last in (added := tokenizer.added_tokens_decoder) and added[last].special
    opening = apply_template(tokenizer, asked, add_generation_prompt=True).rstrip() if is_special else ""
    is_own = is_special and not opening.endswith(added[last].content)  # some templates always open the next turn
    return last if is_own and turn_end(tokenizer) not in endings[0] and endings[-1].count(last) == 1 else None


def stop_strings(tokenizer: Any) -> tuple[str, ...]:
    """Return the strings that ended a model's responses in its training; they travel with its tokenizer."""
    stop = getattr(tokenizer, "init_kwargs", {}).get(STOP_STRINGS) or []
    if not isinstance(stop, list) or not all(isinstance(text, str) and text for text in stop):
        where = f"{tokenizer.name_or_path}/tokenizer_config.json"
        raise UserError(f"{where}: {STOP_STRINGS}: found {brief(stop)}, expected a list of texts that are not empty.")
    return tuple(stop)


def record_sampling(tokenizer: Any, stop: Sequence[str] = (), system: str | None = None) -> None:
    """Make these the stop strings and the system message that exports of the model have, instead of earlier ones."""
    settings = getattr(tokenizer, "init_kwargs", {}) | {STOP_STRINGS: [*stop], SYSTEM: system}
    tokenizer.init_kwargs = {key: value for key, value in settings.items() if key not in SAMPLING or value}


def turn_end(tokenizer: Any) -> int | None:
    """Return the special token that the chat template writes directly after an answer, or None."""
    turn = answer_turn(tokenizer)
    return None if turn is None else turn.end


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
        content = content.lstrip() if self.trims_start else content
        return content.rstrip() if self.trims_end else content


def answer_turn(tokenizer: Any) -> AnswerTurn | None:
    """Inspect the tokenizer's chat template; None if there is none, or if it rejects a plain question and answer."""
    from jinja2.exceptions import TemplateError

    if not getattr(tokenizer, "chat_template", None):
        return None

    def rendered(*contents: str, prompting: bool = False) -> str:
        turns = [{"role": role, "content": text} for role, text in zip(("user", "assistant"), contents, strict=False)]
        return apply_template(tokenizer, turns, add_generation_prompt=prompting)

    try:
        before, _, after = rendered("Hi", PROBE).rpartition(PROBE)
        spaced = rendered("Hi", f" {PROBE}\n")
        prompt, unprompted = rendered("Hi", prompting=True), rendered("Hi")
    except (TemplateError, ValueError):
        return None
    space = after[: len(after) - len(after.lstrip())]
    ids = tokenizer(after.lstrip(), add_special_tokens=False).input_ids
    added = tokenizer.added_tokens_decoder
    is_closed = bool(ids) and ids[0] in added and added[ids[0]].special
    # Anything else that the generation prompt omits is for the model to write: see lead_of.
    omitted = before.removeprefix(prompt) if before.startswith(prompt) else ""
    return AnswerTurn(
        end=ids[0] if is_closed else None,
        before=omitted if omitted.isspace() else "",
        after=space if is_closed else "",
        header=omitted if prompt == unprompted and not omitted.isspace() else "",
        trims_start=spaced.startswith(before + PROBE),
        trims_end=spaced.endswith(PROBE + after),
    )


def lead_of(render: Callable[[dict[str, str]], str], prompt: str) -> str:
    """Find what a model writes between the generation prompt and an answer without reasoning.

    That is a channel, empty thoughts, or the end of thoughts that the prompt opens.

    Args:
        render: the fields of an answer -> the conversation of ``prompt``, with that answer.
    """
    before = render({"content": PROBE}).rpartition(PROBE)[0]
    if before.startswith(prompt):
        return before.removeprefix(prompt)
    # The template drops part of its generation prompt from a finished turn; with reasoning, it may keep it.
    reasoned = render({"content": PROBE, "reasoning_content": PROBE}).rpartition(PROBE)[0]
    if reasoned.startswith(prompt + PROBE):
        return reasoned.removeprefix(prompt + PROBE)
    if opened := re.search(r"<([\w:]*think)>(\s*)\Z", prompt[-40:]):
        return f"{opened[2]}</{opened[1]}>{2 * opened[2]}"
    closing = f"<|END_{opened[1]}|>" if (opened := re.search(r"<\|START_(\w+)\|>\Z", prompt[-40:])) else ""
    own = re.fullmatch(r"<\|START_\w+\|>", before[before.rfind("<") :])
    return closing + own[0] if own else ""


def answer_marker(tokenizer: Any) -> str:
    """Return the markup before a sampled answer, such as its channel; thoughts in tags stay part of the text."""
    return _marker(tokenizer, str(getattr(tokenizer, "chat_template", None))) if Since.ANSWER_LEADS.applies() else ""


@lru_cache(maxsize=4)
def _marker(tokenizer: Any, template: str) -> str:
    if (turn := answer_turn(tokenizer)) is None:
        return ""
    asked = [{"role": "user", "content": "Hi"}]
    prompt = apply_template(tokenizer, asked, add_generation_prompt=True) + turn.header
    lead = lead_of(lambda answer: apply_template(tokenizer, [*asked, {"role": "assistant", **answer}]), prompt)
    return "" if lead.isspace() or END_OF_THOUGHTS.search(lead) else lead.lstrip()


def answer_start(tokenizer: Any, tokens: Sequence[int]) -> int | None:
    """Count the sampled tokens up to the end of :func:`answer_marker`; None if they lack it."""
    if not (marker := answer_marker(tokenizer)):
        return 0
    text = tokenizer.decode([*tokens]).lstrip()
    if not (text.startswith(marker) or (marker in text and re.search(r"[<\[]", marker))):  # plain words may recur
        return None
    return bisect_left(range(len(tokens)), True, key=lambda end: marker in tokenizer.decode([*tokens[:end]]))


def answer_text(tokenizer: Any, tokens: Sequence[int], *, is_cut: bool = False) -> str:
    """Decode a sampled answer without markup; if it ``is_cut`` inside a character, without that character."""
    tokens = [*tokens[answer_start(tokenizer, tokens) or 0 :]]
    text: str = tokenizer.decode(tokens, skip_special_tokens=True)
    if not (is_cut and text.endswith(INCOMPLETE) and Since.WHOLE_CHARACTERS.applies()):
        return text
    # SentencePiece's byte fallback replaces a whole run of bytes if its last character is incomplete.
    shorter = [tokenizer.decode(tokens[:-count], skip_special_tokens=True) for count in (1, 2, 3)]
    return max((one.rstrip(INCOMPLETE) for one in (text, *shorter)), key=len)

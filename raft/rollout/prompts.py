"""Encode prompts, and order them by a seeded permutation per epoch."""

import json
from array import array
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np

from raft.core.errors import UserError
from raft.data.chat.jinja_template import run_time
from raft.data.chat.probes import PROBE
from raft.data.chat.templates import ConversationTemplate
from raft.data.loading import load_rows
from raft.data.messages import PROMPT_PLACEHOLDER, Message
from raft.data.rows import Row, Tally
from raft.data.tokens.conversations import TOO_LONG, is_rejected
from raft.data.tokens.encoding import encode_each
from raft.data.tokens.token_rows import array_fields, compacted

Parts = tuple[Sequence[int], list[str], str]  # a prompt's tokens, the template's remarks on it, and Prompt.tail


@array_fields(tokens="int32")
@dataclass(frozen=True)
class Prompt:
    """A prompt as messages and as token IDs. Its ``prompt_id`` stays the same when other prompts are filtered out."""

    prompt_id: str
    messages: tuple[Message, ...]
    tokens: list[int]
    extra: dict[str, object]
    tail: str | None = ""  # template text after the last message: see ``raft.rewards.source.Candidate``
    source: str = ""  # file and line
    guided: tuple[Message, ...] = ()  # the messages with a Guide applied, used only for sampling
    guided_tokens: list[int] | None = None

    @property
    def context(self) -> list[int]:
        """The tokens that sampling continues."""
        return self.guided_tokens or self.tokens

    def encoded(self, template: ConversationTemplate | None) -> Prompt:
        """Return a copy encoded with ``template``. Without a template, the copy has no tokens."""
        tokens = template.encode_prompt(self.messages) if template else []
        guided_tokens = template.encode_prompt(self.guided) if template and self.guided else None
        tail = prompt_tail(template, self.messages) if template else ""
        return replace(self, tokens=tokens, guided_tokens=guided_tokens, tail=tail)

    def extended(self, text: str, template: ConversationTemplate | None) -> Prompt:
        """Append a text to the last message, and remove the ``PROMPT_PLACEHOLDER`` placeholder from that message."""
        messages, guided = (
            (*turns[:-1], turns[-1] | {"content": turns[-1]["content"].replace(PROMPT_PLACEHOLDER, "") + text})
            if turns
            else ()
            for turns in (self.messages, self.guided)
        )
        return replace(self, messages=messages, guided=guided).encoded(template)


def prompt_of(row: Row, template: ConversationTemplate | None = None) -> Prompt:
    """Convert a row to a prompt, without a length limit. Without a template, the prompt has no tokens."""
    with row.named():
        tokens = template.encode_prompt(row.messages) if template else []
        tail = prompt_tail(template, row.messages) if template else ""
    return Prompt(str(row.extra.get("prompt_id", row.source)), row.messages, tokens, dict(row.extra), tail, row.source)


@dataclass(frozen=True)
class Guide:
    """Extra context that prompts get for sampling but not for training: a system text, and few-shot examples."""

    system: str | None = None
    examples: tuple[Message, ...] = ()

    @classmethod
    def load(cls, system: str | None, path: str | None) -> Guide:
        """Read the examples, whose own system messages are not used."""
        rows = load_rows(path, kinds={"conversation"}, flag="--sampling_examples").rows if path else []
        return cls(system, tuple(turn for row in rows for turn in row.messages if turn["role"] != "system"))

    def before(self, messages: Sequence[Message]) -> tuple[Message, ...]:
        """Add the guide's system text and examples at the start of a conversation."""
        existing = [turn for turn in messages[:1] if turn["role"] == "system"]
        first = existing[0] if existing else {"role": "system", "content": ""}
        system = [first | {"content": f"{first['content']}\n\n{self.system}".lstrip()}] if self.system else existing
        return (*system, *self.examples, *messages[len(existing) :])

    def applied(self, prompt: Prompt, template: ConversationTemplate | None) -> Prompt:
        """Return a copy of the prompt with ``guided`` and ``guided_tokens`` set. An empty guide changes nothing."""
        if not (self.system or self.examples):
            return prompt
        guided = self.before(prompt.messages)
        return replace(prompt, guided=guided, guided_tokens=template.encode_prompt(guided) if template else None)


def encode_prompts(
    rows: Iterable[Row],
    template: ConversationTemplate,
    *,
    max_length: int,
    flag: str,
    system: str | None = None,
    together: bool = False,
    compact: bool = False,
    is_default: bool = False,
) -> tuple[list[Prompt], Tally]:
    """Encode prompts; drop and count those over ``max_length`` tokens (the paper's limit is 256).

    A prompt's ID is its ``prompt_id`` column, or else its file and line. Prompts without a system message get
    ``system``, if it is given. ``together``: all ranks call this, and each encodes its share. ``is_default``: the
    user has not set the limit.

    Raises:
        UserError: if no prompt is left.
    """

    def encode_row(row: Row, _: Tally) -> Parts | None:
        with row.named():
            text = template.render_prompt(row.messages)
            tokens = array("i", template.encode_rendered(text))
        if len(tokens) > max_length:
            return None
        return tokens, [*template.remarks(row.messages, rendered=text)], prompt_tail(template, row.messages)

    def encode(part: Sequence[Row]) -> list[Parts | None]:
        return encode_each(part, encode_row)[0]

    prompts, counts = [], Tally()
    rows = [row for row in (row.with_system(system) for row in rows) if not is_rejected(row, template, counts)]
    if together:
        from raft.core import distributed  # imports torch, which raft preview must not
    encoded = distributed.map_shares(encode, rows) if together else encode(rows)
    for row, parts in zip(rows, encoded, strict=True):
        if parts is None:
            counts.add(TOO_LONG, row.source)
            continue
        tokens, remarks, tail = parts
        counts.remark(*remarks, source=row.source)
        prompt_id = str(row.extra.get("prompt_id", row.source))
        prompt = Prompt(prompt_id, row.messages, [*tokens], dict(row.extra), tail, row.source)
        prompts.append(compacted(prompt, compact))
    if not prompts and counts and not counts[TOO_LONG]:
        raise UserError(f"{flag}: the chat template rejects every prompt. Remove --invalid_rows skip to see why.")
    if not prompts:
        limit = f"{'the default limit of' if is_default else '--prompt_max_length'} {max_length} tokens"
        remedy = " Raise it with --prompt_max_length." * is_default
        raise UserError(f"{flag}: every prompt is longer than {limit}.{remedy} Prompts that were read: {len(rows)}.")
    return prompts, counts


def prompt_tail(template: ConversationTemplate, messages: Sequence[Message]) -> str:
    """Return the template's text after the last message, found by a probe text that no template contains."""
    return _tail(template, json.dumps([*messages[:-1], {**messages[-1], "content": PROBE}]), run_time())


@lru_cache(maxsize=8)
def _tail(template: ConversationTemplate, probed: str, *cache_key: object) -> str:
    """Render the probe once for all prompts that differ only in their last message."""
    return template.render_prompt(json.loads(probed)).rpartition(PROBE)[2]


def draw_prompts(num_prompts: int, *, seed: int, cursor: int, count: int) -> list[int]:
    """Return the prompt indices at positions ``cursor`` to ``cursor + count - 1`` of all epochs.

    Position p is entry ``p % num_prompts`` of the permutation of epoch ``p // num_prompts``: one number restores the
    order, and no prompt is dropped when an epoch ends.
    """
    indices: list[int] = []
    while len(indices) < count:
        epoch, place = divmod(cursor + len(indices), num_prompts)
        permutation = np.random.default_rng([seed, epoch]).permutation(num_prompts)
        indices += permutation[place : place + count - len(indices)].tolist()
    return indices

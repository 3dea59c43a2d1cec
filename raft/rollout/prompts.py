"""Encode prompts, and order them by a seeded permutation per epoch.

A *guided* prompt has extra context that only sampling sees, such as few-shot examples: see :class:`Guide`. A template's
*remarks* are notes for the user on how it renders a prompt. A ``Tally`` counts them, and the skipped rows.
"""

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
    """A prompt as messages and as token IDs.

    Attributes:
        prompt_id: stays the same when other prompts are filtered out.
        extra: the other columns of its row.
        tail: the template's text after the last message, such as the header of the assistant's turn.
        source: file and line.
        guided, guided_tokens: the prompt with a :class:`Guide` applied. Only sampling uses them.
    """

    prompt_id: str
    messages: tuple[Message, ...]
    tokens: list[int]
    extra: dict[str, object]
    tail: str | None = ""
    source: str = ""
    guided: tuple[Message, ...] = ()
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
        """Return a re-encoded copy with a text appended to the last message, such as an environment's first text.

        The text replaces ``PROMPT_PLACEHOLDER``, which stands in for the prompt of a row that has none.
        """

        def with_text(messages: tuple[Message, ...]) -> tuple[Message, ...]:
            if not messages:
                return ()
            *earlier, last = messages
            return (*earlier, last | {"content": last["content"].replace(PROMPT_PLACEHOLDER, "") + text})

        return replace(self, messages=with_text(self.messages), guided=with_text(self.guided)).encoded(template)


def prompt_of(row: Row, template: ConversationTemplate | None = None) -> Prompt:
    """Convert a row to a prompt, without a length limit. Without a template, the prompt has no tokens."""
    with row.named():  # errors name the row's file and line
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
        system = [message for message in messages[:1] if message["role"] == "system"]  # at most one message
        turns = messages[len(system) :]
        if self.system:
            original = system[0] if system else {"role": "system", "content": ""}
            system = [original | {"content": f"{original['content']}\n\n{self.system}".lstrip()}]
        return (*system, *self.examples, *turns)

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

    A prompt's ID is its ``prompt_id`` column, or else its file and line.

    Args:
        flag: the flag that named the data, for errors.
        system: the system message for prompts that have none.
        together: whether all ranks call this, so that each can encode a share.
        compact: store the tokens as arrays, which take less memory.
        is_default: whether ``max_length`` is a default, for the error message.

    Raises:
        UserError: if no prompt is left.
    """

    def encode_row(row: Row, _: Tally) -> Parts | None:
        """Encode one row; None if its prompt is too long."""
        with row.named():
            text = template.render_prompt(row.messages)
            tokens = array("i", template.encode_rendered(text))
        if len(tokens) > max_length:
            return None
        return tokens, [*template.remarks(row.messages, rendered=text)], prompt_tail(template, row.messages)

    def encode(part: Sequence[Row]) -> list[Parts | None]:
        results, _ = encode_each(part, encode_row)  # encode_row counts nothing in its tally
        return results

    # Skip the rows that the template rejects, which is_rejected adds to ``counts``, and encode the others.
    prompts, counts = [], Tally()
    rows_with_system = (row.with_system(system) for row in rows)
    rows = [row for row in rows_with_system if not is_rejected(row, template, counts)]
    if together:
        from raft.core import distributed  # imports torch, which raft preview must not

        encoded = distributed.map_shares(encode, rows)
    else:
        encoded = encode(rows)

    # Build the prompts, and count those that are too long.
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
        remedy = " Raise it with --prompt_max_length." if is_default else ""
        raise UserError(f"{flag}: every prompt is longer than {limit}.{remedy} Prompts that were read: {len(rows)}.")
    return prompts, counts


def prompt_tail(template: ConversationTemplate, messages: Sequence[Message]) -> str:
    """Return the template's text after the last message, such as the header of the assistant's turn.

    The last message is replaced by a marker text that no template contains, and the result is what follows the marker.
    For ChatML, that is "<|im_end|>", a line break, "<|im_start|>assistant" and another line break.
    """
    with_marker = [*messages[:-1], {**messages[-1], "content": PROBE}]
    return _tail(template, json.dumps(with_marker), run_time())  # as JSON, because the cache needs hashable arguments


@lru_cache(maxsize=8)
def _tail(template: ConversationTemplate, messages_json: str, *cache_key: object) -> str:
    """Render once for all prompts that differ only in their last message.

    ``cache_key`` only separates cache entries. It has the run's date, which some templates print.
    """
    return template.render_prompt(json.loads(messages_json)).rpartition(PROBE)[2]


def draw_prompts(num_prompts: int, *, seed: int, cursor: int, count: int) -> list[int]:
    """Return the prompt indices at positions ``cursor`` to ``cursor + count - 1`` of all epochs.

    The epochs form one endless sequence, each with its own permutation. With 10 prompts, cursor 8 and count 4 give the
    last two prompts of epoch 0 and the first two of epoch 1. A resumed run therefore needs only the cursor.
    """
    indices: list[int] = []
    while len(indices) < count:
        epoch, place = divmod(cursor + len(indices), num_prompts)
        permutation = np.random.default_rng([seed, epoch]).permutation(num_prompts)
        indices += permutation[place : place + count - len(indices)].tolist()
    return indices

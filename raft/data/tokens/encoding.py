"""Tokenise a data set for SFT, DPO or a reward model, within a length limit. Dropped rows are counted by reason.

The entry points are :func:`encode_rows` (SFT), :func:`encode_preferences` (DPO) and :func:`encode_scored_pairs` (reward
model). ``counts`` is a ``Tally``: ``add`` counts a dropped row, and ``remark`` counts a note on a kept one. A *side* is
a pair's prompt with one of its two responses, and *thoughts* are reasoning in ``<think>`` tags.
"""

import math
import os
from array import array
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from heapq import nlargest
from string import ascii_lowercase

from raft.core.concurrency import map_in_forks
from raft.core.environment import without_full_gc
from raft.core.errors import UserError
from raft.core.internals.fast_tokenizing import remembering_words, rendering_many
from raft.core.progress import tqdm
from raft.core.terminal import warn_once
from raft.data.chat.sampled_responses import MALFORMED, records_malformed_call
from raft.data.chat.templates import SPELLS_MARKUP, ConversationTemplate, Segment, joined
from raft.data.messages import assistant
from raft.data.response_checks import with_end_tokens_restored
from raft.data.rows import Row, Tally, format_counts
from raft.data.tokens.conversations import (
    OPEN_THOUGHTS,
    TOO_LONG,
    TRUNCATED,
    Overlong,
    TrainOn,
    encode_conversation,
    encode_for_sft,
    has_unfinished_thoughts,
    is_rejected,
    sides_of,
    with_thinking_mode,
)
from raft.data.tokens.token_rows import PreferencePair, TokenRow, compacted, pack

IDENTICAL = "dropped: chosen and rejected are identical within the length limit"
ROWS_AT_ONCE = 500  # rows that one process encodes before it reports back
NUM_MEASURED = 64  # rows that rows_to_measure picks by each of its two estimates
LENGTH_UNIT = 256  # tokens; a derived --max_length is a multiple of this
NO_LIMIT = 10**9  # a max_length that no row reaches
_LETTERS_AND_SPACE = f"{ascii_lowercase} ".encode()


@dataclass
class Encoded:
    """Token rows, and the counts of dropped and truncated rows."""

    rows: list[TokenRow]
    counts: Tally


def encode_rows(
    rows: Iterable[Row],
    template: ConversationTemplate,
    *,
    max_length: int,
    overlong: Overlong = "truncate",
    packing: bool = False,
    flag: str = "--max_length",
    compact: bool = False,
    train_on: TrainOn = "responses",
) -> Encoded:
    """Encode conversations (loss on responses) and plain text (loss on every token); UserError if no row is left.

    Args:
        overlong: drop rows over ``max_length``, or truncate them (plain text is split into several rows instead).
        packing: pack plain-text documents into rows of ``max_length``, separated by their positions.
        flag: the flag that sets ``max_length``, for errors.
        compact: store the token IDs in arrays, to save memory.
        train_on: the tokens of a conversation that have a loss, as in ``raft sft --train_on``.
    """

    def encode(row: Row, counts: Tally) -> list[TokenRow]:
        if row.kind == "text":
            token_rows = _encode_text(row, template, max_length, overlong, counts)
        else:
            token_rows = encode_for_sft(row, template, max_length, overlong, counts, train_on)
        return [compacted(token_row, compact) for token_row in token_rows]

    # Loading has removed end tokens such as a literal "</s>" from the texts, and --template raw needs them back.
    rows = [*with_end_tokens_restored(rows, template.template)]
    results, counts = encode_each(rows, encode)

    conversations: list[TokenRow] = []
    documents: list[TokenRow] = []
    for row, token_rows in zip(rows, results, strict=True):
        if row.kind == "text":
            documents += token_rows
        else:
            conversations += token_rows
    if packing:
        document_tokens = [array("i", document.tokens) for document in documents]
        documents = pack(document_tokens, max_length, compact=compact)
    if not conversations and not documents:
        raise _nothing_left("row", counts, max_length, flag)
    return Encoded(conversations + documents, counts)


def _encode_text(
    row: Row, template: ConversationTemplate, max_length: int, overlong: Overlong, counts: Tally
) -> list[TokenRow]:
    """Encode plain text as one row, or as several if it is too long."""
    text = row.text or ""
    counts.remark(*template.document_remarks(text), source=row.source)
    tokens = template.encode_document(text)
    if len(tokens) > max_length:
        if overlong == "drop":
            counts.add(TOO_LONG, row.source)
            return []
        counts.remark("cut into several rows", source=row.source)
    pieces = [tokens[i : i + max_length] for i in range(0, len(tokens), max_length)]
    # A single token has nothing to predict.
    return [TokenRow(piece, [True] * len(piece), source=row.source) for piece in pieces if len(piece) > 1]


def encode_preferences(
    rows: Iterable[Row],
    template: ConversationTemplate,
    *,
    max_length: int,
    overlong: Overlong = "truncate",
    compact: bool = False,
) -> tuple[list[PreferencePair], Tally]:
    """Encode pairs for a policy, each response as ``raft sft`` would train on it; UserError if none is left.

    Overlong conversations are truncated at their end or dropped. A pair is also dropped if truncation removes all of a
    response, or leaves two identical ones.
    """

    def encode(row: Row, counts: Tally) -> PreferencePair | None:
        side_counts = Tally()  # separate, so that the pair counts only once for each reason
        sides = sides_of(row)
        # Only the chosen side is checked: unfinished thoughts on the rejected side teach the model to end its thoughts.
        if has_unfinished_thoughts(sides[0]):
            counts.add(OPEN_THOUGHTS, row.source)
            return None
        chosen, rejected = (
            encode_conversation(side, template, max_length, overlong, side_counts, keeps_answers=True)
            for side in with_thinking_mode(sides, template, side_counts)
        )
        if chosen is None or rejected is None:
            first_reason = next(iter(side_counts.left_out))
            counts.add(first_reason, row.source)
        elif chosen == rejected:
            counts.add(IDENTICAL, row.source)
        elif _prompt_tokens(chosen) != _prompt_tokens(rejected):
            counts.add("dropped: the chat template rewrites the answers in which the pair differs", row.source)
        else:
            counts.remark(*side_counts.remarks, source=row.source)
            return PreferencePair(compacted(chosen, compact), compacted(rejected, compact))
        return None

    return encode_each_pair(with_end_tokens_restored(rows, template.template), encode, max_length)


def _prompt_tokens(row: TokenRow) -> list[int]:
    return row.tokens[: row.loss_mask.index(True)]


def encode_scored(
    template: ConversationTemplate, messages: Sequence[dict[str, str]], response: str
) -> tuple[list[int], int]:
    """Encode prompt, response and EOS for a reward model; also return the index where the response starts."""
    prompt = template.render_prompt(messages)
    text = template.scored_text(messages, response, prompt)
    pieces = template.encode_segments([Segment(prompt), Segment(text, is_response=True)])
    tokens, is_response = joined(pieces)
    return tokens, len(tokens) - sum(is_response)


def encode_scored_pairs(
    rows: Iterable[Row],
    template: ConversationTemplate,
    *,
    max_length: int,
    overlong: Overlong = "truncate",
    compact: bool = False,
) -> tuple[list[PreferencePair], Tally]:
    """Encode pairs for a reward model, each side by :func:`encode_scored`; UserError if none is left.

    Args:
        overlong: drop pairs over ``max_length``, or truncate the start of their prompt, equally for both responses.
    """

    def encode(row: Row, counts: Tally) -> PreferencePair | None:
        if is_rejected(row, template, counts):  # by the chat template, with --invalid_rows skip
            return None
        with row.named():
            sides = [encode_scored(template, *side) for side in row.sides()]
        max_excess = max(0, *(len(tokens) - max_length for tokens, _ in sides))
        if max_excess and overlong == "drop":
            counts.add(TOO_LONG, row.source)
            return None

        def truncated(tokens: list[int], response_start: int) -> tuple[TokenRow, int]:
            """Remove tokens from the start of a side. Return its row, and the new index of its response."""
            # Both sides lose the same part of the prompt, so the comparison is fair and they still share a prefix.
            # A side loses the start of its response only if that response alone exceeds the limit.
            num_removed = max(len(tokens) - max_length, min(max_excess, response_start))
            return TokenRow.scored(tokens[num_removed:]), max(0, response_start - num_removed)

        (chosen, chosen_start), (rejected, rejected_start) = (truncated(*side) for side in sides)
        if chosen == rejected:
            counts.add(IDENTICAL, row.source)
            return None
        counts.remark(*template.remarks(row.messages), source=row.source)
        if max_excess:
            counts.remark(TRUNCATED, source=row.source)
        chosen, rejected = compacted(chosen, compact), compacted(rejected, compact)
        return PreferencePair(chosen, rejected, margin=row.margin or 0.0, starts=(chosen_start, rejected_start))

    return encode_each_pair(rows, encode, max_length)


def without_lost_prompts(pairs: Iterable[PreferencePair], counts: Tally, max_length: int) -> list[PreferencePair]:
    """Drop and count the pairs whose prompt was truncated away, so a reward model would see only a response."""
    usable_pairs = []
    for pair in pairs:
        sides = zip(pair.rows, pair.starts, strict=True)
        if any(response_start == 0 and len(row.tokens) >= max_length for row, response_start in sides):
            counts.add("dropped: a response alone fills the length limit", pair.row.source if pair.row else "")
        else:
            usable_pairs.append(pair)
    if not usable_pairs:
        raise _nothing_left("pair", counts, max_length)
    return usable_pairs


def encode_each_pair(
    rows: Iterable[Row], encode: Callable[[Row, Tally], PreferencePair | None], max_length: int
) -> tuple[list[PreferencePair], Tally]:
    """Apply ``encode``, which returns None for a dropped pair. Return pairs and counts; UserError if none is left."""

    def encode_well_formed(row: Row, counts: Tally) -> PreferencePair | None:
        if any(records_malformed_call([*before, assistant(text)]) for before, text in row.sides()):
            counts.add(f"dropped: {MALFORMED}", row.source)
            return None
        return encode(row, counts)

    rows = [*rows]
    results, counts = encode_each(rows, encode_well_formed)
    pairs = [replace(pair, row=row) for pair, row in zip(results, rows, strict=True) if pair]
    if not pairs:
        raise _nothing_left("pair", counts, max_length)
    return pairs, counts


def encode_each[T](rows: Sequence[Row], encode: Callable[[Row, Tally], T]) -> tuple[list[T], Tally]:
    """Apply ``encode`` to each row, on several cores for a large data set. Return the results and the merged counts.

    See :func:`map_in_forks` for the limits on ``encode``.
    """

    def encode_part(start: int) -> tuple[list[T], Tally]:
        counts = Tally()
        return [encode(row, counts) for row in rows[start : start + ROWS_AT_ONCE]], counts

    results, total = list[T](), Tally()
    is_large = len(rows) >= 10 * ROWS_AT_ONCE
    hides_bar = not is_large or os.environ.get("RANK", "0") != "0"
    with (
        without_full_gc(),
        # Two caches that speed up tokenising and rendering.
        remembering_words() if is_large else nullcontext(),
        rendering_many() if is_large else nullcontext(),
        tqdm(total=len(rows), desc="encoding", unit="row", leave=False, disable=hides_bar) as bar,
    ):
        for part, counts in map_in_forks(encode_part, range(0, len(rows), ROWS_AT_ONCE)):
            results += part
            total = total.merged(counts)
            bar.update(len(part))
    if total[SPELLS_MARKUP] > max(2, len(rows) / 2):  # a few rows may quote a token
        warn_once(
            "the data spells the model's control tokens, which are read as ordinary text. If the prompts are already "
            "in the chat format, pass --template raw. Otherwise delete the tokens. raft preview shows them."
        )
    return results, total


def _nothing_left(unit: str, counts: Tally, max_length: int, flag: str = "--max_length") -> UserError:
    return UserError(
        f"no {unit} is left to train on within {max_length} tokens ({format_counts(counts)}). {flag} sets that limit, "
        "up to the model's context."
    )


def rows_to_measure(rows: Sequence[Row], usual: int) -> list[Row]:
    """Pick the rows that are likely to be the longest, for the caller to tokenise and to derive ``--max_length``.

    Return [] if all rows clearly fit into ``usual``, the default length limit. Plain texts are ignored, because long
    ones are split into several rows.
    """
    # A row has at most one token per byte. Half of the limit is reserved for the chat template's tokens.
    long_rows = [row for row in rows if row.text is None and len(_utf8_text(row)) > usual // 2]
    by_bytes = nlargest(NUM_MEASURED, long_rows, key=lambda row: len(_utf8_text(row)))
    by_tokens = nlargest(NUM_MEASURED, long_rows, key=_estimated_tokens)
    without_duplicates = {id(row): row for row in (*by_bytes, *by_tokens)}
    return [*without_duplicates.values()]


def _utf8_text(row: Row) -> bytes:
    """Return a conversation, or the longer side of a pair, as bytes to measure. Roles and brackets are included."""
    sides = [(row.messages, "")] if row.chosen is None else row.sides()
    return max((f"{turns}{reply}".encode(errors="replace") for turns, reply in sides), key=len)


def _estimated_tokens(row: Row) -> float:
    """Count a quarter of a token for each lower-case letter or space, and a whole token for any other byte."""
    text = _utf8_text(row)
    num_other_bytes = len(text.translate(None, _LETTERS_AND_SPACE))
    return len(text) / 4 + 0.75 * num_other_bytes


def needed_length(lengths: Iterable[int], context: int) -> int:
    """Round the longest length up to a multiple of ``LENGTH_UNIT``, capped at the model's ``context``."""
    return min(LENGTH_UNIT * math.ceil(max(lengths) / LENGTH_UNIT), context)

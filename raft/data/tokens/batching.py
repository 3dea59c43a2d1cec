"""Turn token rows into micro-batches: choose the rows of each step, rank and batch, and collate them into tensors.

A batch is either *padded*, with one tensor row per sequence, or *packed* into a single tensor row, in which a prefix
that several sequences share appears only once (see ``raft.data.tokens.prefix_tree``).

Shapes: R input sequences, B tensor rows (1 if packed, otherwise R), L tokens, K positions that need logits,
N preference pairs.

A *target* is a token with a loss. *Neighbours* are rows that are adjacent after sorting, and so have a similar length
or share a prefix. Training calls :func:`plan_epoch` for the rows of each step, :func:`shard_rows` for one rank's
micro-batches, and ``Batching.collate`` for their tensors.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import accumulate, batched, chain, pairwise
from typing import Any

import numpy as np
import torch

from raft.core import distributed
from raft.core.memory import device_memory
from raft.data.tokens.prefix_tree import MIN_SHARED, Segment, common_prefix_length, prefix_tree
from raft.data.tokens.token_rows import PreferencePair, TokenRow, unpack

IGNORED = -100  # the label of a token without a loss
LONG_PREFIX = 128
"""Minimum tokens of a long shared prefix. A list of tools usually exceeds it, and a chat template's header does not."""


class SoftLimit(int):
    """A token limit for efficiency, not for memory. A long prefix that all rows of a batch share does not count.

    Such a prefix would otherwise fill the limit, and force batches of one row. For example, ``SoftLimit(1024)`` allows
    1,924 tokens if all rows start with the same 900. A limit that protects a device's memory is a plain ``int``.
    """


MEASURING_TOKENS = 1024  # per batch of a forward pass without gradients on a CPU, and for each 8 GiB of a GPU
MAX_MEASURING_TOKENS = 8192  # enough to fill any GPU


@dataclass(frozen=True)
class Batching:
    """A way to turn rows into micro-batches: ``PACKED``, :func:`padded` or :func:`batching_for_pairs`.

    Attributes:
        length: counts the tokens of a row. By default, rows of similar length form a micro-batch.
        collate: builds a batch, whose ``weight`` normalises the loss.
        order: a sort key that groups rows by shared prefix instead of by length.
        count_tokens: replaces the sum of the lengths in :meth:`size`, such as for padded rows.
        is_long: marks the rows that must not share a batch with unmarked ones. LongRoPE needs this, because the
            longest row of a batch decides its position embeddings.
        beginnings: returns the shareable prefix of each sequence in a row; None if ``collate`` does not share prefixes.
    """

    length: Callable[[Any], int]
    collate: Callable[[Sequence[Any]], Any]
    order: Callable[[Any], Any] | None = None
    count_tokens: Callable[[Sequence[Any]], int] | None = None
    is_long: Callable[[Any], bool] | None = None
    beginnings: Callable[[Any], list[list[int]]] | None = None

    def size(self, rows: Sequence[Any]) -> int:
        """Count the tokens of the batch of these rows, with padding. A shared prefix counts once per row."""
        if self.count_tokens:
            return self.count_tokens(rows)
        return sum(map(self.length, rows))

    def arranged(self, rows: Sequence[Any], indices: Iterable[int]) -> list[int]:
        """Sort the indices of rows so that neighbours are best batched together."""
        key = self.order or (lambda row: -self.length(row))
        return sorted(indices, key=lambda i: key(rows[i]))

    def split_long_from_short(self, rows: Sequence[Any], indices: Sequence[int]) -> list[Sequence[int]]:
        """Split indices by ``is_long`` into one or two lists, keeping their order."""
        if self.is_long is None:
            return [indices]
        parts = [[i for i in indices if self.is_long(rows[i]) == is_long] for is_long in (True, False)]
        return [part for part in parts if part]

    def groups(self, rows: Sequence[Any], batch_size: int) -> list[Sequence[int]]:
        """Divide the indices of all rows into batches of neighbours."""
        parts = self.split_long_from_short(rows, self.arranged(rows, range(len(rows))))
        return [[*batch] for part in parts for batch in batched(part, batch_size, strict=False)]


@dataclass(frozen=True)
class Batch:
    """A micro-batch of language-model rows, aligned at their first target.

    Attributes:
        input_ids: (B, L).
        attention_mask: (B, L), or None for packed rows, whose documents are separated by ``position_ids`` only.
        position_ids: (B, L).
        labels: (B, L), IGNORED where there is no loss; the label at position t is predicted from position t - 1.
        columns: (K,) positions that predict a target (a token with a loss) in any row. Only these need logits.
        weight: sum of the rows' weights (by default their number of targets), which normalises the step's loss.
        tree: segments of a packed row (B=1), if attention is computed per segment.
        values: name -> (B, L, ...), the rows' values per token; 0 at padding.
        owners: (B, L), the index in [0, R) of each token's row. A shared token has the index of one of its rows.
        ends: (2, R), the (row, column) in ``input_ids`` of each row's last token.
        pair_values: name -> (N, ...), values that belong to a whole preference pair.
    """

    input_ids: torch.Tensor
    attention_mask: torch.Tensor | None
    position_ids: torch.Tensor
    labels: torch.Tensor
    columns: torch.Tensor
    weight: int
    tree: tuple[Segment, ...] | None = None
    values: dict[str, torch.Tensor] = field(default_factory=dict)
    owners: torch.Tensor = field(default_factory=lambda: torch.empty(0))
    ends: torch.Tensor = field(default_factory=lambda: torch.empty(0))
    pair_values: dict[str, torch.Tensor] = field(default_factory=dict)

    @property
    def targets(self) -> torch.Tensor:
        """The labels (B, K) that ``columns`` predict."""
        return self.labels[:, self.columns + 1]

    @property
    def _target_owners(self) -> torch.Tensor:
        """The row (B, K) that each target belongs to; -1 where there is no target."""
        return self.owners[:, self.columns + 1].where(self.targets >= 0, -1)

    def sum_by_row(self, values: torch.Tensor) -> torch.Tensor:
        """Sum values (B, K) over the targets of each row, (R,)."""
        owners = self._target_owners.flatten()
        rows = torch.arange(self.ends.shape[1], device=owners.device)
        return values.flatten().where(owners == rows[:, None], 0.0).sum(1)  # a scatter is not deterministic on GPUs

    def split_by_row(self, values: torch.Tensor) -> list[list[float]]:
        """List values (B, K) at the targets of each row."""
        owners, values = self._target_owners.cpu(), values.cpu()
        return [values[owners == row].tolist() for row in range(self.ends.shape[1])]

    def at_targets(self, name: str) -> torch.Tensor:
        """Return a value per token, (B, K), aligned with the targets at ``columns``."""
        return self.values[name][:, self.columns + 1]

    def to(self, device: torch.device) -> Batch:
        """Copy the batch to another device."""

        def moved(value: Any) -> Any:
            if isinstance(value, dict):
                return {name: moved(part) for name, part in value.items()}
            return value.to(device, non_blocking=True) if torch.is_tensor(value) else value

        return replace(self, **moved(vars(self)))


def collate(rows: Sequence[TokenRow], pad_token_id: int) -> Batch:
    """Stack rows into a batch.

    Rows are shifted so that their first targets share a column (prompts are left-padded, responses right-padded), which
    minimises the columns that need logits. With p for a prompt token, T for a target and a dot for padding::

        p p p T T .
        . . p T T T

    Packed rows are right-padded, each pad token being its own document.
    """
    packed = any(row.positions is not None for row in rows)
    slices = _padded_slices(rows)
    length = max(span.stop for span in slices)
    names = rows[0].values.keys()
    for row in rows:
        assert row.values.keys() == names, f"rows of a batch have {[*names]} and {[*row.values]} per token"

    def stacked(sequences: Iterable[Sequence[float]], padding: int = 0, dtype: type = np.int64) -> torch.Tensor:
        sequences = [*sequences]
        shape = (len(rows), length, *np.shape(sequences[0][:1])[1:])
        table: np.ndarray = np.full(shape, padding, dtype)  # numpy copies lists faster than torch
        for line, span, sequence in zip(table, slices, sequences, strict=True):
            line[span] = sequence
        return torch.from_numpy(table)

    # Stack the values per token. The first token of a document, at position 0, is never a target.
    input_ids = stacked((row.tokens for row in rows), pad_token_id)
    mask = stacked([1] * len(row.tokens) for row in rows)
    positions = stacked(row.positions or range(len(row.tokens)) for row in rows)
    labels = torch.where(stacked((row.loss_mask for row in rows), dtype=bool) & (positions > 0), input_ids, IGNORED)
    values = {name: stacked((row.values[name] for row in rows), dtype=np.float32) for name in names}

    # Find the columns that need logits, the weight of the batch, and where each row lies.
    num_targets = (labels != IGNORED).sum(1).tolist()
    columns = (labels[:, 1:] != IGNORED).any(0).nonzero().flatten()
    if not len(columns):
        columns = torch.zeros(1, dtype=torch.long)  # a batch without targets still needs a forward pass
    weight = sum(num if row.weight is None else row.weight for row, num in zip(rows, num_targets, strict=True))
    owners = torch.arange(len(rows))[:, None].expand_as(labels)
    ends = torch.tensor([(i, span.stop - 1) for i, span in enumerate(slices)]).T
    attention_mask = None if packed else mask
    return Batch(input_ids, attention_mask, positions, labels, columns, weight, values=values, owners=owners, ends=ends)


def _padded_slices(rows: Sequence[TokenRow]) -> list[slice]:
    """Return the columns that each row takes in the batch of :func:`collate`."""
    if any(row.positions is not None for row in rows):
        return [slice(0, len(row.tokens)) for row in rows]
    first_targets = [row.loss_mask.index(True) if any(row.loss_mask) else 0 for row in rows]
    column = max(first_targets)
    return [
        slice(column - first, column - first + len(row.tokens)) for row, first in zip(rows, first_targets, strict=True)
    ]


def _padded_size(rows: Sequence[TokenRow]) -> int:
    return len(rows) * max(span.stop for span in _padded_slices(rows))


def collate_packed(rows: Sequence[TokenRow], *, sharing: bool = True) -> Batch:
    """Concatenate rows into a single row without padding.

    Args:
        rows: the rows to pack. An already packed row is split into its documents first.
        sharing: sort rows by their tokens, and encode a prefix that several share once, such as the system message or
            the same prompt. Prefixes end before the token that predicts a row's first target.
    """
    # Arrange the documents as a tree. Each piece is a range of one document's tokens, and `piece.row` its document.
    indexed_documents = [(i, document) for i, row in enumerate(rows) for document in unpack([row])]
    if sharing:
        indexed_documents.sort(key=lambda entry: entry[1].tokens)
    row_indices, documents = zip(*indexed_documents, strict=True)
    shareable = [_num_shareable(row) if sharing else 0 for row in documents]
    pieces = prefix_tree([row.tokens for row in documents], shareable)
    assert all(row.values.keys() == rows[0].values.keys() for row in rows), "all rows need the same values per token"
    weights = [row.weight for row in rows if row.weight is not None]
    assert len(weights) in (0, len(rows)), "either all rows have a weight or none"

    def joined(sequences: Sequence[Sequence[Any]]) -> list[Any]:
        return [item for piece in pieces for item in sequences[piece.row][piece.start : piece.end]]

    # Concatenate the pieces. Every token keeps the position that it has in its document.
    packed = TokenRow(
        joined([row.tokens for row in documents]),
        joined([row.loss_mask for row in documents]),
        [position for piece in pieces for position in range(piece.start, piece.end)],
        values={name: joined([row.values[name] for row in documents]) for name in rows[0].values},
        weight=sum(weights) if weights else None,
    )

    # Record the input row of each piece, and where each input row ends.
    tree = tuple(piece.segment for piece in pieces)
    owners = [row_indices[piece.row] for piece in pieces]
    lengths = [segment.length for segment in tree]
    ends = dict(zip(owners, accumulate(lengths), strict=True))  # the last piece of each row wins
    return replace(
        collate([packed], pad_token_id=0),
        tree=tree,
        owners=torch.tensor(owners).repeat_interleave(torch.tensor(lengths))[None],
        ends=torch.tensor([(0, ends[i] - 1) for i in range(len(rows))]).T,
    )


def _num_shareable(row: TokenRow) -> int:
    """Count the leading tokens that other rows may share: 2 for three prompt tokens followed by targets.

    The token that predicts the first target is not shared. In a row without targets, only the last token is not.
    """
    mask = row.loss_mask
    first_target = mask.index(True, 1) if True in mask[1:] else len(mask)  # the first token is never predicted
    return first_target - 1


def row_length(row: TokenRow) -> int:
    """Count the tokens of a row."""
    return len(row.tokens)


def _shareable_prefixes(row: TokenRow) -> list[list[int]]:
    return [document.tokens[: _num_shareable(document)] for document in unpack([row])]


PACKED = Batching(row_length, collate_packed, order=lambda row: row.tokens, beginnings=_shareable_prefixes)
"""Rows packed as a tree, for models that pass ``raft.models.packed_attention.supports_packed_attention``."""


def padded(pad_token_id: int) -> Batching:
    """Batch rows by :func:`collate`."""
    return Batching(row_length, partial(collate, pad_token_id=pad_token_id), count_tokens=_padded_size)


def batching_for_pairs(batching: Batching) -> Batching:
    """Batch N pairs as 2N rows, the chosen ones first; each pair has a weight of 1.

    A reward model's pair may have a third row, ``pair.spoiled``: a corrupted copy of the chosen response. These rows
    come last, and ``Batch.pair_values["spoiled"]`` has the index of each one's pair.
    """

    def collate_pairs(pairs: Sequence[PreferencePair]) -> Batch:
        spoiled = {i: pair.spoiled for i, pair in enumerate(pairs) if pair.spoiled is not None}
        rows = [*(pair.chosen for pair in pairs), *(pair.rejected for pair in pairs), *spoiled.values()]
        values = {name: torch.tensor([pair.values[name] for pair in pairs]) for name in pairs[0].values}
        if spoiled:
            values["spoiled"] = torch.tensor([*spoiled])
        return replace(batching.collate(rows), weight=len(pairs), pair_values=values)

    def length(pair: PreferencePair) -> int:
        rows = [row.tokens for row in pair.all_rows]
        if batching.order is None:  # padded
            return max(map(len, rows))
        return sum(map(len, rows)) - sum(common_prefix_length([rows[0], other]) for other in rows[1:])

    def count_tokens(pairs: Sequence[PreferencePair]) -> int:
        return batching.size([row for pair in pairs for row in pair.all_rows])

    for_pairs = Batching(length, collate_pairs, count_tokens=count_tokens)
    if batching.order:
        for_pairs = replace(for_pairs, order=lambda pair: pair.chosen.tokens)
    if is_long := batching.is_long:
        for_pairs = replace(for_pairs, is_long=lambda pair: any(map(is_long, pair.all_rows)))
    if prefixes_of := batching.beginnings:
        for_pairs = replace(for_pairs, beginnings=lambda pair: [*chain.from_iterable(map(prefixes_of, pair.all_rows))])
    return for_pairs


def pad_right(sequences: Sequence[Sequence[int]], pad_token_id: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return token IDs and attention mask, both (B, L), padded on the right."""
    length = max(map(len, sequences))
    input_ids = torch.full((len(sequences), length), pad_token_id)
    mask = torch.zeros_like(input_ids)
    for i, sequence in enumerate(sequences):
        input_ids[i, : len(sequence)] = torch.tensor(sequence)
        mask[i, : len(sequence)] = 1
    return input_ids, mask


def pad_left(sequences: Sequence[Sequence[int]], pad_token_id: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return token IDs and attention mask, both (B, L), padded on the left."""
    reversed_ids, reversed_mask = pad_right([sequence[::-1] for sequence in sequences], pad_token_id)
    return reversed_ids.flip(1), reversed_mask.flip(1)


def plan_epoch(
    num_rows: int, *, rows_per_step: int, seed: int, epoch: int, num_steps: int | None = None
) -> list[list[int]]:
    """Return the row indices of every optimizer step of an epoch, shuffled by (seed, epoch).

    Args:
        rows_per_step: the last step may have fewer.
        num_steps: instead, split the rows evenly over this number of steps, or over one per row if there are fewer.
    """
    order = np.random.default_rng([seed, epoch]).permutation(num_rows).tolist()
    if num_steps is None:
        starts = list(range(0, num_rows, rows_per_step))
    else:
        steps = min(num_steps, num_rows)
        starts = [i * num_rows // steps for i in range(steps)]
    return [order[start:end] for start, end in pairwise([*starts, num_rows])]


def shard_rows(
    rows: Sequence[Any],
    step: Sequence[int],
    batching: Batching,
    *,
    micro_batch_size: int,
    rank: int,
    world_size: int,
    pass_cost: int | None = None,
    max_tokens: int | None = None,
) -> list[list[int]]:
    """Return the row indices of one rank's micro-batches in one optimizer step.

    All ranks get the same number of micro-batches; some may be empty, and the caller gives these weight 0.

    Args:
        rows, step: all rows, and the indices of the rows in the step.
        pass_cost: the fixed cost of a forward pass in positions, for sizing padded batches: see :func:`shard_step`.
        max_tokens: limit for a micro-batch with several rows, counting a shared prefix once; None or 0: no limit.
    """
    options = {"micro_batch_size": micro_batch_size, "rank": rank, "world_size": world_size}
    micro_batches: list[list[int]] = []
    for indices in batching.split_long_from_short(rows, step):
        if max_tokens:
            batches = _fill_to_limits(rows, indices, batching, micro_batch_size, max_tokens)
            micro_batches += _distribute_to_ranks(rows, batches, batching, world_size)[rank]
        elif batching.order is None:  # padded
            micro_batches += shard_step(indices, lambda i: batching.length(rows[i]), **options, pass_cost=pass_cost)
        else:
            micro_batches += _shard_packed(rows, indices, batching, micro_batch_size, world_size)[rank]
    return micro_batches


def _shard_packed(
    rows: Sequence[Any], indices: Sequence[int], batching: Batching, micro_batch_size: int, world_size: int
) -> list[list[list[int]]]:
    """Return the packed micro-batches of every rank.

    Batches of neighbours share more tokens, but every rank waits for the largest batch. So this compares them with
    batches of equal size, and takes the faster plan.
    """
    order = batching.arranged(rows, indices)
    neighbours = [
        shard_neighbours(order, micro_batch_size=micro_batch_size, rank=rank, world_size=world_size)
        for rank in range(world_size)
    ]
    if world_size == 1:
        return neighbours

    tokens_of = batching.order  # the sort key of packed rows is their token IDs
    assert tokens_of is not None
    lengths = {i: batching.length(rows[i]) for i in indices}
    batches = _balanced_batches(lengths, len(neighbours[0]) * world_size, micro_batch_size)
    balanced = [batches[rank::world_size] for rank in range(world_size)]

    def num_positions(batch: Sequence[int]) -> int:
        """Count the tokens of a packed batch, with each shared prefix once."""
        adjacent_rows = pairwise(sorted(tokens_of(rows[i]) for i in batch))
        return sum(lengths[i] for i in batch) - sum(map(common_prefix_length, adjacent_rows))

    def duration(plan: list[list[list[int]]]) -> int:
        """Estimate the time of a plan (rank -> its batches): the largest batch of each round decides."""
        return sum(max(map(num_positions, simultaneous)) for simultaneous in zip(*plan, strict=True))

    return min(neighbours, balanced, key=duration)


def _distribute_to_ranks(
    rows: Sequence[Any], batches: list[list[int]], batching: Batching, world_size: int
) -> list[list[list[int]]]:
    """Give all ranks the same number of micro-batches, so that the batches that run together have similar sizes."""

    @cache
    def size(*batch: int) -> int:
        return num_tokens([rows[i] for i in batch], batching)

    # Halve the largest batch until the ranks can get equally many. If that is impossible, fill up with empty batches.
    while len(batches) % world_size and (divisible := [batch for batch in batches if len(batch) > 1]):
        largest = max(divisible, key=lambda batch: size(*batch))
        batches.remove(largest)
        batches += [largest[: len(largest) // 2], largest[len(largest) // 2 :]]
    batches.sort(key=lambda batch: size(*batch), reverse=True)
    batches += [[] for _ in range(-len(batches) % world_size)]
    return [batches[rank::world_size] for rank in range(world_size)]


def _balanced_batches(lengths: Mapping[int, int], num_batches: int, max_rows: int) -> list[list[int]]:
    """Fill micro-batches with nearly equal numbers of tokens: the longest remaining row goes to the emptiest."""
    batches, sizes = [list[int]() for _ in range(num_batches)], [0] * num_batches
    for row in sorted(lengths, key=lambda i: (-lengths[i], i)):
        emptiest = min((i for i in range(num_batches) if len(batches[i]) < max_rows), key=sizes.__getitem__)
        batches[emptiest].append(row)
        sizes[emptiest] += lengths[row]
    return batches


def shard_neighbours(order: Sequence[int], *, micro_batch_size: int, rank: int, world_size: int) -> list[list[int]]:
    """Return one rank's micro-batches of adjacent rows in ``order``: as few as possible, of nearly equal size."""
    num_batches = math.ceil(len(order) / (micro_batch_size * world_size)) * world_size
    bounds = [len(order) * i // num_batches for i in range(num_batches + 1)]
    return [[*order[start:end]] for start, end in pairwise(bounds)][rank::world_size]


def shard_step(
    step: Sequence[int],
    length: Callable[[int], int],
    *,
    micro_batch_size: int,
    rank: int,
    world_size: int,
    pass_cost: int | None = None,
) -> list[list[int]]:
    """Return one rank's padded micro-batches for the row indices in ``step``.

    Rows are distributed by length, so that micro-batches need little padding and ranks have similar work.

    Args:
        micro_batch_size: maximum rows per micro-batch.
        pass_cost: fixed cost of a forward pass in positions; micro-batches are sized to minimise the total cost. None
            makes as few micro-batches as possible.
    """
    longest_first = sorted(step, key=lambda i: (-length(i), i))
    # Deal the rows to the ranks in rounds of one row each. Consecutive rounds then form a micro-batch on every rank.
    rounds = [*batched(longest_first, world_size, strict=False)]
    if pass_cost is None:
        sizes = [micro_batch_size] * math.ceil(len(rounds) / micro_batch_size)
    else:
        sizes = min_padding_groups([length(round_rows[0]) for round_rows in rounds], micro_batch_size, pass_cost)
    groups = [rounds[start:end] for start, end in pairwise(accumulate(sizes, initial=0))]
    return [[round_rows[rank] for round_rows in group if rank < len(round_rows)] for group in groups]


def min_padding_groups(lengths: Sequence[int], max_rows: int, pass_cost: int) -> list[int]:
    """Split rows (longest first) into groups of at most ``max_rows``, each padded to its longest, with the lowest cost.

    ``pass_cost`` is the cost of a group in addition to its positions. Returns the sizes of the groups. For example,
    the lengths [500, 20, 10] with a cost of 64 give [1, 2]: a second pass is cheaper than padding two rows to 500.
    """
    # Dynamic programming: costs[n] is the lowest cost of the first n rows, and their last group starts at starts[n].
    costs, starts = [0.0], [0]
    for end in range(1, len(lengths) + 1):
        candidate_starts = range(end - 1, max(0, end - max_rows) - 1, -1)
        best_start = min(candidate_starts, key=lambda start: costs[start] + (end - start) * lengths[start])
        costs.append(costs[best_start] + (end - best_start) * lengths[best_start] + pass_cost)
        starts.append(best_start)
    sizes: list[int] = []
    end = len(lengths)
    while end:
        sizes.insert(0, end - starts[end])
        end = starts[end]
    return sizes


class Neighbours:
    """A counter of the tokens in the batches ``rows[start:stop]``, which counts a shared prefix once.

    The rows must be in the order of ``Batching.arranged``. A row may hold several sequences, as a pair does.

    Attributes:
        num_shared_with_previous: for each row, the length of the prefix that it shares with the row before it.
    """

    def __init__(self, rows: Sequence[Any], batching: Batching) -> None:
        self._rows, self._batching = rows, batching
        self.num_shared_with_previous: list[int] = []
        self._num_shared_within: list[list[int]] = []  # between the sequences of each row, such as a pair's prompt
        previous_prefix: list[int] = []
        for row in rows:
            prefixes = sorted(batching.beginnings(row)) if batching.beginnings else [[]]
            self.num_shared_with_previous.append(common_prefix_length([previous_prefix, prefixes[0]]))
            self._num_shared_within.append([*map(common_prefix_length, pairwise(prefixes))])
            previous_prefix = prefixes[-1]

    def num_tokens(self, start: int, stop: int) -> int:
        """Return an upper bound on a batch's tokens. Up to ``MIN_SHARED - 1`` tokens of each prefix may be repeated."""
        saved = sum(max(0, length - (MIN_SHARED - 1)) for length in self._prefix_lengths(start, stop))
        return self._batching.size(self._rows[start:stop]) - saved

    def excess(self, start: int, stop: int, limit: int) -> int:
        """Count the tokens by which a batch exceeds a limit; negative if it is below the limit."""
        shared_by_all = min(self._prefix_lengths(start, stop), default=0)
        if isinstance(limit, SoftLimit) and shared_by_all >= LONG_PREFIX:
            limit += shared_by_all
        return self.num_tokens(start, stop) - limit

    def _prefix_lengths(self, start: int, stop: int) -> list[int]:
        """List the length of the prefix that each two adjacent sequences of a batch share."""
        within_rows = chain.from_iterable(self._num_shared_within[start:stop])
        return [*self.num_shared_with_previous[start + 1 : stop], *within_rows]


def num_tokens(rows: Sequence[Any], batching: Batching) -> int:
    """Return an upper bound on a batch's tokens, including padding."""
    return _as_batch(rows, batching).num_tokens(0, len(rows))


def fills(rows: Sequence[Any], batching: Batching, limit: int) -> bool:
    """Whether the batch of these rows reaches a token limit."""
    return _as_batch(rows, batching).excess(0, len(rows), limit) >= 0


def _as_batch(rows: Sequence[Any], batching: Batching) -> Neighbours:
    """Arrange rows as one batch, to count its tokens."""
    return Neighbours([rows[i] for i in batching.arranged(rows, range(len(rows)))], batching)


def _fill_to_limits(
    rows: Sequence[Any], indices: Sequence[int], batching: Batching, max_rows: int, max_tokens: int
) -> list[list[int]]:
    """Group neighbouring rows into batches within both limits. A row over ``max_tokens`` is a batch by itself."""
    order = batching.arranged(rows, indices)
    neighbours = Neighbours([rows[i] for i in order], batching)
    shared = neighbours.num_shared_with_previous

    def fits(start: int, stop: int) -> bool:
        return stop - start <= max_rows and neighbours.excess(start, stop, max_tokens) <= 0

    starts = [0]
    for row in range(1, len(order)):
        if fits(starts[-1], row + 1):
            continue
        # A new batch must start. Start it earlier, where adjacent rows share least, if that keeps this row together
        # with the previous rows that share a long prefix with it. If a letter stands for a prompt and B2 does not fit
        # after A1 A2 B1, the new batch starts at B1.
        cut = min(range(row, starts[-1], -1), key=shared.__getitem__)
        saves_much = shared[row] - shared[cut] >= LONG_PREFIX
        starts.append(cut if saves_much and fits(cut, row + 1) else row)
    return [order[start:stop] for start, stop in pairwise([*starts, len(order)])]


def measuring_limit() -> SoftLimit:
    """Return the tokens per batch of a forward pass without gradients, which change only speed and rounding.

    The ranks may have different cards. If they divide batches among themselves, they must agree on the lowest limit.
    """
    device = distributed.device()
    multiple = max(1, device_memory(device, 1) >> 33) if device.type == "cuda" else 1
    return SoftLimit(min(multiple * MEASURING_TOKENS, MAX_MEASURING_TOKENS))


def measuring_groups(rows: Sequence[Any], batching: Batching, limit: int) -> list[list[int]]:
    """Group row indices into batches for forward passes without gradients, under a :func:`measuring_limit`."""
    parts = batching.split_long_from_short(rows, range(len(rows)))
    return [batch for part in parts for batch in _fill_to_limits(rows, part, batching, len(rows), limit)]

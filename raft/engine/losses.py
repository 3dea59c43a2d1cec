"""The loss functions that the engine trains with, for tokens and for preference pairs, and their micro-batches.

A loss function here is a forward pass followed by a pure function from ``raft.functional``. It returns a sum over the
micro-batch. A *target* is a token that the loss counts, and ``batch.columns`` are the K positions that predict one.

The logits of a large batch may not fit in memory. The *head* (the output layer) then runs on one *chunk* of positions
at a time, and the backward pass recomputes each chunk.

Shapes: B rows in a batch, K positions that predict a target in any row, V vocabulary size.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate
from typing import Any

import torch
from torch.utils.checkpoint import checkpoint

from raft.core import distributed
from raft.core.config import PreferenceLossConfig
from raft.core.internals.of_deepspeed import full_shape, is_partitioned
from raft.core.internals.of_peft import has_patched_tokens
from raft.core.internals.patching import patched
from raft.core.memory import device_memory, free_memory, halve_on_oom
from raft.data.tokens.batching import Batch, Batching, measuring_limit, shard_rows
from raft.data.tokens.token_rows import NEUTRAL_SETTINGS, PreferencePair, TokenRow
from raft.engine.engine import Engine
from raft.engine.sums import LossFn, LossSums, Sums
from raft.functional.logprobs import token_logprobs
from raft.functional.policy_loss import sft_loss
from raft.functional.preference_loss import LOSSES, REFERENCE_FREE, PairLogprobs, preference_metrics, sft_term
from raft.functional.sampling import as_sampled
from raft.models.forward import PLAIN_SAMPLING, head_inputs, read_outputs, target_logits
from raft.runs.journal import flatten_units, map_units

_Head = Callable[[torch.Tensor], torch.Tensor]
MAX_LOGITS = 1 << 26
"""The most logits to compute together. They take 256 MiB in fp32, and the backward pass needs several times as much."""


PASS_COST = 64  # fixed cost of a forward and backward pass on a CPU, in positions
_ROW_INDEX = "number"  # the key of the row indices in a batch
_NONFINITE_LOSS = 1e6  # the loss that evaluate_by_row reports for a row whose loss is NaN or infinite
PAIRS_PER_BATCH = 8
"""Pairs per forward pass of the reference policy. It is fixed, so that a resumed run can reuse its journal."""


@dataclass(frozen=True)
class ItemisedSums(LossSums):
    """Loss sums with a breakdown: ``terms()`` returns named values per pair (N,) or per target token (B, K)."""

    terms: Callable[[], dict[str, torch.Tensor]] = field(kw_only=True, compare=False)


def next_token_loss(model: Any, batch: Batch) -> LossSums:
    """Compute the loss of supervised fine-tuning: see ``raft.functional.policy_loss.sft_loss``.

    If rows carry sampling settings (temperature, top-p, top-k), these are applied to the logits before the loss: see
    ``raft.data.tokens.token_rows``.

    With a large batch and a large vocabulary, the logits would take more memory than everything else together. They are
    then computed for one chunk of positions at a time, if the model allows it.
    """
    settings = {name: batch.at_targets(name) for name in NEUTRAL_SETTINGS if name in batch.values}
    positions_per_chunk = _positions_per_chunk(model)
    if len(batch.input_ids) * len(batch.columns) > positions_per_chunk:
        in_chunks = partial(
            _loss_in_chunks, targets=batch.targets, settings=settings, positions_per_chunk=positions_per_chunk
        )
        loss = _compute_from_hidden_states(model, batch, in_chunks)
        if loss is not None:
            return LossSums(loss.sum())

    logits, targets = target_logits(model, batch)
    return LossSums(sft_loss(as_sampled(logits, targets, **settings, limits=None), targets))


def read_in_chunks(model: Any, batch: Batch, reader: Callable[[torch.Tensor, Batch], torch.Tensor]) -> torch.Tensor:
    """Run the model, and return ``reader``'s values for its logits. A large batch is read in chunks of positions.

    Args:
        reader: maps the logits at K positions, (B, K, V), to N values per position, (B, K, N).
    """
    num_columns = max(1, _positions_per_chunk(model) // len(batch.input_ids))
    if len(batch.columns) <= num_columns:
        return read_outputs(model, batch, reader)

    in_chunks = partial(_read_by_chunk, reader=reader, batch=batch, num_columns=num_columns)
    values = _compute_from_hidden_states(model, batch, in_chunks)
    if values is not None:
        return values

    # The head cannot run separately, so the model computes all logits. Chunks still limit the reader's fp32 copies.
    logits, _ = target_logits(model, batch)
    return in_chunks(torch.nn.Identity(), logits)


def _read_by_chunk(
    head: _Head,
    head_input: torch.Tensor,
    *,
    reader: Callable[[torch.Tensor, Batch], torch.Tensor],
    batch: Batch,
    num_columns: int,
) -> torch.Tensor:
    """Apply ``head`` and then ``reader`` to ``num_columns`` positions at a time, and concatenate the results."""

    def read_chunk(chunk: torch.Tensor, columns: torch.Tensor) -> torch.Tensor:
        return reader(head(chunk), replace(batch, columns=columns))

    chunks = zip(head_input.split(num_columns, 1), batch.columns.split(num_columns), strict=True)
    return torch.cat([checkpoint(read_chunk, chunk, columns, use_reentrant=False) for chunk, columns in chunks], 1)


def _positions_per_chunk(model: Any) -> int:
    vocabulary_size = full_shape(model.get_output_embeddings().weight)[0]
    return max(1, MAX_LOGITS // vocabulary_size)


def _compute_from_hidden_states(
    model: Any, batch: Batch, compute: Callable[[_Head, torch.Tensor], torch.Tensor]
) -> torch.Tensor | None:
    """Run the model up to its head, and return ``compute(head, hidden_states)``.

    Returns None if the head cannot run separately. The caller must then let the model compute all logits.
    """
    head = model.get_output_embeddings()
    # models.forward sets this attribute. It is false if the model changes the head's output, as Gemma 2 does.
    head_gives_logits = getattr(head, "raft_gives_logits", False)
    is_simple_head = type(head) is torch.nn.Linear or has_patched_tokens(head)  # it calls no submodule, unlike LoRA
    if is_partitioned(head.weight) and is_simple_head and head_gives_logits:
        # ZeRO-3 gathers the head's weights at each call, which hangs if the ranks have different numbers of chunks.
        # The chunks therefore run inside one call of the head, which returns their result in place of the logits.
        with patched(head, {"forward": partial(compute, head.forward)}):
            return target_logits(model, batch)[0]
    hidden_states = head_inputs(model, batch)
    return None if hidden_states is None else compute(head, hidden_states)


def _loss_in_chunks(
    head: _Head,
    hidden_states: torch.Tensor,
    *,
    targets: torch.Tensor,
    settings: Mapping[str, torch.Tensor],
    positions_per_chunk: int,
) -> torch.Tensor:
    """Sum the loss over chunks of positions. The backward pass recomputes each chunk's logits instead of storing them.

    Args:
        hidden_states: the inputs of the head, (batch, positions, hidden size).
        targets: (batch, positions).
        settings: the sampling settings of the targets by name, each (batch, positions).

    Returns:
        The loss in the shape (1, 1, 1), so that it can pass through the model as if it were logits.
    """

    def loss_of(limits: list[Any], hidden: torch.Tensor, labels: torch.Tensor, *values: torch.Tensor) -> torch.Tensor:
        logits = as_sampled(head(hidden), labels, **dict(zip(settings, values, strict=True)), limits=limits)
        return sft_loss(logits, labels)

    splits = [part.flatten(0, 1).split(positions_per_chunk) for part in (hidden_states, targets, *settings.values())]
    losses = []
    for hidden, labels, *setting_values in zip(*splits, strict=True):
        limits: list[Any] = []  # as_sampled stores its top-p and top-k limits here, for the recomputation to reuse
        losses.append(checkpoint(partial(loss_of, limits), hidden, labels, *setting_values, use_reentrant=False))
    return torch.stack(losses).sum().view(1, 1, 1)


def itemised_token_loss(model: Any, batch: Batch) -> ItemisedSums:
    """Compute the SFT loss with a breakdown per token, ignoring any sampling settings of the rows."""

    def reader(logits: torch.Tensor, part: Batch) -> torch.Tensor:
        return token_logprobs(logits, part.targets.clamp(min=0))[..., None]

    is_target = batch.targets >= 0
    losses = -read_in_chunks(model, batch, reader)[..., 0].where(is_target, 0.0)
    return ItemisedSums(losses.sum(), terms=lambda: {"loss": losses, "weight": is_target})


def pair_logprobs(model: Any, batch: Batch) -> PairLogprobs:
    """Compute the log-probabilities of both responses of each pair. Add the reference policy's from the batch."""

    def reader(logits: torch.Tensor, part: Batch) -> torch.Tensor:
        return PLAIN_SAMPLING.logprobs(logits, part)[..., None]

    logprobs = read_in_chunks(model, batch, reader)[..., 0]
    # The first half of the rows has the chosen responses, so each chunk(2) gives (chosen, rejected).
    sums = batch.sum_by_row(logprobs).chunk(2)
    lengths = batch.sum_by_row(torch.ones_like(logprobs)).chunk(2)
    reference = batch.pair_values.get("reference")
    reference_sums = () if reference is None else reference.unbind(1)  # (N, 2) -> (chosen, rejected)
    return PairLogprobs(*sums, *lengths, *reference_sums)


def preference_loss(config: PreferenceLossConfig) -> LossFn:
    """Build the loss function for preference pairs. Its metrics include log-probabilities and implicit rewards."""

    def sums_of(pairs: PairLogprobs) -> LossSums:
        loss = LOSSES[config.loss_type](pairs, **config.options) + config.sft_coef * sft_term(pairs)
        return LossSums(loss, preference_metrics(pairs, beta=config.options["beta"]))

    def terms_of(pairs: PairLogprobs) -> dict[str, torch.Tensor]:
        """Compute the loss and the margin of each pair separately."""
        fields = (values for values in vars(pairs).values() if values is not None)  # each has one value per pair
        per_pair = [sums_of(PairLogprobs(*pair)) for pair in zip(*fields, strict=True)]
        losses = torch.stack([result.loss for result in per_pair])
        margins = torch.stack([result.sums["margin"] for result in per_pair])
        return {"loss": losses, "weight": torch.ones_like(losses), "margin": margins}

    def loss_fn(model: Any, batch: Batch) -> LossSums:
        pairs = pair_logprobs(model, batch)
        total = sums_of(pairs)
        return ItemisedSums(total.loss, total.sums, terms=lambda: terms_of(pairs))

    return loss_fn


def uses_reference(config: PreferenceLossConfig) -> bool:
    """Whether the loss needs log-probabilities of a reference policy."""
    return config.loss_type not in REFERENCE_FREE and not config.reference_free


def add_reference(
    pairs: Sequence[PreferencePair],
    config: PreferenceLossConfig,
    reference: AbstractContextManager[Any],
    batching: Batching,
    *,
    name: str,
) -> list[PreferencePair]:
    """Add the log-probabilities of the reference policy that the loss needs, if any; on all ranks together.

    Args:
        reference: a context manager that yields the reference policy. It is entered only if the loss needs it.
        batching: the same as in training.
        name: the task's name in the journal, unique in the run.
    """
    if uses_reference(config):
        with reference as model:
            return with_reference_logprobs(pairs, model, batching, name=name)
    if config.loss_type in REFERENCE_FREE:
        return [*pairs]
    # With --reference_free, a loss that has a reference term gets zeros for it.
    return [replace(pair, reference_logprobs=(0.0, 0.0)) for pair in pairs]


@torch.no_grad()
def with_reference_logprobs(
    pairs: Sequence[PreferencePair], reference: Any, batching: Batching, *, name: str
) -> list[PreferencePair]:
    """Add the reference policy's log-probabilities to pairs, on all ranks together.

    The run's *journal* caches them on disk, so that a resumed run need not compute them again.

    Args:
        reference: a causal language model in eval mode with full weights.
        batching: the same as in training, so that rounding is identical and a policy equal to its reference has an
            implicit reward of exactly 0.
        name: the task's name in the journal, unique in the run.
    """
    batches = batching.groups(pairs, PAIRS_PER_BATCH)
    device = next(reference.parameters()).device

    def logprobs_of_part(batch: Sequence[int], part: range) -> list[list[float]]:
        collated = batching.collate([pairs[i] for i in batch[part.start : part.stop]]).to(device)
        logprobs = pair_logprobs(reference, collated)
        values: list[list[float]] = torch.stack([logprobs.chosen, logprobs.rejected], 1).tolist()
        return values

    def logprobs_of_batch(number: int) -> list[list[float]]:
        return halve_on_oom(partial(logprobs_of_part, batches[number]), len(batches[number]), what="pairs")

    def journal_key(number: int) -> list[Any]:
        return [[pairs[i].chosen.tokens, pairs[i].rejected.tokens] for i in batches[number]]

    # map_units distributes the batches over the ranks, and caches each result in the journal under its key.
    logprobs_by_batch = map_units(name, len(batches), logprobs_of_batch, key=journal_key)
    logprobs = flatten_units(batches, logprobs_by_batch)  # in the order of ``pairs``
    return [
        replace(pair, reference_logprobs=(chosen, rejected))
        for pair, (chosen, rejected) in zip(pairs, logprobs, strict=True)
    ]


def micro_batches(
    rows: Sequence[Any],
    step: Sequence[int],
    batching: Batching,
    *,
    micro_batch_size: int,
    max_tokens: int | None = None,
) -> list[Any]:
    """Collate this rank's micro-batches of one step; a rank without rows gets one of weight 0, to stay in sync.

    On a CPU, where padding costs as much as text, short rows are not padded to the length of long ones.

    Args:
        step: the indices of the step's rows, on all ranks.
    """
    shards = shard_rows(
        rows,
        step,
        batching,
        micro_batch_size=micro_batch_size,
        rank=distributed.rank(),
        world_size=distributed.world_size(),
        pass_cost=PASS_COST if distributed.device().type == "cpu" else None,
        max_tokens=max_tokens,
    )

    def collate(shard: Sequence[int]) -> Any:
        if not shard:
            # Any row can fill the batch, because weight 0 removes its gradient.
            return replace(batching.collate([rows[step[0]]]), weight=0)
        return batching.collate([rows[i] for i in shard])

    return [collate(shard) for shard in shards]


def evaluation_batches(
    rows: Sequence[Any], batching: Batching, *, micro_batch_size: int, max_tokens: int | None = None
) -> list[Any]:
    """Collate this rank's micro-batches of a data set, grouping similar rows.

    The limits are those of training. If every GPU has a quarter of its memory free, and training has no limit of
    tokens, the batches are sized to fill a GPU instead. All ranks must call this together.
    """
    if (device := distributed.device()).type == "cuda" and not max_tokens:
        has_room = 4 * free_memory(device, 1) >= device_memory(device, 1)
        if limit := min(distributed.all_gather(measuring_limit() if has_room else 0)):
            micro_batch_size, max_tokens = len(rows), limit
    return micro_batches(rows, range(len(rows)), batching, micro_batch_size=micro_batch_size, max_tokens=max_tokens)


def evaluate_by_row(
    engine: Engine, rows: Sequence[Any], batching: Batching, loss_fn: LossFn
) -> tuple[Sums, dict[str, list[float]]]:
    """Return the metrics of ``Engine.evaluate``, and each term of the loss summed per row; on all ranks together.

    Each document in a packed row counts as a separate row. ``loss_fn`` must return :class:`ItemisedSums`.
    """
    # Number the documents of all rows. Batches carry these numbers, so that each term is added to its own document.
    *starts, num_documents = accumulate(map(_num_documents, rows), initial=0)
    first_indices = dict(zip(map(id, rows), starts, strict=True))
    totals_by_term: dict[str, torch.Tensor] = {}  # each (num_documents,)

    def collate(batch_rows: Sequence[Any]) -> Any:
        """Collate rows, and record their indices in the batch."""
        indices = [first_indices[id(row)] for row in batch_rows]
        if isinstance(batch_rows[0], TokenRow):
            return batching.collate([*map(_with_row_indices, batch_rows, indices, strict=True)])
        batch = batching.collate(batch_rows)
        return replace(batch, pair_values=batch.pair_values | {_ROW_INDEX: torch.tensor(indices)})

    def recording_loss_fn(model: Any, batch: Batch) -> LossSums:
        sums = loss_fn(model, batch)
        assert isinstance(sums, ItemisedSums)
        indices = batch.pair_values[_ROW_INDEX] if batch.pair_values else batch.at_targets(_ROW_INDEX)
        for name, terms in sums.terms().items():
            totals = totals_by_term.setdefault(name, torch.zeros(num_documents, dtype=torch.float64))
            if batch.weight:  # a batch of weight 0 only keeps the ranks in sync
                totals.index_add_(0, indices.flatten().long().cpu(), terms.flatten().cpu().double())
        return sums

    batches = evaluation_batches(rows, replace(batching, collate=collate), **engine.batch_limits)
    metrics = engine.evaluate(batches, recording_loss_fn)
    return metrics, {name: _sum_over_ranks(name, totals) for name, totals in totals_by_term.items()}


def _num_documents(row: Any) -> int:
    """Count the documents in a row: in a packed row, each one restarts the positions at 0."""
    return row.positions.count(0) if isinstance(row, TokenRow) and row.positions else 1


def _with_row_indices(row: TokenRow, first: int) -> TokenRow:
    """Label each token with the index of its document: positions [0, 1, 0] with ``first`` 5 give [5, 5, 6]."""
    starts = (1 if position == 0 else 0 for position in row.positions or range(len(row.tokens)))
    indices = [first + count - 1 for count in accumulate(starts)]
    return replace(row, values={**row.values, _ROW_INDEX: indices})


def _sum_over_ranks(name: str, totals: torch.Tensor) -> list[float]:
    """Sum a term's values per row over the ranks, and replace those that are not finite."""
    totals = distributed.reduce_sum(totals.to(distributed.device()))
    return totals.where(totals.isfinite(), _NONFINITE_LOSS if name == "loss" else 0.0).tolist()

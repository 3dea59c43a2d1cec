"""Run a model over token rows, and read its outputs: logits, log-probabilities, scores, entropy and KL.

A *target* is a token that the loss counts, usually a response token. The head runs only at the batch's *columns*: the
positions from which any row predicts a target. A *reader* is a function that turns the head's outputs and the batch
into the result that the caller wants, such as log-probabilities.

Shapes: B rows in a batch, K columns, V vocabulary size, H hidden size.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypedDict

import torch

from raft.core.internals.of_deepspeed import is_partitioned
from raft.core.internals.of_torch import packed_weights
from raft.core.internals.of_transformers import accepted_arguments, attention_name, unwrapped
from raft.core.internals.patching import patched
from raft.core.memory import halve_on_oom, is_out_of_memory
from raft.data.tokens.batching import Batch, Batching, collate, measuring_groups, measuring_limit
from raft.data.tokens.token_rows import TokenRow, pack
from raft.functional.logprobs import entropy, kl_divergence, logprobs_without, token_logprobs, top_k_kl
from raft.models.config_json import rope_switch
from raft.models.kv_cache import is_recurrent
from raft.models.packed_attention import attention_along, ordinary_tokens
from raft.models.sharding import full_weights, moved_to, streamed_to
from raft.runs.journal import flatten_units, map_units

RESPONSE_POSITION = "response_position"  # the name of a per-token value: a token's index within its response
TARGETS_AT_ONCE = 64  # positions per slice, because a whole batch of distributions in fp32 would be large
# By device. A GPU would finish small slices faster than the host launches them. A plan sets "meta" to one of the two.
LOGITS_PER_SLICE = {"cpu": 2**23, "cuda": 2**26, "meta": 2**23}
_NUM_RECORDED = 8  # the likeliest tokens that Predictions keeps for each position
_MAX_LOG_PERPLEXITY = 50.0  # avoids an overflow


def read_outputs[T](model: Any, batch: Batch, reader: Callable[[torch.Tensor, Batch], T]) -> T:
    """Run the model, and pass the head's outputs (B, K, V) to ``reader``. V is 1 for critics and reward models."""
    with attention_along(model, batch.tree):  # in a packed batch, each token sees only its own row and prefix
        # Two kinds of model need another path: recurrent ones, and those that lack the argument logits_to_keep.
        if is_recurrent(model) or not accepted_arguments(model, logits_to_keep=1):
            return reader(_without_left_padding(model, batch), batch)
        output = model(
            input_ids=batch.input_ids,
            attention_mask=batch.attention_mask,
            position_ids=batch.position_ids,
            # With a cache, transformers ignores restarting positions: packed documents would attend to each other.
            use_cache=False,
            logits_to_keep=batch.columns,
        )
    return reader(output.logits, batch)


def target_logits(model: Any, batch: Batch) -> tuple[torch.Tensor, torch.Tensor]:
    """Read the logits (B, K, V), with the labels (B, K) that they predict."""
    return read_outputs(model, batch, lambda logits, _: (logits, batch.targets))


def row_scores(model: Any, batch: Batch) -> torch.Tensor:
    """Read a reward model's score (R,) at the last token of each of R rows, which may be packed."""
    rows, columns = batch.ends  # for each row: its sequence in the batch, and its last position there

    def score_at_own_end(scores: torch.Tensor, _: Batch) -> torch.Tensor:
        # Entry (i, j) is the score of the sequence that contains row i, at the column where row j ends.
        return scores[rows, :, 0].diagonal()

    return read_outputs(model, replace(batch, columns=columns), score_at_own_end)


def _without_left_padding(model: Any, batch: Batch) -> torch.Tensor:
    """Compute the logits of :func:`target_logits` with right padding, which cannot affect a recurrent state."""
    ids, mask, positions = batch.input_ids, batch.attention_mask, batch.position_ids
    columns = batch.columns.expand(len(ids), -1)
    if mask is not None and mask.dim() == 2:
        # Rotate each row to the left: [pad, pad, a, b] becomes [a, b, pad, pad].
        shift = mask.argmax(1, keepdim=True)  # the length of each row's left padding
        rolled = (torch.arange(ids.shape[1], device=ids.device) + shift) % ids.shape[1]
        ids, mask, positions = (tensor.gather(1, rolled) for tensor in (ids, mask, positions))
        columns = (columns - shift).clamp(min=0)
    rows = torch.arange(len(ids), device=ids.device)[:, None]
    head = unwrapped(model).get_output_embeddings()
    # The hook does the job of logits_to_keep, which cannot name other columns for each row.
    with head.register_forward_pre_hook(lambda _, inputs: (inputs[0][rows, columns],), prepend=True):
        options = accepted_arguments(model, position_ids=positions)
        logits: torch.Tensor = model(input_ids=ids, attention_mask=mask, use_cache=False, **options).logits
    has_all_positions = logits.shape[1] > len(batch.columns)  # the model has bypassed its head, and so the hook
    return logits[rows, columns] if has_all_positions else logits


def head_inputs(model: Any, batch: Batch) -> torch.Tensor | None:
    """Compute the hidden states (B, K, H) from which the head computes :func:`target_logits`, without the logits.

    Returns:
        None if the model changes the logits after its head, as Gemma 2 does, or if ZeRO-3 has partitioned the head.
    """
    head, inputs = model.get_output_embeddings(), []
    # raft_gives_logits caches whether the head's output is the model's logits. It is unset before the first test.
    if is_partitioned(head.weight) or not getattr(head, "raft_gives_logits", True):
        return None

    def record_input(_: Any, arguments: tuple[torch.Tensor]) -> tuple[torch.Tensor]:
        inputs.append(arguments[0])
        return (arguments[0][:, :1],)  # the head computes only the first column

    with head.register_forward_pre_hook(record_input):
        first_logits, _ = target_logits(model, batch)
    if not hasattr(head, "raft_gives_logits"):  # test once whether the model changes the head's output
        with torch.no_grad():
            head.raft_gives_logits = first_logits.is_meta or torch.equal(head(inputs[0][:, :1]), first_logits)
    return inputs[0] if head.raft_gives_logits else None


def probe_head(model: Any) -> None:
    """Record in ``head.raft_gives_logits`` whether the model returns the head's output unchanged."""
    head, outputs = model.get_output_embeddings(), []
    with head.register_forward_hook(lambda _, inputs, output: outputs.append(output.clone())):
        logits = model(input_ids=torch.tensor([[4, 5]], device=head.weight.device), use_cache=False).logits
    head.raft_gives_logits = len(outputs) == 1 and torch.equal(outputs[0], logits)


@torch.no_grad()
def supports_packing(model: Any, *, num_rows: int) -> bool:
    """Test whether a language model in eval mode gives packed documents the same logits as separate ones.

    transformers builds the block-diagonal mask from restarting positions, but not for every architecture, and with
    FlashAttention not for several rows. Nothing precedes the first document of a row, so its logits differ only by
    rounding: that sets the tolerance for the others.

    Args:
        num_rows: rows in the test batch, 1 or 2.
    """
    if is_recurrent(model):
        return False
    device = model.get_input_embeddings().weight.device
    # Pack two short documents into each row.
    documents = [[[4, 5, 6, 7, 8], [9, 10, 11, 12]], [[13, 14, 15, 16], [17, 18, 19]]][:num_rows]
    documents = [ordinary_tokens(model, row) for row in documents]
    row_length = sum(map(len, documents[0]))
    batch = collate([packed for row in documents for packed in pack(row, row_length)], pad_token_id=0).to(device)
    batch = replace(batch, columns=torch.arange(batch.input_ids.shape[1] - 1, device=device))

    # Compare each document's logits with those of a separate pass.
    uses_flash = "flash" in attention_name(model.config)  # FlashAttention does not support fp32
    first_errors, later_errors = [0.0], [0.0]  # for the first document of each row, and for the others
    with torch.autocast(device.type, torch.bfloat16, enabled=uses_flash):
        try:
            logits, _ = target_logits(model, batch)
        except (RuntimeError, TypeError, ValueError) as error:  # the model takes no position_ids
            if is_out_of_memory(error):
                raise
            return False
        for i, row in enumerate(documents):
            start = 0
            for ids in row:
                separate = model(input_ids=torch.tensor([ids], device=device), use_cache=False).logits[0, :-1]
                errors = later_errors if start else first_errors
                errors.append(_relative_error(logits[i, start : start + len(ids) - 1], separate))
                start += len(ids)

    rounding = 1e-4 if logits.dtype == torch.float32 else 1e-2
    tolerance = min(rounding + 4 * max(first_errors), 0.2)  # an error above 20% is never rounding
    return all(error <= tolerance for error in first_errors + later_errors)


def _relative_error(logits: torch.Tensor, expected: torch.Tensor) -> float:
    """Compute the relative error of centred logits: an offset that all tokens share changes no probability."""
    logits, expected = (x.float() - x.float().mean(-1, keepdim=True) for x in (logits, expected))
    return float((logits - expected).norm() / expected.norm())


def split_at_rope_switch(batching: Batching, model: Any) -> Batching:
    """Keep long and short rows in separate batches for LongRoPE, where the longest row decides how all are rotated."""
    switch = rope_switch(model.config)
    if switch is None:
        return batching

    def is_long(row: TokenRow) -> bool:
        # Positions restart within a packed row, so its highest position counts, not its length.
        return len(row.tokens) > switch and (row.positions is None or max(row.positions) >= switch)

    return replace(batching, is_long=is_long)


@dataclass(frozen=True)
class SampledFrom:
    """The distribution that response tokens were sampled from, as far as it changes their log-probabilities.

    Attributes:
        temperature: divides the logits.
        ends: IDs of the tokens that end a response.
        min_tokens: minimum response length; the end tokens were masked until then.
    """

    temperature: float
    ends: tuple[int, ...] = ()
    min_tokens: int = 0

    def logprobs(self, logits: torch.Tensor, batch: Batch) -> torch.Tensor:
        """Compute the log-probability (B, K) of each target; 0 at columns without a target.

        Args:
            logits: (B, K, V) at the batch's columns.
            batch: rows need the per-token value ``response_position`` if ``min_tokens`` is above 0.
        """
        labels = batch.targets
        is_target, tokens = labels >= 0, labels.clamp(min=0)
        if not (self.min_tokens and self.ends):
            return token_logprobs(logits, tokens, self.temperature).where(is_target, 0.0)
        excluded = torch.tensor(self.ends, device=logits.device)
        is_too_early = is_target & (batch.at_targets(RESPONSE_POSITION) < self.min_tokens)
        logprobs = logprobs_without(logits, tokens, excluded=excluded, where=is_too_early, temperature=self.temperature)
        return logprobs.where(is_target, 0.0)


PLAIN_SAMPLING = SampledFrom(temperature=1.0)


@torch.no_grad()
def logprobs_per_token(
    model: Any, rows: Sequence[TokenRow], source: SampledFrom, *, batching: Batching, batch_size: int, name: str
) -> list[list[float]]:
    """Compute the log-probability of every token of each row in nats, or 0 for a token that is not a target.

    All ranks call this together. Arguments as for :func:`response_logprobs`.
    """
    target_logprobs = _values_at_targets(source.logprobs, model, rows, batching, batch_size, name)
    return [_align_to_tokens(values, row) for values, row in zip(target_logprobs, rows, strict=True)]


def _align_to_tokens(values: Iterable[float], row: TokenRow) -> list[float]:
    """Put the values of a row's targets at their tokens, and 0 at the others. Nothing predicts the first token."""
    remaining = iter(values)
    return [next(remaining) if i and is_target else 0.0 for i, is_target in enumerate(row.loss_mask)]


@torch.no_grad()
def response_logprobs(
    model: Any, rows: Sequence[TokenRow], *, batching: Batching, batch_size: int, name: str
) -> list[float]:
    """Sum the log-probabilities of each row's targets in nats, on all ranks together.

    Args:
        model: a causal language model in eval mode with full weights.
        rows: prompt and response; the response tokens are the targets.
        batching: as in training.
        batch_size: rows per forward pass.
        name: the name under which the run's journal stores the results for a resume; unique in the run.
    """
    return [
        math.fsum(values)
        for values in _values_at_targets(PLAIN_SAMPLING.logprobs, model, rows, batching, batch_size, name)
    ]


def in_slices(
    reader: Callable[[torch.Tensor, Batch], torch.Tensor], logits: torch.Tensor, batch: Batch
) -> torch.Tensor:
    """Apply ``reader`` to a few columns at a time, since its fp32 copies take several times the logits' memory."""
    size = max(1, LOGITS_PER_SLICE[logits.device.type] // logits[:, 0].numel())
    parts = zip(logits.split(size, 1), batch.columns.split(size), strict=True)
    return torch.cat([reader(part, replace(batch, columns=columns)) for part, columns in parts], 1)


def _values_at_targets(
    reader: Callable[[torch.Tensor, Batch], torch.Tensor],
    model: Any,
    rows: Sequence[TokenRow],
    batching: Batching,
    batch_size: int,
    name: str,
) -> list[list[float]]:
    """Read a value (B, K) per target from the logits of rows in batches, distributed over ranks.

    Returns:
        For every row the values of its targets.
    """

    batches = batching.groups(rows, batch_size)  # each is a list of indices into ``rows``
    device = next(model.parameters()).device

    def compute(part: Sequence[int]) -> list[list[float]]:
        batch = batching.collate([rows[i] for i in part]).to(device)
        return batch.split_by_row(read_outputs(model, batch, partial(in_slices, reader)))

    def work(number: int) -> list[list[float]]:
        batch = batches[number]
        return halve_on_oom(lambda part: compute(batch[part.start : part.stop]), len(batch), what="responses")

    def journal_key(number: int) -> list[Any]:
        return ["targets", *(rows[i].tokens for i in batches[number])]

    with packed_weights(model, sum(len(row.tokens) for row in rows)):  # a faster layout of the weights on a CPU
        # map_units distributes the batches over the ranks, and caches each result in the run's journal.
        results = map_units(name, len(batches), work, key=journal_key)
    return flatten_units(batches, results)  # in the order of ``rows``


def perplexity(model: Any, rows: Sequence[TokenRow], *, batching: Batching, batch_size: int, name: str) -> float:
    """Compute exp of the mean negative log-probability per target, on all ranks together.

    Arguments as for :func:`response_logprobs`; at least one target.
    """
    logprobs = response_logprobs(model, rows, batching=batching, batch_size=batch_size, name=name)
    return math.exp(min(-sum(logprobs) / sum(row.num_targets for row in rows), _MAX_LOG_PERPLEXITY))


def keep_initial_adapter(policy: Any) -> None:
    """Copy the weights of a continued adapter to host memory for :func:`reference_policy`, on all ranks together."""
    policy.raft_initial_adapter = {}
    for name, weight in policy.named_parameters():
        if weight.requires_grad:
            with full_weights([weight]):
                policy.raft_initial_adapter[name] = weight.detach().to("cpu", copy=True)


@contextmanager
def reference_policy(policy: Any, copy: Any | None) -> Iterator[Any]:
    """Yield the reference policy, which is the model that the run started from, on the policy's device.

    Args:
        policy: the trained module. Without a copy, its adapter is disabled, or gets its initial weights back.
        copy: the initial model, or None.
    """
    device = next(policy.parameters()).device
    with ExitStack() as stack:
        if copy is not None:
            stack.enter_context(moved_to(copy, device))
        elif initial_weights := getattr(policy, "raft_initial_adapter", None):
            # The parameters are hidden and not overwritten, because other ranks may be reading their shards.
            for name, weight in initial_weights.items():
                owner, _, leaf = name.rpartition(".")
                stack.enter_context(patched(policy.get_submodule(owner), {leaf: weight.to(device)}))
        else:
            stack.enter_context(policy.disable_adapter())
        yield policy if copy is None else copy


@torch.no_grad()
def policy_statistics(
    policy: Any, reference: Any | None, rows: Sequence[TokenRow], *, batching: Batching, batch_size: int
) -> dict[str, float]:
    """Compute the policy's entropy and its KL to the reference policy at the rows' targets, on this rank only.

    Both use the full distributions at temperature 1, whatever the sampling parameters were. They are exact at every
    position, unlike the k1 and k3 estimators, which are biased for tokens sampled at another temperature.

    Args:
        policy, reference: as for :func:`reference_policy`; eval mode, full weights.
        rows: with at least one target in total.
        batching, batch_size: as for :func:`response_logprobs`.

    Returns:
        In nats: ``entropy`` and ``kl``, means over tokens; ``kl_response``, the sum per row, averaged over rows.
    """
    device = next(policy.parameters()).device

    def measure(group: Sequence[int], part: range) -> list[torch.Tensor]:
        """Sum the entropy, the KL and the number of targets over a part of a group of rows."""
        batch = batching.collate([rows[group[i]] for i in part]).to(device)
        logits, labels = target_logits(policy, batch)
        # A frozen copy moves to the device one layer at a time.
        as_reference = reference_policy(policy, None) if reference is None else streamed_to(reference, device)
        with as_reference as reference_model:
            reference_logits, _ = target_logits(reference_model, batch)
        sums = []
        for p, q in zip(_target_slices(logits, labels), _target_slices(reference_logits, labels), strict=True):
            entropies = entropy(p)
            per_target = torch.stack([entropies, kl_divergence(p, q), torch.ones_like(entropies)])
            sums.append(per_target.double().sum(1).cpu())
        return sums

    totals = torch.zeros(3, dtype=torch.float64)
    oom_sizes: set[int] = set()
    for group in batching.groups(rows, batch_size):
        for sums in halve_on_oom(partial(measure, group), len(group), what="responses", failed=oom_sizes):
            totals += sums
    total_entropy, total_kl, num_tokens = totals.tolist()
    return {
        "entropy": total_entropy / num_tokens,
        "kl": total_kl / num_tokens,
        "kl_response": total_kl / len(rows),
    }


class Predictions(TypedDict):
    """A model's likeliest next tokens on a few rows, as JSON values.

    :func:`kl_since` compares the model with this record later, which needs no copy of the earlier weights.

    Attributes:
        tokens, logprobs: for each response token, the likeliest candidates and their log-probabilities.
    """

    tokens: list[list[int]]
    logprobs: list[list[float]]


def record_predictions(model: Any, rows: Sequence[TokenRow], batching: Batching) -> Predictions:
    """Record the predictions of a model in eval mode."""
    record = Predictions(tokens=[], logprobs=[])
    for logits in _response_logits(model, rows, batching):
        logprobs, tokens = torch.log_softmax(logits.float(), -1).topk(min(_NUM_RECORDED, logits.shape[-1]))
        record["tokens"] += tokens.tolist()
        record["logprobs"] += logprobs.clamp(min=-1e4).tolist()  # JSON has no -inf
    return record


def kl_since(record: Predictions, model: Any, rows: Sequence[TokenRow], batching: Batching) -> float:
    """Sum the KL from a model to its earlier record of the same rows over their response tokens, in nats."""
    total = 0.0
    start = 0
    for logits in _response_logits(model, rows, batching):
        part = slice(start, start + len(logits))
        tokens = torch.tensor(record["tokens"][part], device=logits.device)
        logprobs = torch.tensor(record["logprobs"][part], device=logits.device)
        total += float(top_k_kl(logits, tokens, logprobs).sum())
        start = part.stop
    return total


def rounding_kl(record: Predictions, model: Any, rows: Sequence[TokenRow], batching: Batching) -> float:
    """Measure the KL that rounding alone adds to :func:`kl_since`, for a model that has not changed since its record.

    In bf16, any change of the weights makes later layers round differently. Changing the last bit of the embeddings
    reproduces this rounding noise, with almost no other effect.
    """

    def change_last_bit(module: Any, inputs: Any, embeddings: torch.Tensor) -> torch.Tensor:
        return embeddings * (1 + torch.finfo(embeddings.dtype).eps)

    with model.get_input_embeddings().register_forward_hook(change_last_bit):
        return kl_since(record, model, rows, batching)


def _response_logits(model: Any, rows: Sequence[TokenRow], batching: Batching) -> Iterator[torch.Tensor]:
    """Yield the logits (tokens, vocabulary) that predict the response tokens, in slices and always in one order."""
    device = next(model.parameters()).device
    for group in measuring_groups(rows, batching, measuring_limit()):
        batch = batching.collate([rows[i] for i in group]).to(device)
        yield from _target_slices(*target_logits(model, batch))


def _target_slices(logits: torch.Tensor, labels: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield the rows of ``logits`` (B, K, V) that predict a target, in slices of up to ``TARGETS_AT_ONCE`` rows."""
    target_positions = (labels >= 0).flatten().nonzero()[:, 0]
    for positions in target_positions.split(TARGETS_AT_ONCE):
        yield logits.flatten(0, 1)[positions]

"""Fit a reward model's new score head to the hidden states that training has computed anyway.

A few hundred pairs give Adam too few steps to find a good head, and at a higher learning rate the model learns their
noise. The fit needs no extra forward pass. Only evaluations and exports use the fitted head. Training never sees it, so
neither an evaluation nor an interruption changes the training steps.

The trainer calls :class:`FittedHead` in this order: ``numbering`` and ``recording`` wrap its batching and its loss to
capture the hidden states, ``end_step`` collects them after each step, and ``applied`` fits the head and installs it.
"""

import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain
from typing import Any

import torch
from torch import nn

from raft.core import distributed
from raft.core.optional_work import is_known_to_all
from raft.data.tokens.batching import Batch, Batching
from raft.data.tokens.token_rows import PreferencePair
from raft.engine.engine import Engine
from raft.engine.sums import LossFn, LossSums
from raft.functional.perturbations import LOOP
from raft.functional.preference_loss import NUM_FOLDS, Comparisons, fit_head
from raft.models.auto import has_saved_score_head
from raft.models.scoring import Float32Head
from raft.models.sharding import full_weights
from raft.stages.offline_config import PreferenceConfig, RewardModelingConfig

NUM_PAIRS = 1024  # fit only the latest pairs: this bounds the work, and their hidden states are the least stale
SECONDS_PER_FEATURE = 0.003  # time per hidden dimension of a fit to NUM_PAIRS pairs, on one core
Records = Mapping[str, torch.Tensor]
"""A table with a row for each of P pairs. It is the engine's *snapshot*, a dict of tensors that checkpoints save.

- ``states`` (P, 3, hidden size): the head's inputs for the chosen, the rejected and the spoiled response. A *spoiled*
  response is a copy of the chosen one with a defect: see ``raft.stages.reward_pairs``. A pair without one has NaN.
- ``pair``: the index among the training pairs.
- ``margin``: the data's margin column.
- ``prompt``, ``chosen``, ``damage``: checksums of the prompt, the chosen response and the kind of defect.
"""


class FittedHead:
    """The score head of a reward model in training, and its inputs (hidden *states*) for the latest pairs."""

    def __init__(self, engine: Engine, pairs: Sequence[PreferencePair], config: PreferenceConfig) -> None:
        self.engine, self.pairs, self.config = engine, pairs, config
        self.layer = trained_head(engine.module)
        self._step_states: list[tuple[torch.Tensor, torch.Tensor]] = []  # the pairs and states of each micro-batch
        self._fitted: tuple[int, torch.Tensor] | None = None  # the step of the last fit, and its weight
        # The states that the snapshot lacks, by the index of their pair, the oldest first.
        self._pending_states: dict[int, torch.Tensor] = {}

    @property
    def seconds_to_fit(self) -> float:
        """The estimated time of a fit, for ``--max_minutes``. It cannot be measured at step 0, which fits nothing."""
        return SECONDS_PER_FEATURE * self.layer.in_features * min(1.0, len(self.pairs) / NUM_PAIRS)

    def numbering(self, batching: Batching) -> Batching:
        """Wrap ``batching`` so that each batch carries the indices of its training pairs."""
        index_by_id = {id(pair): i for i, pair in enumerate(self.pairs)}

        def collate(pairs: Sequence[PreferencePair]) -> Batch:
            batch: Batch = batching.collate(pairs)
            indices = torch.tensor([index_by_id.get(id(pair), -1) for pair in pairs])  # -1: a held-out pair
            return replace(batch, pair_values=batch.pair_values | {"pair": indices})

        return replace(batching, collate=collate)

    def recording(self, loss_fn: LossFn) -> LossFn:
        """Wrap a loss to record the head's inputs during training. They stay on the device until :meth:`end_step`."""

        def with_states(model: Any, batch: Batch) -> LossSums:
            inputs: list[torch.Tensor] = []
            with self.layer.register_forward_pre_hook(lambda _, arguments: inputs.append(arguments[0].detach())):
                sums = loss_fn(model, batch)
            if torch.is_grad_enabled() and batch.weight:  # neither an evaluation nor a rank's empty micro-batch
                self._step_states.append((batch.pair_values["pair"], _states_by_pair(inputs[0], batch)))
            return sums

        return with_states

    def end_step(self) -> None:
        """Collect the states that all ranks have recorded in this step, and forget those of the oldest pairs."""
        local_batches = [(indices.tolist(), batch_states.cpu()) for indices, batch_states in self._step_states]
        self._step_states = []
        states: dict[int, torch.Tensor] = {}  # a pair that was repeated after an OOM counts once
        for indices, batch_states in chain.from_iterable(distributed.all_gather(local_batches)):
            states.update(zip(indices, batch_states, strict=True))
        for index in sorted(states):
            self._pending_states.pop(index, None)  # so that the pair moves to the end, as the newest
            self._pending_states[index] = states[index]
        while len(self._pending_states) > NUM_PAIRS:
            del self._pending_states[next(iter(self._pending_states))]

    def update_snapshot(self) -> None:
        """Add the collected states to the engine's snapshot, for a fit or a checkpoint. This copies the whole table."""
        states, self._pending_states = self._pending_states, {}
        if not states:
            return
        indices = [*states]
        pairs = [self.pairs[i] for i in indices]
        records = {
            "states": torch.stack([states[i] for i in indices]),
            "pair": torch.tensor(indices),
            "prompt": _checksums(pair.row and pair.row.messages for pair in pairs),
            "chosen": _checksums(pair.row and pair.row.chosen for pair in pairs),
            "damage": _checksums(pair.damage for pair in pairs),
            "margin": torch.tensor([pair.margin or 0.0 for pair in pairs]),
        }
        if earlier := self.engine.snapshot:
            is_kept = ~torch.isin(earlier["pair"], records["pair"])  # a later epoch replaces a pair's states
            records = {name: torch.cat([earlier[name][is_kept], column]) for name, column in records.items()}
        self.engine.snapshot = {name: column[-NUM_PAIRS:] for name, column in records.items()}

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Give the model the fitted head inside the ``with`` block; on all ranks together."""
        with full_weights([self.layer.weight]):
            trained = self.layer.weight.detach().to("cpu", copy=True)
        if self._fitted is None or self._fitted[0] != self.engine.num_steps:  # fit at most once per step
            self.update_snapshot()
            weight = fitted_weight(trained, self.engine.snapshot, self.config) if distributed.is_main() else trained
            self._fitted = self.engine.num_steps, distributed.broadcast(weight)
        _, fitted = self._fitted
        self._set_weight(fitted)
        try:
            yield
        except Exception as error:
            # Restoring the weight needs all ranks. An error on only some of them ends the run anyway.
            if is_known_to_all(error):
                self._set_weight(trained)
            raise
        self._set_weight(trained)

    def _set_weight(self, weight: torch.Tensor) -> None:
        if self.engine.zero_stage == 3:
            self.engine.deepspeed.empty_partition_cache()  # DeepSpeed keeps gathered copies of small weights
        with full_weights([self.layer.weight], changed=True):
            self.layer.weight.data.copy_(weight)


def is_fitted(classifier: Any, config: RewardModelingConfig) -> bool:
    """Whether the run fits its score head. A pretrained head is only trained, so that it keeps what it has learned."""
    has_imported_head = hasattr(classifier, "raft_value_head")  # from another tool, such as TRL
    is_new = not (has_imported_head or has_saved_score_head(config.model))
    return is_new and config.data.score_head_init == "fitted"


def trained_head(model: nn.Module) -> nn.Linear:
    """Find the output layer that is trained. With LoRA, the model also has a frozen copy."""
    return next(layer for layer in model.modules() if isinstance(layer, Float32Head) and layer.weight.requires_grad)


def fitted_weight(weight: torch.Tensor, records: Records, config: PreferenceConfig) -> torch.Tensor:
    """Fit the trained weight (1, hidden size) of a head to the recorded pairs."""
    if not records:
        return weight
    states = records["states"]
    is_usable = states.isfinite().all(-1)  # (P, 3); false for a missing spoiled response, or after a non-finite step
    # Of the spoiled responses, use only loops. The other kinds do more harm than good: see benchmarks/trainers.md.
    is_usable[:, 2] &= torch.isin(records["damage"], _checksums([LOOP]))
    # Compare each chosen response with the rejected one (slot 0) and with the spoiled one (slot 1). If only the first
    # of two pairs has a loop, ``pairs`` is [0, 0, 1] and ``loser_slots`` is [0, 1, 0].
    pairs, loser_slots = (is_usable[:, :1] & is_usable[:, 1:]).nonzero().T
    is_labelled = loser_slots == 0  # the comparison comes from the data set
    if not is_labelled.any():
        return weight
    margins = config.margin_weight * records["margin"][pairs] * is_labelled
    # Cross-validation keeps a group in one fold. Group by prompt. If there are fewer distinct prompts than folds, group
    # by chosen response, and failing that by pair.
    group_column = next((name for name in ("prompt", "chosen") if len(records[name].unique()) >= NUM_FOLDS), "pair")
    groups = records[group_column][pairs]
    comparisons = Comparisons(states[pairs, 0], states[pairs, 1 + loser_slots], margins, groups, is_labelled)
    return fit_head(weight[0], comparisons, label_smoothing=config.label_smoothing, centering=config.centering)[None]


def _checksums(values: Iterable[object]) -> torch.Tensor:
    return torch.tensor([zlib.crc32(ascii(value).encode()) for value in values], dtype=torch.long)


def _states_by_pair(inputs: torch.Tensor, batch: Batch) -> torch.Tensor:
    """Arrange the head's inputs like the column ``states`` of :data:`Records`."""
    rows = batch.ends[0]  # the batch row in which each response ends: all chosen, all rejected, then the spoiled ones
    num_pairs = len(batch.pair_values["pair"])
    if inputs.ndim == 2:  # an encoder has one state per row
        row_states = inputs[rows]
    else:  # a decoder's inputs are (batch rows, responses, hidden size), with a column for the end of each response
        row_states = inputs[rows, torch.arange(len(rows), device=rows.device)]
    chosen, rejected, spoiled = row_states.tensor_split([num_pairs, 2 * num_pairs])
    spoiled_or_nan = torch.full_like(chosen, torch.nan)
    if len(spoiled):
        spoiled_or_nan[batch.pair_values["spoiled"]] = spoiled
    return torch.stack([chosen, rejected, spoiled_or_nan], 1)

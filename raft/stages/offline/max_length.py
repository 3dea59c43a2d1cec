"""Measure the ``--max_length`` that the data needs, within the model's context."""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from raft.core import distributed
from raft.core.default_rules import decided
from raft.core.errors import UserError
from raft.core.settings import with_flags
from raft.data.chat.templates import ConversationTemplate
from raft.data.loading import Dataset
from raft.data.rows import Row
from raft.data.tokens.encoding import (
    LENGTH_UNIT,
    NO_LIMIT,
    encode_preferences,
    encode_rows,
    needed_length,
    rows_to_measure,
)
from raft.data.tokens.token_rows import TokenRow
from raft.models.tokenizer import load_tokenizer
from raft.rewards.models.contract_resolution import context_length
from raft.stages.fitting import choose, fitting_on_cpus
from raft.stages.offline.data_set import context_of
from raft.stages.planning.cache import remembering
from raft.stages.planning.machine import Machine, this_machine
from raft.stages.planning.meta_models import score_model
from raft.stages.reward_config import RewardModelingConfig
from raft.stages.reward_setup import pair_reader
from raft.stages.sft_config import SFTConfig

Encoder = Callable[..., Sequence[Any]]
"""Takes rows and ``max_length``, and returns token rows or pairs."""


def with_length_of_data(config: Any, data: Dataset, machine: Machine | None = None) -> Any:
    """Set a new run's default ``--max_length`` from its longest rows. All ranks must call this together."""
    return decided(config, needed_by_rows=partial(_needed_max_length, config, data, machine))


def _needed_max_length(config: Any, data: Dataset, machine: Machine | None) -> int:
    """Return the limit that truncates no row. Raise UserError if only a lower limit fits into memory."""
    machines = distributed.all_gather(machine or this_machine(Path(), distributed.world_size()))
    machine, lengths = min(machines, key=lambda rank_machine: rank_machine.free), (0, 0)
    if distributed.is_main():
        with distributed.alone():
            lengths = _needed_and_affordable_lengths(config, data, machine)
    needed, affordable = distributed.broadcast(lengths)
    if affordable < needed:
        raise UserError(
            f"--max_length: the longest rows need {needed} tokens, but only {affordable} fit into the memory. Pass "
            f"--max_length {affordable}, with --overlong drop to skip longer rows, or --overlong truncate to cut them."
        )
    return int(needed)


def _needed_and_affordable_lengths(config: Any, data: Dataset, machine: Machine) -> tuple[int, int]:
    """Return the limit that the rows need, and the limit that fits into memory.

    Both are equal if the first one fits, or if lowering it does not help.
    """
    default_length: int = config.data.max_length
    if not (longest_rows := rows_to_measure([*data.rows, *data.held_out], default_length)):
        return default_length, default_length
    try:
        encode, context = _encoder(config)
        length = needed = max(
            default_length, needed_length(map(_num_tokens, encode(longest_rows, max_length=NO_LIMIT)), context)
        )
    except UserError:  # the error is reported later, when all rows are tokenised
        return default_length, default_length
    while config.data.check_memory and needed > default_length:
        if _fits(with_flags(config, {"max_length": length}), longest_rows, encode, machine):
            return needed, length
        if length == default_length:  # the row length is not the cause; fit() suggests other remedies
            break
        length = max(default_length, LENGTH_UNIT * (2 * length // (3 * LENGTH_UNIT)))
    return needed, needed


def _encoder(config: Any) -> tuple[Encoder, int]:
    """Return the stage's encoder and the highest allowed limit. A third-party reward model keeps its own limit."""
    if isinstance(config, RewardModelingConfig):
        reader, limit = pair_reader(config, needs_weights=False), config.data.max_length
        if not reader.has_own_limit:
            limit = context_length(score_model(config.model, config.lora).classifier) or NO_LIMIT
        return lambda rows, max_length: reader.encode(rows, max_length=max_length, overlong="truncate")[0], limit
    template = ConversationTemplate(load_tokenizer(config.model), config.model.template)

    def encode(rows: Sequence[Row], max_length: int) -> Sequence[Any]:
        if isinstance(config, SFTConfig):
            return encode_rows(rows, template, max_length=max_length).rows
        return encode_preferences(rows, template, max_length=max_length)[0]

    return encode, context_of(config)


def _fits(config: Any, rows: Sequence[Row], encode: Encoder, machine: Machine) -> bool:
    try:
        data = rows if isinstance(config, RewardModelingConfig) else encode(rows, max_length=config.data.max_length)
        if not machine.on_gpu:
            return not fitting_on_cpus(config, machine, data)[1]
        with remembering():
            return choose(config, machine, data).needed <= machine.free
    except Exception:  # no long row is left, or the model cannot be planned
        return True


def _num_tokens(row: Any) -> int:
    return len(row.tokens) if isinstance(row, TokenRow) else max(map(_num_tokens, row.rows))

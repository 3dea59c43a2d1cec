"""Finds out which columns of the prompts the reward sources read, before they are loaded."""

from __future__ import annotations

from collections.abc import Iterable

from raft.rewards.config import RewardConfig
from raft.rewards.kinds import kind_of
from raft.rewards.spec import RewardSpec


def reward_reads(config: RewardConfig, column: str) -> bool:
    """Whether a source of the reward, or its gate, reads a column."""
    gate_reads = any(condition.name == column for condition in config.combination().conditions)
    return gate_reads or sources_read(config.specs(), column)


def sources_read(specs: Iterable[RewardSpec], column: str) -> bool:
    """Whether one of the sources may read a column."""
    return any(kind_of(spec).reads(column) for spec in specs)


def sources_name(specs: Iterable[RewardSpec], column: str) -> bool:
    """Whether one of the sources asks for a column by its name."""
    return any(kind_of(spec).names(column) for spec in specs)

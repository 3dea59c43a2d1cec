"""The sources that say that they are learned. Defaults and reports both go by this list. Does not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from raft.core.errors import UserError
from raft.core.shared_files import with_callers_paths
from raft.rewards.kinds import kind_of
from raft.rewards.references import texts_of
from raft.rewards.spec import RewardSpec, parse_specs

RATER, CHECKER = "rater", "checker"  # a learned source that says which score is correct is a checker too


def specs_in(flags: Mapping[str, Any], flag: str) -> list[RewardSpec]:
    """Parse ``reward`` or ``judge``; nothing if it is invalid, which the command reports."""
    with suppress(UserError):
        return parse_specs([*map(with_callers_paths, texts_of(flags.get(flag)))], f"--{flag}")
    return []


def has_checker(flags: Mapping[str, Any]) -> bool:
    """Whether a source of the reward says which score is correct. This imports the functions among them."""
    with suppress(UserError):
        return any(kind_of(spec).correct_score is not None for spec in specs_in(flags, "reward"))
    return False


def learned_in(flags: Mapping[str, Any], flag: str) -> dict[str, str]:
    """Map the name of each learned source of a flag to ``RATER`` or ``CHECKER``. This imports its functions."""
    if flag == "reward" and not texts_of(flags.get(flag)):
        return {"reward_model": RATER}
    learned = {}
    for spec in specs_in(flags, flag):
        with suppress(UserError):
            if (kind := kind_of(spec)).is_learned:
                learned[spec.name] = RATER if kind.correct_score is None else CHECKER
    return learned


def learned_sources(flags: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """Describe rewards and held-out judges. A run records this, so that its reports need not import the user's code."""
    return {flag: learned_in(flags, flag) for flag in ("reward", "judge")}

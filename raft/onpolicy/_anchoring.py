"""The runs that get RAFT's anchor by default, and what a run says about it. Does not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raft.core.errors import UserError
from raft.core.shared_files import with_callers_paths
from raft.rewards.kinds import kind_of
from raft.rewards.references import texts_of
from raft.rewards.spec import parse_specs

KL_COEFFICIENT, KL_BUDGET = 0.1, 6.0
BUDGET_TOKENS = 100
TEACHERS = ("candidates", "sampling_system", "sampling_examples")


def has_learned_reward(flags: Mapping[str, Any], kinds: tuple[str, ...] = ("model", "llm")) -> bool:
    """Whether a source of these kinds is part of the reward, and is not a checker. Without a source, a model is."""
    try:
        specs = parse_specs([*map(with_callers_paths, texts_of(flags.get("reward")))], "--reward")
        return not specs or any(spec.kind in kinds and kind_of(spec).correct_score is None for spec in specs)
    except UserError:  # the command reports it
        return False


def scaled_budget(budget: float, initial_length: float) -> float:
    """Return the nats per response for an initial model whose responses have this mean number of tokens.

    Long responses add up small changes. The policy's own lengths must not count, or it could raise its budget.
    """
    return budget * max(1.0, initial_length / BUDGET_TOKENS)


def objection(flags: Mapping[str, Any]) -> str | None:
    """Give the reason why a run of RAFT with a learned reward gets no anchor unasked, if there is one."""
    if teacher := next(filter(flags.get, TEACHERS), None):
        return f"--{teacher} is meant to move the model far"
    if flags.get("kl_num_responses") == 0 and not any(map(flags.get, ("use_lora", "kl_coefficient"))):
        return "it needs the copy of the model that --kl_num_responses 0 saves"
    return None


def describe_anchor(flags: Mapping[str, Any], *, is_default: bool) -> str | None:
    """Describe the anchor of a run of RAFT, or say why a run that may need one has none."""
    coefficient, budget = flags["kl_loss_coefficient"], flags["kl_budget"]
    if coefficient:
        held = f"anchor: the loss holds the model near its start (--kl_loss_coefficient {coefficient:g}"
        unit = f"nats per response, or per {BUDGET_TOKENS} tokens if it starts with longer ones"
        return held + (f", rising beyond --kl_budget {budget:g} {unit})" if budget else ", no --kl_budget)")
    if not is_default:
        return None
    if has_learned_reward(flags):
        reason = objection(flags)
    else:
        reason = "the server may be a checker" if has_learned_reward(flags, ("remote",)) else None
    return reason and f"no anchor, because {reason}. To hold the model near its start, set --kl_budget {KL_BUDGET:g}"

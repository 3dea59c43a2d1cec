"""Decide which runs get RAFT's anchor by default, and describe that choice to the user. Does not import torch.

The *anchor* is a KL term in the loss that keeps the policy near the reference policy. Its *budget* is the KL per
response above which its weight rises steeply. A *checker* is a reward that verifies correctness.
"""

import os
import re
from collections.abc import Mapping
from typing import Any

from raft.data.files.raw_rows import FORMATS, suffix_of
from raft.rewards.references import RATER, flag_strings, learned_sources_by_name, valid_specs

KL_COEFFICIENT, KL_BUDGET = 0.1, 6.0
CHECKER_BUDGET = 12.0  # for checkers of conditions (see free_text.py): their accuracy rises less within KL_BUDGET
SFT_COEFFICIENT = 1.0  # the anchor's default weight in raft sft
BUDGET_TOKENS = 100  # the response length above which the budget grows in proportion


def has_learned_reward(flags: Mapping[str, Any]) -> bool:
    """Whether a part of the reward is learned, and is not a checker."""
    return RATER in learned_sources_by_name(flags, "reward").values()


def scaled_budget(budget: float, initial_length: float) -> float:
    """Scale a KL budget by the initial model's mean response length, if that exceeds ``BUDGET_TOKENS``.

    Long responses accumulate more KL. The current policy's lengths must not count, or it could raise its own budget.
    """
    return budget * max(1.0, initial_length / BUDGET_TOKENS)


def objection(flags: Mapping[str, Any]) -> str | None:
    """Say why a RAFT run with a learned reward gets no anchor by default, or return None if it gets one."""
    if teacher := teacher_in(flags):
        return f"--{teacher} is meant to move the model far"
    has_reference_anyway = flags.get("use_lora") or flags.get("kl_coefficient")
    if flags.get("kl_num_responses") == 0 and not has_reference_anyway:
        return "it needs the copy of the model that --kl_num_responses 0 saves"
    return None


def describe_anchor(flags: Mapping[str, Any], *, is_default: bool) -> str | None:
    """Describe the anchor of a run of RAFT, or say why a run that may need one has none."""
    coefficient, budget = flags["kl_loss_coefficient"], flags["kl_budget"]
    if coefficient:
        intro = f"anchor: the loss holds the model near its start (--kl_loss_coefficient {coefficient:g}"
        unit = f"nats per response, or per {BUDGET_TOKENS} tokens if it starts with longer ones"
        return intro + (f", rising beyond --kl_budget {budget:g} {unit})" if budget else ", no --kl_budget)")
    if not is_default:
        return None
    if has_learned_reward(flags) and (reason := objection(flags)):
        return f"no anchor, because {reason}. To hold the model near its start, set --kl_budget {KL_BUDGET:g}"
    if any(spec.kind == "remote" and not spec.options for spec in valid_specs(flags, "reward")):
        return "no anchor, because the server may be a checker. If it is a model, add ,learned=true to its address"
    return None


# ----------------------------------------------------------------------------------------------------------------------
# A *teacher* is another model whose responses are trained on, or guidance in the sampling prompt. It is meant to move
# the model far, so it turns off the default anchor. A file of responses is not a teacher.

TEACHERS = ("candidates", "sampling_system", "sampling_examples")


def names_file(text: str) -> bool:
    """Whether a value of ``--candidates`` names a file of rows, and not a model or another kind of sampler."""
    path = re.sub(r"^[\w.-]+=", "", text)
    is_other_kind = ":" in path and not os.path.isfile(path)
    return suffix_of(path) in FORMATS and not is_other_kind and not os.path.isdir(path)


def teacher_in(flags: Mapping[str, Any]) -> str | None:
    """Name a flag that gives the run a teacher, if there is one."""
    without_files = {"candidates": [text for text in flag_strings(flags.get("candidates")) if not names_file(text)]}
    return next(filter({**flags, **without_files}.get, TEACHERS), None)

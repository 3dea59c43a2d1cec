"""Checkers: reward sources that say which score is correct. Does not import torch.

A rule, a function or an environment says it by the attribute ``correct_score``; the flag of a function or a remote
scorer by ``,correct=SCORE``. It is the source's highest score.
"""

from __future__ import annotations

import math
from numbers import Real

from raft.core.errors import UserError, brief
from raft.core.versions import Since
from raft.rewards.builtin_rules import load_rule
from raft.rewards.functions.registered import load_function
from raft.rewards.spec import RewardSpec


def declared_by(owner: object, flag: str) -> float | None:
    """Return the ``correct_score`` of a rule, a function or an environment; None if it has none."""
    score = getattr(owner, "correct_score", None)
    if score is None or not Since.CHECKERS.applies():
        return None
    if not isinstance(score, Real) or not math.isfinite(score):
        raise UserError(f"{flag}: correct_score: got {brief(score)}, expected the number that a correct answer gets.")
    return float(score)


def correct_score(spec: RewardSpec) -> float | None:
    """Return the score that a source gives to a correct answer; None if it is not a checker."""
    if "correct" in spec.options and spec.kind != "rule":
        return float(spec.options["correct"])
    if spec.kind == "rule":
        return declared_by(load_rule(spec.target, spec.options, spec.flag), spec.flag)
    return declared_by(load_function(spec.target, spec.flag), spec.flag) if spec.kind == "function" else None


def score_range(spec: RewardSpec) -> tuple[float, float]:
    """Return the lowest and the highest score of a source, infinite where they are not known."""
    if spec.kind == "rule":
        return -1.0, 0.0
    if (correct := correct_score(spec)) is not None:
        return 0.0 if spec.target.startswith("raft.") else -math.inf, correct
    if spec.kind == "llm" and (spec.compares or "rubric" in spec.options):
        return 0.0 if spec.compares else -math.inf, 1.0
    if spec.kind == "llm" and (scale := spec.options.get("scale", "" if "prompt" in spec.options else "1-10")):
        low, high = map(float, scale.split("-"))
        return low, high
    known = {"softmax": (0.0, 1.0), "sigmoid": (0.0, 1.0), "log_softmax": (-math.inf, 0.0)}
    return known.get(spec.options.get("function_to_apply", ""), (-math.inf, math.inf))

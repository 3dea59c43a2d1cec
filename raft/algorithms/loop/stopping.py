"""Model selection and early stopping: the flags, and the decisions after each held-out evaluation."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from raft.core.flags import Group, argument
from raft.functional.stopping import (
    HeldOutResult,
    Limits,
    best_evaluation,
    divergence_reason,
    plateau_reason,
    violated_limit,
)


class StoppingConfig(Group):
    """Model selection and early stopping"""

    # The limits of best/ cannot change on resume: new limits might choose a policy whose weights no longer exist.
    best_min_distinct_2: float | None = argument(
        None,
        "best/ must keep at least this fraction of the initial held-out distinct-2, such as 0.8; none: no limit.",
        ge=0,
        le=1,
    )
    best_max_kl: float | None = argument(
        None, "Maximum held-out KL of best/ to the reference policy, in nats per token; none: no limit.", ge=0
    )
    best_max_length_ratio: float | None = argument(
        None,
        "Maximum mean held-out response length of best/, relative to that before training; none: no limit.",
        ge=1,
    )
    early_stopping: Literal["none", "level", "falling", "both"] = argument(
        "none",
        "level: stop after early_stopping_patience evaluations without improvement. falling: stop when held-out reward "
        "drops significantly while training reward rises. none: report only.",
        on_resume="free",
    )
    early_stopping_patience: int = argument(
        3, "Evaluations without improvement after which the held-out reward has plateaued.", on_resume="free", ge=1
    )
    early_stopping_min_gain: float = argument(
        0.0, "An improvement is a held-out reward that is higher by more than this.", on_resume="free", ge=0
    )

    @property
    def limits(self) -> Limits:
        """Limits of the best policy."""
        return Limits(self.best_min_distinct_2, self.best_max_kl, self.best_max_length_ratio)


@dataclass
class EvaluationDecision:
    """The consequences of a held-out evaluation.

    Attributes:
        best_iteration: the iteration of the best policy so far.
        refused: why a policy with a higher reward is not the best, or None.
        alarms: the reason of each early-stopping rule that has fired, whether or not the rule is enabled.
        stops: the enabled rule that ends the run, or None.
    """

    best_iteration: int
    refused: str | None = None
    alarms: dict[str, str] = field(default_factory=dict)
    stops: str | None = None

    @property
    def metrics(self) -> dict[str, Any]:
        """The decision and its reasons, for metrics.jsonl."""
        metrics: dict[str, Any] = {"stopping/best_iteration": self.best_iteration}
        metrics |= {"stopping/refused": self.refused} if self.refused else {}
        return metrics | {f"stopping/{rule}": reason for rule, reason in self.alarms.items()}

    def lines(self) -> list[str]:
        """The reasons, for the screen."""
        lines = [f"not saved to best/: {self.refused}"] if self.refused else []
        for rule, reason in self.alarms.items():
            lines.append(
                f"{reason}; " + ("stopping" if rule == self.stops else f"--early_stopping {rule} would stop here")
            )
        return lines

    @property
    def stopped(self) -> dict[str, str] | None:
        """Rule and reason of an early stop, for summary.json."""
        return {"rule": self.stops, "reason": self.alarms[self.stops]} if self.stops else None


def decide(
    config: StoppingConfig, history: Sequence[HeldOutResult], excluded: Sequence[tuple[int, str]] = ()
) -> EvaluationDecision:
    """Choose the best policy and decide whether to stop, from all evaluations of the run. See ``Limits.excluded``."""
    last, limits = history[-1], replace(config.limits, excluded=tuple(excluded))
    best = best_evaluation(history, limits)
    refused = violated_limit(last, history[0], limits) if last.reward > best.reward else None
    reasons = {
        "level": plateau_reason(
            history, limits, patience=config.early_stopping_patience, min_gain=config.early_stopping_min_gain
        ),
        "falling": divergence_reason(history, limits),
    }
    alarms = {rule: reason for rule, reason in reasons.items() if reason}
    enabled = (rule for rule in alarms if config.early_stopping in (rule, "both"))
    return EvaluationDecision(best.iteration, refused, alarms, next(enabled, None))


def read_history(rows: Sequence[Sequence[Any]]) -> list[HeldOutResult]:
    """Read evaluations from a checkpoint, where NaN is null."""
    history = []
    for row in rows:
        values = dict(zip(HeldOutResult._fields, row, strict=False))
        values |= {name: math.nan for name in ("reward", "distinct_2", "length") if values[name] is None}
        history.append(HeldOutResult(**values))
    return history

"""Choose the best step and decide whether to stop, by held-out losses. A lower loss counts as a higher reward."""

from __future__ import annotations

from collections.abc import Mapping

from raft.functional.stopping import HeldOutResult, Limits, best_evaluation, plateau_reason

Losses = Mapping[int, float]
"""By step, in the order of the evaluations."""
CLEAR_RISE = 0.05  # of the loss; below a loss of 1, in nats, because a few rows can double a small loss


def best_step(losses: Losses) -> int:
    """Find the step with the lowest loss; 0 without any."""
    return best_evaluation(_as_rewards(losses), Limits()).iteration if losses else 0


def has_risen(earlier: float, later: float) -> bool:
    """Whether a loss is clearly higher than before, or no longer a number."""
    return not later - earlier <= CLEAR_RISE * max(1.0, earlier)


def reasons_to_stop(losses: Losses, *, patience: int, min_gain: float) -> dict[str, str]:
    """Map each rule of ``--early_stopping`` that applies to its reason."""
    if len(losses) < 2:
        return {}
    best, last, reasons = best_step(losses), losses[max(losses)], {}
    if has_risen(losses[best], last):
        reasons["falling"] = f"the held-out loss rose from {losses[best]:.3f} at step {best} to {last:.3f}"
    if plateau_reason(_as_rewards(losses), Limits(), patience=patience, min_gain=min_gain):
        threshold = f" by more than {min_gain:g}" if min_gain else ""
        reasons["level"] = (
            f"the held-out loss has not improved{threshold} in {patience} evaluation{'s' * (patience > 1)}"
        )
    return reasons


def _as_rewards(losses: Losses) -> list[HeldOutResult]:
    return [HeldOutResult(step, -loss) for step, loss in losses.items()]

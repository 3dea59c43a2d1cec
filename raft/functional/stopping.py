"""Model selection and early stopping: decisions on the history of a run.

* :func:`violated_limit`: did a policy exceed a limit on diversity, length or KL?
* :func:`plateau_reason`: has the held-out reward stopped improving (the stopping rule of arXiv 2304.06767)?
* :func:`divergence_reason`: does the held-out reward fall while the training reward rises, a sign of overfitting?
* :func:`falling_scores`: have the scores of the training prompts fallen by more than chance explains?

Each of the four returns None if the answer is no. SFT, reward modelling and DPO have a held-out loss instead of a
reward, and use :func:`best_step` and :func:`reasons_to_stop`.

The *start* is the evaluation before training, or for :func:`falling_scores` the first iterations. *Distinct-2* measures
diversity, as the fraction of bigrams that are distinct. A test such as ``not kl <= limit`` is meant to be true for NaN.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import NormalDist
from typing import NamedTuple

from raft.functional.statistics import MIN_PAIRS, describe_number

Losses = Mapping[int, float]
"""Held-out loss by step, in the order of the evaluations."""

SCORED_SHARE = 0.9
"""An evaluation is comparable only if it scored at least this fraction as many responses as the initial evaluation."""
# A loss has risen if it has grown by over 5% and by over 0.05 nats, because a few rows can double a small loss.
CLEAR_RISE = 0.05
_Z_SINCE_START = 2.05  # in simulations, 4% of runs with an unchanged policy exceed this z-score at some iteration
_RECENT_FALSE_ALARMS = 0.01  # probability per run that the second test of falling_scores gives a false alarm
_RECENT_ITERATIONS = 16
_ROUNDING_ERROR = 1e-9  # rewards that are normalised per iteration have the same mean, apart from this error


class HeldOutResult(NamedTuple):
    """The result of a held-out evaluation; a tuple, so that it can be saved as JSON.

    iteration: the last iteration before the evaluation; 0: before training.
    reward: mean over the held-out prompts.
    training_reward: mean over the samples of that iteration; None before training.
    distinct_2, length: of the held-out responses; length in tokens.
    kl: KL to the reference policy on held-out responses, in nats per token; None if not measured.
    change: 95% interval (low, high) of the mean paired change in reward since the best earlier evaluation; None if
        unknown.
    num_scored: number of held-out responses with a reward; None if unknown.
    """

    iteration: int
    reward: float
    training_reward: float | None = None
    distinct_2: float = math.nan
    length: float = math.nan
    kl: float | None = None
    change: tuple[float, float] | None = None
    num_scored: int | None = None


@dataclass(frozen=True)
class Limits:
    """Limits that the best policy must respect; None: no limit.

    min_distinct_2, max_length_ratio: fractions of the values before training.
    max_kl: in nats per token.
    excluded: (iteration, reason) of the policies that cannot be the best, whatever their results.
    """

    min_distinct_2: float | None = None
    max_kl: float | None = None
    max_length_ratio: float | None = None
    excluded: tuple[tuple[int, str], ...] = ()


def violated_limit(result: HeldOutResult, start: HeldOutResult, limits: Limits) -> str | None:
    """Describe the first limit that a result violates, or return None.

    Limits relative to the start do not apply if the start's value is NaN. A distinct-2 of NaN (no response with two
    words) violates ``min_distinct_2``. Having far fewer scored responses than the start is always a violation.
    """
    if result.num_scored is not None and result.num_scored < SCORED_SHARE * (start.num_scored or 0):
        count = f"{result.num_scored} held-out responses have a reward"
        return f"{count}, below {SCORED_SHARE:g} of the initial {start.num_scored}"
    floor, max_ratio, max_kl = limits.min_distinct_2, limits.max_length_ratio, limits.max_kl
    if floor is not None and not math.isnan(start.distinct_2) and not result.distinct_2 >= floor * start.distinct_2:
        distinct_2 = "undefined" if math.isnan(result.distinct_2) else f"{result.distinct_2:.3f}"
        return f"distinct-2 is {distinct_2}, below {floor:g} of the initial {start.distinct_2:.3f}"
    if max_kl is not None and result.kl is not None and not result.kl <= max_kl:
        return f"the KL to the reference policy is {result.kl:.3f} nats per token, above {max_kl:g}"
    if max_ratio is not None and result.length > max_ratio * start.length:
        return (
            f"the mean length is {result.length:.1f} tokens, above {max_ratio:g} times the initial {start.length:.1f}"
        )
    return dict(limits.excluded).get(result.iteration)


def best_evaluation(history: Sequence[HeldOutResult], limits: Limits) -> HeldOutResult:
    """Return the result with the highest reward within the limits; ties go to the earlier one.

    history: in order, from the evaluation before training, which always counts as within the limits.
    """
    valid = [result for result in history if violated_limit(result, history[0], limits) is None]
    return max([history[0], *valid], key=lambda result: -math.inf if math.isnan(result.reward) else result.reward)


def plateau_reason(
    history: Sequence[HeldOutResult], limits: Limits, *, patience: int, min_gain: float = 0.0
) -> str | None:
    """Explain that the last ``patience`` evaluations brought no improvement, or return None.

    An improvement is a result within the limits that beats the last improvement (or the start) by over ``min_gain``.
    """
    best, num_since = history[0], 0  # the last improvement, and the evaluations since then
    rewards_beyond_limits = list[float]()  # higher rewards since then, of policies that violated a limit
    for result in history[1:]:
        follows_nan = math.isnan(best.reward) and not math.isnan(result.reward)
        is_higher = follows_nan or result.reward > best.reward + min_gain
        if is_higher and violated_limit(result, history[0], limits) is None:
            best, num_since, rewards_beyond_limits = result, 0, []
            continue
        num_since += 1
        if is_higher:
            rewards_beyond_limits.append(result.reward)
    if num_since < patience:
        return None
    threshold = f" of more than {min_gain:g}" if min_gain else ""
    since = f"in {num_since} evaluations since iteration {best.iteration} ({describe_number(best.reward)})"
    if rewards_beyond_limits:
        highest = describe_number(max(rewards_beyond_limits))
        return f"the held-out reward reached {highest}, but no improvement{threshold} qualified for best/ {since}"
    return f"the held-out reward has plateaued: no improvement{threshold} {since}"


def divergence_reason(history: Sequence[HeldOutResult], limits: Limits) -> str | None:
    """Explain that the held-out reward falls while the training reward rises, or return None.

    The held-out reward must be significantly below that of the best evaluation: the 95% interval of the change lies
    below 0. The training reward must have risen since then, or since the first iteration if the start is the best.
    """
    *earlier, last = history
    if not earlier or last.change is None or last.training_reward is None:
        return None
    best, (low, high) = best_evaluation(earlier, limits), last.change
    # The training reward at the best evaluation. The start has none, so the next evaluation's is taken then.
    training_rewards = (result.training_reward for result in earlier if result.iteration >= best.iteration)
    training_before = next((reward for reward in training_rewards if reward is not None), math.nan)
    if not (high < 0 and last.training_reward - training_before > _ROUNDING_ERROR):
        return None
    interval = f"95% interval of the change {low:+.3f} to {high:+.3f}" if low < high else "equally for every prompt"
    return (
        f"the held-out reward falls while the training reward rises: {best.reward:.3f} -> {last.reward:.3f} since "
        f"iteration {best.iteration} ({interval}), training {training_before:.3f} -> {last.training_reward:.3f}"
    )


class PromptScores(NamedTuple):
    """The scores of one iteration's training prompts: their number (at least 2), mean and sample std."""

    iteration: int
    num: int
    mean: float
    std: float


class Span(NamedTuple):
    """The iterations ``first`` to ``last`` together: the number of their prompts, and the mean score."""

    first: int
    last: int
    num: int
    mean: float


def falling_scores(history: Sequence[PromptScores]) -> tuple[Span, Span] | None:
    """Find an earlier and a later span of iterations between which the scores fell, or return None.

    A run calls this after every iteration. If the policy never changes, the probability of any false alarm is about
    5%, however long the run. There are two tests:

    * The start against all later iterations. Successive checks share the start and most later prompts, so they are
      strongly correlated, and a constant threshold suffices.
    * The recent iterations, split at any point, to detect a collapse after a gain. The check after t iterations may use
      1 / (t (t - 1)) of ``_RECENT_FALSE_ALARMS``. These fractions, 1/2, 1/6, 1/12, ..., sum to 1.
    """
    # First test. The start is the fewest first iterations that have MIN_PAIRS prompts together.
    start_sizes = (size for size in range(1, len(history)) if _span(history[:size]).num >= MIN_PAIRS)
    size = next(start_sizes, None)
    if size is None:
        return None
    start, since = history[:size], history[size:]
    has_recovered = history[-1].mean >= _span(start).mean
    if not has_recovered and _z_of_fall(start, since) > _Z_SINCE_START:
        return _span(start), _span(since)

    # Second test, on the split with the clearest fall. As above, a fall counts only if the last score is still lower.
    recent = history[-_RECENT_ITERATIONS:]
    splits = [(recent[:cut], recent[cut:]) for cut in range(1, len(recent))]
    max_p_value = _RECENT_FALSE_ALARMS / (len(history) * (len(history) - 1)) / len(splits)
    before, after = max(splits, key=lambda split: _z_of_fall(*split))
    if history[-1].mean < _span(before).mean and _z_of_fall(before, after) > -NormalDist().inv_cdf(max_p_value):
        return _span(before), _span(after)
    return None


def _span(iterations: Sequence[PromptScores]) -> Span:
    num = sum(scores.num for scores in iterations)
    mean = sum(scores.num * scores.mean for scores in iterations) / num
    return Span(iterations[0].iteration, iterations[-1].iteration, num, mean)


def _variance(iterations: Sequence[PromptScores]) -> float:
    """Pool the variances within iterations."""
    squares = sum((scores.num - 1) * scores.std**2 for scores in iterations)
    return squares / sum(scores.num - 1 for scores in iterations)


def _z_of_fall(before: Sequence[PromptScores], after: Sequence[PromptScores]) -> float:
    """Run a t-test of whether the mean score is lower ``after`` than ``before``, and convert its t to a z-score.

    The result is 0 without a fall, or if either side has too few prompts.
    """
    earlier, later = _span(before), _span(after)
    fall = earlier.mean - later.mean
    if min(earlier.num, later.num) < MIN_PAIRS or fall <= _ROUNDING_ERROR:
        return 0.0
    pooled = _variance([*before, *after])
    if pooled == 0:
        return math.inf
    # The earlier span keeps its own variance if that is higher. Where few responses are correct, a lucky start also
    # has a higher variance, which pooling would hide.
    t_squared = fall**2 / (max(pooled, _variance(before)) / earlier.num + pooled / later.num)
    degrees = sum(scores.num - 1 for scores in (*before, *after))
    # Wallace's approximation of the normal deviate with the same tail probability.
    return (8 * degrees + 1) / (8 * degrees + 3) * math.sqrt(degrees * math.log1p(t_squared / degrees))


def best_step(losses: Losses) -> int:
    """Find the step with the lowest loss; 0 without any."""
    return best_evaluation(_as_rewards(losses), Limits()).iteration if losses else 0


def has_risen(earlier: float, later: float) -> bool:
    """Whether a loss is clearly higher than before, or no longer a number."""
    return not later - earlier <= CLEAR_RISE * max(1.0, earlier)


def reasons_to_stop(losses: Losses, *, patience: int, min_gain: float) -> dict[str, str]:
    """Map each rule of ``--early_stopping`` that applies to its reason.

    The rules are named for a reward: "falling" means here that the loss rises, and "level" that it has plateaued.
    """
    if len(losses) < 2:
        return {}
    best, last, reasons = best_step(losses), losses[max(losses)], {}
    if has_risen(losses[best], last):
        reasons["falling"] = f"the held-out loss rose from {losses[best]:.3f} at step {best} to {last:.3f}"
    if plateau_reason(_as_rewards(losses), Limits(), patience=patience, min_gain=min_gain):
        threshold = f" by more than {min_gain:g}" if min_gain else ""
        evaluations = "evaluations" if patience > 1 else "evaluation"
        reasons["level"] = f"the held-out loss has not improved{threshold} in {patience} {evaluations}"
    return reasons


def _as_rewards(losses: Losses) -> list[HeldOutResult]:
    return [HeldOutResult(step, -loss) for step, loss in losses.items()]

"""The sentences in which the verdict of `raft align` or `raft ppo` says what was measured."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from raft.analysis.drift.text import printable
from raft.functional._outcome import UNCHANGED, WORSE
from raft.functional.statistics import MIN_PAIRS
from raft.functional.text_features import FILLED
from raft.reports._verdict.balance import Balance
from raft.reports._verdict.history import History
from raft.reports._verdict.loops import Alarms
from raft.reports._verdict.measure_table import change_of, course, number_format
from raft.reports._verdict.measures import Measure
from raft.reports.changes import describe_difference
from raft.reports.metrics_log import number

FAVOURS_WRONG = "The reward may favour wrong responses. Check its parts, and their --reward_weights."
NONE_CORRECT = "No training sample was correct."
WORSE_SAMPLES = "The training samples got worse during the run."
_INSTEAD = {"initial": " Use the model that the run started from.", "best": " Use the run's best/.", "final": ""}
_FEWEST_GAINED = 4  # prompts that must become correct, even if none becomes wrong, for an interval above zero
_UNMEASURED_SHAPES = ("empty", FILLED)  # the comparison has rows for the drift watch's other shapes


def of_weak_reward(history: History) -> Iterator[str]:
    """Say if a reward model has learned too little for its scores to mean much."""
    if history.weak_reward:
        yield f"{history.weak_reward} A higher reward may not mean better responses, so read them."


def of_seen_prompts(history: History, num_prompts: int, metric: str) -> Iterator[str]:
    """Say if the model has seen held-out prompts, or may have."""
    num_seen = number(history.last.get("held_out/num_seen"))
    if num_seen > 0:
        seen = f"{num_seen:.0f} of the {num_prompts} held-out prompts were in the model's training data"
        yield f"{seen}, so the {metric} on new prompts may be lower."
    elif str(history.at(0).get("held_out/unknown_training")).startswith("warning: "):
        yield "The initial model stems from training that left no record, and may have seen these prompts."


def of_evidence(final: Balance) -> Iterator[str]:
    """Say what the held-out prompts cannot show."""
    count = final.main.num_prompts
    if final.num_lost:
        yield f"{final.num_lost} of {count + final.num_lost} held-out responses have no score after training."
    elif count < MIN_PAIRS:
        needed = f"A verdict needs {MIN_PAIRS} held-out prompts with scores"
        yield f"{needed}, and this run has {count}: see --validation_split_percentage and --eval_dataset_path."
    elif final.outcome == UNCHANGED:
        yield _of_smallest_gain(final.main)


def _of_smallest_gain(main: Measure) -> str:
    gain = smallest_gain(main)
    if gain is None:
        return f"None of the {main.num_prompts} held-out prompts changed its reward."
    size = f"{100 * gain:.1f} points" if main.key == "accuracy" else f"{gain:.2g}"
    return f"These {main.num_prompts} prompts can only show gains of more than about {size}."


def smallest_gain(main: Measure) -> float | None:
    """Estimate the gain at which the 95% interval would start at zero; None if the scores do not show their noise."""
    if main.num_prompts < MIN_PAIRS:
        return None
    margin = main.difference - main.ci95[0] if main.ci95 else None
    if main.key == "accuracy":
        return max(margin or 0.0, _FEWEST_GAINED / main.num_prompts)
    return margin


def of_best(best: Balance, final: Balance) -> str:
    """Give the score and the costs of a recommended ``best/``."""
    sentence = f"best/ has a held-out {best.main.key} of {best.main.final:{number_format(vars(best.main))}}"
    if best.costs:
        sentence += best.joined_costs
    elif final.costs:
        sentence += " without that cost"
    return f"{sentence}. That is optimistic, because these prompts also selected it."


def of_first_habit(alarms: Alarms) -> Iterator[str]:
    """Describe the first alarm of the drift watch that neither a checker nor the comparison accounts for."""
    for alarm in alarms:
        start, now = number(alarm.get("share_start")), number(alarm.get("share_now"))
        if now > start and not _is_accounted_for(alarm):
            habit = f"the {alarm.get('kind')} '{printable(str(alarm.get('feature')))}'"
            yield f"A habit has spread from {start:.0%} to {now:.0%} of the training samples: {habit}."
            return


def _is_accounted_for(alarm: Mapping[str, Any]) -> bool:
    if alarm.get("by_checker"):
        return True
    return alarm.get("kind") == "shape" and alarm.get("feature") not in _UNMEASURED_SHAPES


def of_anchor(history: History, *, has_costs: bool) -> str:
    """Say that the run has used up its budget of KL."""
    beyond = f"Lately, {history.beyond_budget:.0%} of the trained text was beyond --kl_budget"
    limit = f"{beyond}, so the anchor probably limits the gain."
    if has_costs:
        return f"{limit} It has not prevented the costs."
    return f"{limit} A higher budget may allow more reward, at the price of less fluent and less varied text."


def of_unused_prompts(prompts: Mapping[str, int]) -> str:
    """Give the reason to train on."""
    used = f"{prompts['num_drawn']:,} of {prompts['num_available']:,} prompts"
    return f"It was still improving, and has used only {used}."


def warning_of_loss(final: Balance, use: str) -> str:
    """Describe a loss in sentences that need no context, for the model card, `raft merge` and `raft push`."""
    main = final.main
    worse = "worse" if final.outcome == WORSE else "worse in some respects"
    evidence = f"The held-out {main.key} {course(main)}"
    if main.fell:
        evidence += f" ({describe_difference(change_of(main), in_points=main.is_fraction)})"
    return f"Training made the model {worse}. {evidence}{final.joined_costs}.{_INSTEAD[use]}"


def warning_of_suspected_loss(main: Measure) -> str:
    """Describe a loss that the training samples show, but too few held-out prompts."""
    return (
        f"Training made the model worse, it seems. Its training samples got worse, and the held-out {main.key} "
        f"{course(main)} on {main.num_prompts} prompts.{_INSTEAD['initial']}"
    )

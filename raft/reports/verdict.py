"""The verdict of an on-policy run: whether training helped, which model to use, and what to do next.

:func:`decide_verdict` is the only place that decides. ``summary.json`` stores its result, which names no path, so that
a run can move and its card can be published. ``raft.reports.verdict_text`` formats it for each reader.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raft.functional.statistics import MIN_PAIRS, paired_bootstrap_interval, plausible_range
from raft.functional.stopping import SCORED_SHARE
from raft.reports.changes import (
    Change,
    Pair,
    causes_of_no_change,
    change_in,
    change_in_accuracy,
    describe_course,
    describe_difference,
    paired,
)
from raft.reports.decline import training_warning
from raft.reports.metrics_log import read_metrics
from raft.rollout._evidence import differences_per_prompt, per_prompt
from raft.rollout.samples import Sample, read_samples

Verdict = dict[str, Any]
"""docs/run_directory.md lists the keys."""

_BETTER, _UNCHANGED, _WORSE, _UNKNOWN = "better", "no measurable change", "worse", "unknown"
_TEXT_KEYS = ("outcome", "use", "next_step", "finding")
_FEWEST_GAINED = 4  # prompts that must become correct, even if none becomes wrong, for an interval above zero


@dataclass(frozen=True)
class _Comparison:
    """A trained model against an earlier one, on the held-out prompts that both have a score for.

    Attributes:
        metric: ``accuracy`` if a checker judged the responses, else ``reward``.
        judges: the change in each held-out judge's score.
        num_scored_before: prompts with a score for the earlier model.
    """

    metric: str
    change: Change
    judges: dict[str, Change]
    num_scored_before: int

    @classmethod
    def of(cls, pairs: Sequence[Pair]) -> _Comparison:
        metric = _metric(pairs)
        change = change_in_accuracy(pairs) if metric == "accuracy" else change_in("reward", pairs)
        names = dict.fromkeys(name for before, _ in pairs for name in before.judges)
        num_scored = len(per_prompt((before for before, _ in pairs), lambda sample: _score(sample, metric)))
        return cls(metric, change, {name: change_in(name, pairs) for name in names}, num_scored)

    @property
    def fallen_judges(self) -> list[str]:
        return [name for name, change in self.judges.items() if _direction(change) < 0]

    @property
    def lost_scores(self) -> bool:
        """Whether too many responses have lost their score. The remaining ones may flatter the model."""
        return bool(self.change["num_prompts"] < SCORED_SHARE * self.num_scored_before)

    @property
    def outcome(self) -> str:
        direction = _direction(self.change)
        # A reward is a proxy, so the judges overrule it. They do not overrule a rise in correct answers.
        judges_object = bool(self.fallen_judges) and all(_direction(change) <= 0 for change in self.judges.values())
        if direction < 0 or (judges_object and not (self.metric == "accuracy" and direction > 0)):
            return _WORSE
        if self.change["num_prompts"] < MIN_PAIRS or self.lost_scores:
            return _UNKNOWN
        return _BETTER if direction > 0 else _UNCHANGED


def decide_verdict(
    initial: Sequence[Sample],
    final: Sequence[Sample],
    best: Sequence[Sample],
    metrics: Mapping[int, Mapping[str, Any]],
    stopped_by: str | None = None,
) -> Verdict:
    """Decide the verdict of a run from its records.

    Args:
        initial, final: the held-out responses before and after training.
        best: those of ``best/``; empty unless it is an earlier model than ``final/``.
        metrics: by iteration, up to the last one.
        stopped_by: the rule that ended the run early, if any.
    """
    result = _Comparison.of(paired(initial, final))
    outcome = result.outcome
    broken_limit = metrics[max(metrics)].get("stopping/refused") if metrics and outcome == _BETTER else None
    num_candidates = max(1, sum("held_out/reward_mean" in row for row in metrics.values()) - 1)

    # With too few prompts for a verdict, the plain difference is the only evidence.
    seems_fine = outcome == _UNKNOWN and not result.lost_scores and not result.change["difference"] < 0
    use = "final" if outcome == _BETTER or seems_fine else "initial"
    notes = _notes(result)
    if num_seen := metrics.get(0, {}).get("held_out/num_seen"):
        notes.insert(
            0,
            f"{num_seen:.0f} of the {len(initial)} held-out prompts were in the model's training data, so the "
            f"{result.metric} on new prompts may be lower.",
        )
    if broken_limit:
        notes.append(f"final/ breaks a limit for best/: {broken_limit}.")
    if best:
        of_best = _Comparison.of(paired(initial, best))
        beats_start = _beats(best, initial, num_candidates) and of_best.outcome == _BETTER
        final_suffices = outcome == _BETTER and not broken_limit and not _beats(best, final, num_candidates)
        if beats_start and not of_best.fallen_judges and not final_suffices:
            use = "best"
            reached = format(of_best.change["final"], _form(of_best.metric))
            notes.append(f"best/ reached {reached}. That is optimistic, because these prompts also selected it.")
        elif use == "initial":
            notes.append("best/ is not clearly better than the initial model.")

    next_step, causes = _next_step(result, use, metrics, stopped_by)
    finding = f"The held-out {result.metric} {describe_course(result.change, _form(result.metric))}."
    return {
        "outcome": outcome,
        "use": use,
        "next_step": next_step,
        "metric": result.metric,
        "change": result.change,
        "smallest_gain": _smallest_gain(result),
        "fallen_judges": result.fallen_judges,
        "finding": finding if result.change["num_prompts"] else "",
        "notes": [*notes, *causes],
        "warning": _warning(result, use) or (_suspicion(result, metrics) if use == "initial" else None),
    }


def verdict_of_run(run: Path, summary: Mapping[str, Any]) -> Verdict | None:
    """Return the verdict in a run's summary, or decide it from the run's files if the summary has none.

    Returns None for a run without held-out responses before and after training, such as one of `raft sft`.
    """
    stored = summary.get("verdict")
    has_texts = isinstance(stored, dict) and all(isinstance(stored.get(key), str) for key in _TEXT_KEYS)
    if has_texts and isinstance(summary["verdict"].get("notes"), list):
        return dict(summary["verdict"])

    def responses(iteration: object) -> list[Sample]:
        if not isinstance(iteration, int):
            return []
        file = run / f"held_out/{iteration:04d}.jsonl"
        return list(read_samples(file)) if file.is_file() else []

    last, best, stopped = (summary.get(key) for key in ("num_iterations", "best_iteration", "stopped"))
    initial, final = responses(0), responses(last)
    if not initial or not final:
        return None
    iterations = read_metrics(run / "metrics.jsonl").iterations
    metrics = {iteration: row for iteration, row in iterations.items() if iteration <= summary["num_iterations"]}
    rule = stopped.get("rule") if isinstance(stopped, dict) else None
    return decide_verdict(initial, final, [] if best in (0, last) else responses(best), metrics, rule)


def _metric(pairs: Sequence[Pair]) -> str:
    return "accuracy" if any(before.correct is not None for before, _ in pairs) else "reward"


def _score(sample: Sample, metric: str) -> float | None:
    return sample.correct if metric == "accuracy" else sample.reward


def _form(metric: str) -> str:
    return ".1%" if metric == "accuracy" else ".3f"


def _direction(change: Change) -> int:
    """Return 1 for a measurable rise, -1 for a measurable fall, and otherwise 0."""
    bounds = plausible_range(change["ci95"], change["difference"], change["num_prompts"])
    return 0 if bounds is None else int(bounds[0] > 0) - int(bounds[1] < 0)


def _beats(best: Sequence[Sample], other: Sequence[Sample], num_candidates: int) -> bool:
    """Whether ``best/`` beats another model by more than its selection explains.

    The highest of N evaluations of equally good models is high by chance, so the interval is widened (Bonferroni).
    """
    pairs = paired(other, best)
    metric = _metric(pairs)
    differences = differences_per_prompt(pairs, lambda sample: _score(sample, metric))
    if len(differences) < MIN_PAIRS:
        return False
    low, _ = paired_bootstrap_interval(differences, confidence=1 - 0.05 / num_candidates)
    return low > 0


def _smallest_gain(result: _Comparison) -> float | None:
    """Estimate the gain at which the 95% interval would start at zero; None if the scores do not show their noise."""
    change = result.change
    if change["num_prompts"] < MIN_PAIRS:
        return None
    margin = float(change["difference"] - change["ci95"][0]) if change["ci95"] else None
    if result.metric == "accuracy":
        return max(margin or 0.0, _FEWEST_GAINED / int(change["num_prompts"]))
    return margin


def _notes(result: _Comparison) -> list[str]:
    """Say what qualifies the outcome: judges that fell, and what the held-out prompts cannot show."""
    notes, count = _judge_notes(result), result.change["num_prompts"]
    if result.lost_scores:
        num_lost = result.num_scored_before - count
        notes.append(f"{num_lost} of {result.num_scored_before} held-out responses have no score after training.")
    elif count < MIN_PAIRS:
        notes.append(
            f"A verdict needs {MIN_PAIRS} held-out prompts with scores, and this run has {count}: "
            "see --eval_dataset_path."
        )
    elif result.outcome == _UNCHANGED:
        gain = _smallest_gain(result)
        if gain is None:
            notes.append(f"None of the {count} held-out prompts changed its reward.")
        else:
            size = f"{100 * gain:.1f} points" if result.metric == "accuracy" else f"{gain:.2g}"
            notes.append(f"These {count} prompts can only show gains of more than about {size}.")
    return notes


def _judge_notes(result: _Comparison) -> list[str]:
    notes = [
        f"The held-out judge {name} {describe_course(result.judges[name], '.3f')}." for name in result.fallen_judges
    ]
    if notes and _direction(result.change) > 0:
        notes.append("The policy may be exploiting the reward.")
    return notes


def _warning(result: _Comparison, use: str) -> str | None:
    """Describe a loss in sentences that need no context, for the model card, `raft merge` and `raft push`."""
    if result.outcome != _WORSE and not result.fallen_judges:
        return None
    opening = "Training made the model worse" + ("." if result.outcome == _WORSE else " in one respect.")
    evidence = _judge_notes(result)
    if _direction(result.change) < 0:
        course = describe_course(result.change, _form(result.metric))
        difference = describe_difference(result.change, in_points=result.metric == "accuracy")
        evidence.insert(0, f"The held-out {result.metric} {course} ({difference}).")
    instead = {"initial": ["Use the model that the run started from."], "best": ["Use the run's best/."], "final": []}
    return " ".join([opening, *evidence, *instead[use]])


def _suspicion(result: _Comparison, metrics: Mapping[int, Mapping[str, Any]]) -> str | None:
    """Describe a loss that too few held-out prompts show, if the training samples show it too."""
    if not (result.outcome == _UNKNOWN and result.change["difference"] < 0 and training_warning(metrics)):
        return None
    course = describe_course(result.change, _form(result.metric))
    return (
        f"Training made the model worse, it seems. Its training samples got worse, and the held-out {result.metric} "
        f"{course} on {result.change['num_prompts']} prompts. Use the model that the run started from."
    )


def _next_step(
    result: _Comparison, use: str, metrics: Mapping[int, Mapping[str, Any]], stopped_by: str | None
) -> tuple[str, list[str]]:
    """Choose what to do next, and give the causes that speak for it."""
    if use != "initial":
        return "chat", []
    if result.outcome == _UNKNOWN:
        return ("smaller_steps" if training_warning(metrics) else "drift"), []
    if result.outcome == _WORSE:
        return ("smaller_steps" if _direction(result.change) < 0 else "drift"), []
    if training_warning(metrics):
        return "smaller_steps", ["The training samples got worse during the run."]
    if causes := list(causes_of_no_change(list(metrics.values()))):
        return causes[-1][0], [text for _, text in causes]
    return {"falling": "smaller_steps", "level": "probe"}.get(stopped_by or "", "longer"), []

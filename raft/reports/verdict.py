"""The verdict of an on-policy run: whether training helped, at what cost, which model to use, and what to do next.

:func:`decide_verdict` is the only place that decides. ``summary.json`` stores its result, which names no path, so that
a run can move and its card can be published. ``raft.reports.verdict_text`` formats it for each reader.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from raft.analysis.drift.run import drift_summary
from raft.analysis.drift.text import printable
from raft.functional._outcome import BETTER, UNCHANGED, UNKNOWN, WORSE, outcome_of
from raft.functional.statistics import MIN_PAIRS, mean_interval, plausible_range
from raft.functional.stopping import HeldOutResult, Limits, violated_limit
from raft.functional.text_features import FILLED
from raft.reports._verdict.balance import Balance, change_of, course
from raft.reports._verdict.doubts import doubts_about_gain
from raft.reports._verdict.measure_table import number_format
from raft.reports._verdict.sources import Sources
from raft.reports.changes import NEARLY_ALL, causes_of_no_change, describe_difference, paired
from raft.reports.decline import training_warning
from raft.reports.metrics_log import number, read_metrics
from raft.rollout._evidence import Score, differences_per_prompt
from raft.rollout.samples import Sample, read_samples
from raft.runs._stored_run import settings_and_sources

Verdict = dict[str, Any]
"""docs/run_directory.md lists the keys."""
_Metrics = Mapping[int, Mapping[str, Any]]

_TEXT_KEYS = ("outcome", "use", "next_step", "finding")
_FEWEST_GAINED = 4  # prompts that must become correct, even if none becomes wrong, for an interval above zero
# At its budget, a run swings around it for several iterations: see benchmarks/verdicts.md.
_HELD_BACK, _NUM_RECENT = 0.1, 8  # fraction of the trained tokens beyond --kl_budget, in the last N iterations
_UNMEASURED_SHAPES = ("empty", FILLED)  # the comparison has rows for the drift watch's other shapes


def decide_verdict(
    initial: Sequence[Sample],
    final: Sequence[Sample],
    best: Sequence[Sample],
    metrics: _Metrics,
    stopped_by: str | None = None,
    *,
    settings: Mapping[str, Any] | None = None,
    alarms: Sequence[Mapping[str, Any]] = (),
    prompts: Mapping[str, int] | None = None,
    best_iteration: int | None = None,
) -> Verdict:
    """Decide the verdict of a run from its records.

    Args:
        initial, final: the held-out responses before and after training.
        best: those of ``best/``; empty unless it is an earlier model than ``final/``.
        metrics: by iteration, up to the last one.
        stopped_by: the rule that ended the run early, if any.
        settings: the run's flags, which name its rewards, its judges and its limits.
        alarms: those of the drift watch at the end of the run.
        prompts: the ``num_drawn`` of the run's ``num_available`` training prompts.
        best_iteration: that of ``best``, whose metrics say how far it has moved.
    """
    sources = Sources.of(settings or {})

    def compared(samples: Sequence[Sample], iteration: int) -> Balance:
        rows = metrics.get(0, {}), metrics.get(iteration, {})
        # A model's own samples are those of the next iteration.
        raised = [alarm for alarm in alarms if not number(alarm.get("first_iteration")) > iteration + 1]
        return Balance(paired(initial, samples), sources, metrics=rows, alarms=raised)

    result = compared(final, max(metrics, default=0))
    doubts_about = partial(doubts_about_gain, final=final, last=result.metrics[1])
    doubts = [*doubts_about(result)]
    outcome, main = UNKNOWN if doubts else result.outcome, result.main

    # With too few prompts for a verdict, the plain difference is the only evidence.
    seems_fine = outcome == UNKNOWN and not result.num_lost and not main.difference < 0
    use = "final" if outcome == BETTER or seems_fine else "initial"
    notes = [*_weak_reward(metrics), *_overlap(metrics, len(initial), main.key), *doubts]
    notes += [*result.notes, *_limitations(result)]
    broken_limit = _broken_limit(metrics, settings or {}) if use == "final" else None
    if broken_limit:
        use = "initial"
        notes.append(f"final/ breaks your limit: {broken_limit}.")
    costs, of_best = result.costs, compared(best, best_iteration or 0)
    good_final = result if (use, outcome) == ("final", BETTER) else None
    if best and not any(doubts_about(of_best)) and _recommends_best(of_best, good_final, metrics):
        use, costs = "best", of_best.costs
        notes.append(_about_best(of_best, result))
    elif best and use == "initial":
        notes.append("best/ is not clearly better than the initial model.")

    next_step, causes = _next_step(result, use, bool(costs), metrics, stopped_by)
    is_explained = any(cost.measure.key in ("repeating", "distinct_2", "same_answer") for cost in result.costs)
    if use == "final" and not is_explained and (habit := _habit(alarms)):
        next_step, causes = "drift" if next_step == "chat" else next_step, [habit]
    elif habit := _habit([alarm for alarm in alarms if alarm.get("feature") == FILLED]):
        notes.append(habit)
    is_plain_gain = (next_step, use, outcome) == ("chat", "final", BETTER) and not (best or stopped_by)
    if is_plain_gain and (reason := _reason_to_train_on(prompts, metrics, main.key)):
        next_step, causes = "longer", [reason]
    if outcome == BETTER and (limit := _anchor_limit(metrics, settings or {}, bool(result.costs or broken_limit))):
        notes.append(limit)
        if next_step == "longer":
            next_step, causes = "chat", []
    if next_step in ("longer", "larger_steps") and _weak_reward(metrics):  # more training cannot mend the reward
        next_step, causes = "drift", []
    warning = _warning(result, use) or (broken_limit and f"Training made the model break your limit: {broken_limit}.")
    return {
        "outcome": outcome,
        "use": use,
        "next_step": next_step,
        "metric": main.key,
        "change": change_of(main),
        "smallest_gain": _smallest_gain(result),
        "fallen_judges": _fallen_judges(result),
        "costs": [cost.as_json() for cost in result.costs],
        "finding": result.finding,
        "notes": [*notes, *causes],
        "warning": warning or (_suspicion(result, metrics) if use == "initial" else None),
    }


def verdict_of_run(run: Path, summary: Mapping[str, Any]) -> Verdict | None:
    """Return the verdict in a run's summary, or decide it from the run's files.

    Releases up to 1.0.0 stored none, or one that had not weighed the costs. Returns None for a run with neither a
    verdict nor held-out responses before and after training.
    """
    stored = summary.get("verdict")
    has_texts = isinstance(stored, dict) and all(isinstance(stored.get(key), str) for key in _TEXT_KEYS)
    stored = dict(summary["verdict"]) if has_texts and isinstance(summary["verdict"].get("notes"), list) else None
    if stored and isinstance(stored.get("costs"), list):
        return stored

    def responses(iteration: object) -> list[Sample]:
        if not isinstance(iteration, int):
            return []
        file = run / f"held_out/{iteration:04d}.jsonl"
        return list(read_samples(file)) if file.is_file() else []

    last, best, stopped = (summary.get(key) for key in ("num_iterations", "best_iteration", "stopped"))
    initial, final = responses(0), responses(last)
    if not initial or not final:
        return stored
    iterations = read_metrics(run / "metrics.jsonl").iterations
    metrics = {iteration: row for iteration, row in iterations.items() if iteration <= summary["num_iterations"]}
    rule = stopped.get("rule") if isinstance(stopped, dict) else None
    drift = drift_summary(run, summary["num_iterations"])
    is_recent = bool(drift["iterations"]) and drift["iterations"][-1] >= summary["num_iterations"] - 1
    earlier = [] if best in (0, last) else responses(best)
    alarms = drift["alarms"] if is_recent else []
    settings = settings_and_sources(run)
    known: dict[str, Any] = {"settings": settings, "alarms": alarms, "prompts": summary.get("prompts")}
    return decide_verdict(initial, final, earlier, metrics, rule, best_iteration=best, **known)


def _fallen_judges(result: Balance) -> list[str]:
    keys = (cost.measure.key for cost in result.costs)
    return [key.removeprefix("judge/") for key in keys if key.startswith("judge/")]


def _broken_limit(metrics: _Metrics, settings: Mapping[str, Any]) -> str | None:
    """Describe the first of the user's limits for ``best/`` that the last model breaks."""
    if not metrics:
        return None

    def evaluation(row: Mapping[str, Any]) -> HeldOutResult:
        distinct, length, kl = (number(row.get(f"held_out/{key}")) for key in ("distinct-2", "length_mean", "kl"))
        return HeldOutResult(0, math.nan, None, distinct, length, None if math.isnan(kl) else kl)

    values = (number(settings.get(f"best_{name}")) for name in ("min_distinct_2", "max_kl", "max_length_ratio"))
    min_distinct_2, max_kl, max_length_ratio = (None if math.isnan(value) else value for value in values)
    limits = Limits(min_distinct_2, max_kl, max_length_ratio)
    first, last = metrics[min(metrics)], metrics[max(metrics)]
    return last.get("stopping/refused") or violated_limit(evaluation(last), evaluation(first), limits)


def _recommends_best(best: Balance, final: Balance | None, metrics: _Metrics) -> bool:
    """Whether ``best/`` beats the initial model, and ``final/`` if that is good too.

    Between two good models, correct answers count most, then costs, and then the score.
    """
    num_candidates = max(1, sum("held_out/reward_mean" in row for row in metrics.values()) - 1)
    initial, of_best = ([pair[side] for pair in best.pairs] for side in (0, 1))
    if best.outcome != BETTER or _fallen_judges(best) or not _beats(of_best, initial, best.score, num_candidates):
        return False
    if final is None:
        return True
    of_final = [after for _, after in final.pairs]
    if _beats(of_final, of_best, lambda sample: sample.correct, 1):
        return False
    if len(best.costs) != len(final.costs):
        return len(best.costs) < len(final.costs)
    return _beats(of_best, of_final, final.score, num_candidates)


def _about_best(best: Balance, final: Balance) -> str:
    score = f"{best.main.key} of {best.main.final:{number_format(vars(best.main))}}"
    costs = best.joined_costs or " without that cost" * bool(final.costs)
    return f"best/ has a held-out {score}{costs}. That is optimistic, because these prompts also selected it."


def _beats(best: Sequence[Sample], other: Sequence[Sample], score: Score, num_candidates: int) -> bool:
    """Whether ``best/`` beats another model by more than its selection explains.

    The highest of N evaluations of equally good models is high by chance, so the interval is widened (Bonferroni).
    """
    differences = differences_per_prompt(paired(other, best), score)
    interval = mean_interval(differences, num_candidates=num_candidates)
    return outcome_of(plausible_range(interval, fmean(differences or [0]), len(differences))) == BETTER


def _smallest_gain(result: Balance) -> float | None:
    """Estimate the gain at which the 95% interval would start at zero; None if the scores do not show their noise."""
    main = result.main
    if main.num_prompts < MIN_PAIRS:
        return None
    margin = main.difference - main.ci95[0] if main.ci95 else None
    return max(margin or 0.0, _FEWEST_GAINED / main.num_prompts) if main.key == "accuracy" else margin


def _weak_reward(metrics: _Metrics) -> list[str]:
    """Say if a reward model has learned too little for its scores to mean much."""
    doubt = metrics[max(metrics)].get("held_out/weak_reward") if metrics else None
    return [f"{doubt} A higher reward may not mean better responses, so read them."] if doubt else []


def _overlap(metrics: _Metrics, num_prompts: int, metric: str) -> list[str]:
    """Say if the model has seen held-out prompts, or may have."""
    if metrics and (count := number(metrics[max(metrics)].get("held_out/num_seen"))) > 0:
        seen = f"{count:.0f} of the {num_prompts} held-out prompts were in the model's training data"
        return [f"{seen}, so the {metric} on new prompts may be lower."]
    if str(metrics.get(0, {}).get("held_out/unknown_training")).startswith("warning: "):
        return ["The initial model stems from training that left no record, and may have seen these prompts."]
    return []


def _limitations(result: Balance) -> list[str]:
    """Say what the held-out prompts cannot show."""
    count, num_lost = result.main.num_prompts, result.num_lost
    if num_lost:
        return [f"{num_lost} of {count + num_lost} held-out responses have no score after training."]
    if count < MIN_PAIRS:
        needed = f"A verdict needs {MIN_PAIRS} held-out prompts with scores"
        return [f"{needed}, and this run has {count}: see --validation_split_percentage and --eval_dataset_path."]
    if result.outcome != UNCHANGED:
        return []
    gain = _smallest_gain(result)
    if gain is None:
        return [f"None of the {count} held-out prompts changed its reward."]
    size = f"{100 * gain:.1f} points" if result.main.key == "accuracy" else f"{gain:.2g}"
    return [f"These {count} prompts can only show gains of more than about {size}."]


def _habit(alarms: Sequence[Mapping[str, Any]]) -> str | None:
    """Describe the first alarm of the drift watch that neither a checker nor the comparison accounts for."""
    for alarm in alarms:
        kind, feature = str(alarm.get("kind")), printable(str(alarm.get("feature")))
        start, now = number(alarm.get("share_start")), number(alarm.get("share_now"))
        if now > start and not alarm.get("by_checker") and (kind != "shape" or feature in _UNMEASURED_SHAPES):
            return f"A habit has spread from {start:.0%} to {now:.0%} of the training samples: the {kind} '{feature}'."
    return None


def _anchor_limit(metrics: _Metrics, settings: Mapping[str, Any], has_costs: bool) -> str | None:
    """Say if the run has used up its budget of KL, so that more iterations would gain little."""
    shares, budget = list[float](), settings.get("kl_budget")
    for iteration in sorted(metrics)[-_NUM_RECENT:]:
        if metrics[iteration].get("held_out/kl_budget", budget) != budget:
            shares.clear()  # the run had another budget up to here
        elif not math.isnan(share := number(metrics[iteration].get("train/over_kl_budget"))):
            shares.append(share)
    if fmean(shares or [0]) < _HELD_BACK:
        return None
    beyond = f"Lately, {fmean(shares):.0%} of the trained text was beyond --kl_budget"
    limit = f"{beyond}, so the anchor probably limits the gain."
    if has_costs:
        return f"{limit} It has not prevented the costs."
    return f"{limit} A higher budget may allow more reward, at the price of less fluent and less varied text."


def _reason_to_train_on(prompts: Mapping[str, int] | None, metrics: _Metrics, metric: str) -> str | None:
    if not prompts or 2 * prompts["num_drawn"] >= prompts["num_available"] or not _grows(metrics, metric):
        return None
    used = f"{prompts['num_drawn']:,} of {prompts['num_available']:,} prompts"
    return f"It was still improving, and has used only {used}."


def _grows(metrics: _Metrics, metric: str) -> bool:
    """Whether a run that has improved was still improving in its second half, and has something left to learn."""
    key = "held_out/accuracy" if metric == "accuracy" else "held_out/reward_mean"
    scores = {iteration: number(row[key]) for iteration, row in metrics.items() if key in row}
    last = max(scores)
    if metric == "accuracy" and scores[last] >= NEARLY_ALL:
        return False
    if later := [score for iteration, score in scores.items() if last / 2 <= iteration < last]:
        return scores[last] > max(later)
    # Without an evaluation in between, the training samples tell.
    samples = [score for row in metrics.values() if not math.isnan(score := number(row.get("prompts/score_mean")))]
    third = len(samples) // 3
    return not third or fmean(samples[-third:]) > fmean(samples[-2 * third : -third])


def _warning(result: Balance, use: str) -> str | None:
    """Describe a loss in sentences that need no context, for the model card, `raft merge` and `raft push`."""
    if result.outcome != WORSE and not result.costs:
        return None
    main = result.main
    opening = "Training made the model worse" + ("." if result.outcome == WORSE else " in some respects.")
    difference = f" ({describe_difference(change_of(main), in_points=main.is_fraction)})" * (main.sign < 0)
    evidence = f"The held-out {main.key} {course(main)}{difference}{result.joined_costs}."
    instead = {"initial": ["Use the model that the run started from."], "best": ["Use the run's best/."], "final": []}
    return " ".join([opening, evidence, *instead[use]])


def _suspicion(result: Balance, metrics: _Metrics) -> str | None:
    """Describe a loss that too few held-out prompts show, if the training samples show it too."""
    main = result.main
    if not (result.outcome == UNKNOWN and main.difference < 0 and training_warning(metrics)):
        return None
    return (
        f"Training made the model worse, it seems. Its training samples got worse, and the held-out {main.key} "
        f"{course(main)} on {main.num_prompts} prompts. Use the model that the run started from."
    )


def _next_step(
    result: Balance, use: str, has_costs: bool, metrics: _Metrics, stopped_by: str | None
) -> tuple[str, list[str]]:
    """Choose what to do next, and give the causes that speak for it."""
    if has_costs and result.costs and result.main.sign > 0:
        return "counter_costs", []
    if use != "initial":
        return "chat", []
    causes = [*causes_of_no_change([*metrics.values()])]
    has_moved = all(step != "larger_steps" for step, _ in causes)  # otherwise a fall is chance
    are_samples_worse = has_moved and bool(training_warning(metrics))
    if result.trades_accuracy:
        return "drift", ["The reward may favour wrong responses. Check its parts, and their --reward_weights."]
    if result.outcome == UNCHANGED and result.costs:
        return "drift", []
    if result.outcome == BETTER:  # beyond the user's limit
        return "smaller_steps", []
    if result.outcome == UNKNOWN:
        return ("smaller_steps" if are_samples_worse else "drift"), []
    if result.outcome == WORSE:
        return ("smaller_steps" if has_moved and result.main.sign < 0 else "drift"), []
    if are_samples_worse:
        return "smaller_steps", ["The training samples got worse during the run."]
    if causes:
        return causes[-1][0], [text for _, text in causes]
    return {"falling": "smaller_steps", "level": "probe"}.get(stopped_by or "", "longer"), []

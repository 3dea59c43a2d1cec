"""The top of the HTML report: the result in one sentence, an example response, and the before/after comparison."""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import PurePath
from statistics import fmean
from typing import Any

from raft.algorithms.loop.metrics import reward_is_verdict
from raft.evaluation.accuracy import describe_constant, mistakes_in
from raft.evaluation.changes import Pair, describe_difference
from raft.evaluation.offline_summary import seen_caveat, steps_to_average
from raft.evaluation.page.records import Records, clipped, rounded
from raft.evaluation.run_warnings import held_out_warning, training_warning
from raft.evaluation.verdict.costs import Balance, Cost
from raft.evaluation.verdict.measures import (
    cells,
    change_of,
    course,
    is_finished,
    is_repeating,
    is_stuck,
    repetition,
    skill_rows,
)
from raft.evaluation.verdict.next_step import remedy_for
from raft.evaluation.verdict.text import outcome_label, short_warning, verdict_advice
from raft.functional.statistics import describe_interval, wilson_interval
from raft.functional.words import split_words
from raft.rollout.samples import Sample

MAX_CHARACTERS = 320  # of each text of the example
# The metrics that can state a run's result, most informative first.
_SUBJECTS = {
    "held_out/accuracy": "held-out accuracy",
    "held_out/reward_mean": "held-out reward",
    "eval/accuracy": "accuracy on held-out pairs",
    "eval/loss": "held-out loss",
    "train/loss": "training loss",
}
_TRAINING_KEYS = {"held_out/accuracy": "samples/accuracy", "held_out/reward_mean": "reward/all_mean"}


def headline(run: Records) -> dict[str, Any]:
    """Return the ``sentence``, its ``details``, the ``key`` of the metric that it is about, and an ``example``."""
    pairs, iterations, main = run.pairs, [*run.held_out_files()], run.balance.main
    if not main.num_prompts:
        return _headline_from_metrics(run) | {"example": None}
    key = "held_out/accuracy" if main.key == "accuracy" else "held_out/reward_mean"
    difference = describe_difference(change_of(main), in_points=main.is_fraction)
    details = [f"Against {_initial_model(run)}, on {_count(main.num_prompts, 'held-out prompt')}: {difference}."]
    if run.labels:
        details.append(describe_constant({label.name: label.num_prompts for label in run.labels}))
    before, after = (mistakes_in(pair[side] for pair in pairs) for side in (0, 1))
    if before or after:
        details.append(f"Mistakes before: {before or 'none'}. After: {after or 'none'}.")
    duration = _count(iterations[-1] - iterations[0], "iteration")
    text = f"{_SUBJECTS[key]} {course(main)} in {duration}{run.balance.joined_costs}"
    is_verdict = reward_is_verdict([sample for pair in pairs for sample in pair])
    example_pair = example(pairs, is_verdict=is_verdict, names=("Before", "After"))
    return {"sentence": _sentence(run, text), "details": " ".join(details), "key": key, "example": example_pair}


def verdict_box(run: Records) -> dict[str, Any] | None:
    """Return a finished run's ``outcome``, ``notes``, ``warning`` and advice. An unfinished run has only a warning."""
    verdict = run.verdict
    if verdict is None:
        num_evaluations = len(run.held_out_files()) - 1
        warning = held_out_warning(run.pairs, num_evaluations) or training_warning(run.metrics.iterations)
        return {"warning": f"Warning: {warning}."} if warning else None
    # Only offline verdicts have a "command". The finding of raft align or raft ppo is already in the headline.
    finding = [verdict["finding"]] if "command" in verdict else []
    box = {"outcome": outcome_label(verdict), "notes": " ".join(map(str, [*finding, *verdict["notes"]]))}
    # The headline already lists the costs of a better model.
    if verdict.get("warning") and not (verdict["outcome"] == "better" and run.balance.costs):
        box["warning"] = f"Warning: {short_warning(verdict, 'final/')}."
    return box | verdict_advice(run.path, run.summary, verdict)


def _initial_model(run: Records) -> str:
    parts = [part for part in PurePath(str(run.config.get("model_name_or_path") or "")).parts if part != "final"]
    return f"{parts[-1]} before this run" if parts else "the model before this run"


def _headline_from_metrics(run: Records) -> dict[str, Any]:
    """State the result from the logged metrics, for a run without held-out responses from before and after."""
    key = next((key for key in _SUBJECTS if _points(run, key)), None)
    if key is None:
        return {"sentence": "The run has no measurements yet.", "details": "", "key": None}
    points, unit = _points(run, key), "iteration" if key.startswith("held_out/") else "step"
    end, value = points[-1]
    if len(points) == 1:
        when = f"at {unit} {end}" if end else "before training"
        sentence, details = f"The {_SUBJECTS[key]} was {value:{_format(key)}} {when}.", "There is no later evaluation."
        if key in _TRAINING_KEYS and len(_points(run, _TRAINING_KEYS[key])) > 1:
            details += f" On the training samples, it {_trend(run, _TRAINING_KEYS[key])}."
    elif key == "eval/accuracy":  # the initial accuracy means nothing: the head is random, or all DPO pairs tie
        sentence, details = _sentence(run, f"{_SUBJECTS[key]} is {value:.1%} after {_count(end, unit)}"), ""
    else:
        sentence, details = _sentence(run, f"{_SUBJECTS[key]} {_trend(run, key)} in {_count(end, unit)}"), ""
    if key == "eval/loss" and run.command == "sft" and len(points) > 1:
        details = (
            f"The first value is that of {_initial_model(run)}. " * (points[0][0] == 0)
            + "A loss does not show how many responses are right. raft evaluate measures that, and writes its own page."
        )
        if isinstance(task_result := run.summary.get("evaluation"), str):
            sentence, details = task_result, f"{sentence} The responses are in the run's evaluation/report.html."
    if key == "train/loss":
        details = "Nothing was held out, so this does not show how well the model generalises."
        if (count := steps_to_average(len(points))) > 1:
            details += f" Each figure is the mean of {count} logged steps."
    num_pairs = int(rounded(run.summary.get("num_held_out_pairs")) or 0)
    if key == "eval/accuracy" and num_pairs > 0 and 0 <= value <= 1:
        interval = wilson_interval(value * num_pairs, num_pairs)
        level = "above chance" if interval[0] > 0.5 else "not measurably above chance"
        details = (
            f"That is {level}: {describe_interval(interval, num_pairs, form='.1%')} on {_count(num_pairs, 'pair')}."
        )
    return {"sentence": sentence, "details": f"{details} {seen_caveat(run.summary)}".strip(), "key": key}


def _points(run: Records, key: str) -> list[tuple[int, float]]:
    positions, values = run.metrics.series("steps" if key.startswith(("eval/", "train/")) else "iterations", key)
    return [(position, value) for position, value in zip(positions, values, strict=True) if math.isfinite(value)]


def _trend(run: Records, key: str) -> str:
    values = [value for _, value in _points(run, key)]
    count = steps_to_average(len(values)) if key == "train/loss" else 1
    return f"went from {fmean(values[:count]):{_format(key)}} to {fmean(values[-count:]):{_format(key)}}"


def example(pairs: Sequence[Pair], *, is_verdict: bool, names: tuple[str, str]) -> dict[str, Any] | None:
    """Choose a typical example: the median of the prompts whose reward moved in the same direction as the mean."""
    scored = [
        (new.reward - old.reward, old, new) for old, new in pairs if old.reward is not None and new.reward is not None
    ]
    if not scored:
        return None
    scored.sort(key=lambda entry: entry[0])
    has_fallen = sum(entry[0] for entry in scored) < 0
    risen, fallen = [entry for entry in scored if entry[0] > 0], [entry for entry in scored if entry[0] < 0]
    typical = (fallen if has_fallen else risen) or scored
    _, *chosen = typical[len(typical) // 2]
    note = f"Of {_count(len(scored), 'response')}, {len(risen)} "
    if is_verdict:
        note += f"became correct and {len(fallen)} wrong."
    else:
        note += f"got a higher reward and {len(fallen)} a lower one."
        note += f" This is the median of the {'lower' if has_fallen else 'higher'} ones." * (typical is not scored)
    before, after = (graded(sample, is_verdict=is_verdict) for sample in chosen)
    return {"note": note, "names": names, "before": before, "after": after}


def graded(sample: Sample, *, is_verdict: bool, limit: int = MAX_CHARACTERS) -> dict[str, Any]:
    """Return a sample's ``prompt``, ``response`` and ``grade`` as texts, and any judges' ``reasons``."""
    grades = {True: ["correct"], False: ["wrong"], None: []}[sample.correct]
    if sample.reward is not None and not is_verdict:
        grades.append(f"reward {sample.reward:.3f}")
    last_message = sample.prompt.messages[-1]["content"] if sample.prompt.messages else ""
    texts = {"prompt": last_message, "response": sample.shown}
    fields: dict[str, Any] = {name: clipped(text, limit)[0] for name, text in texts.items()}
    fields |= {"reasons": sample.judge_reasons} if sample.judge_reasons else {}
    return {"grade": ", ".join(grades) or "no reward"} | fields


def _sentence(run: Records, text: str) -> str:
    return f"The {text}." if run.summary else f"So far, the {text}."


def _format(key: str) -> str:
    return ".1%" if key.endswith("accuracy") else ".3f"


def _count(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"


# ----------------------------------------------------------------------------------------------------------------------
# The comparison table, and an example of each cost (regression), for the pages of a run and of `raft evaluate`.

_MAX_CHARACTERS = 700  # of a response; repetition often starts late
_PHRASE_WORDS = 3


def comparison_table(
    balance: Balance,
    names: Sequence[str] = ("before", "after"),
    skills: Mapping[str, Mapping[str, float]] | None = None,
) -> dict[str, Any]:
    """Return the table's ``head`` and ``rows``. Each row has its ``cells`` and the flag ``is_cost``."""
    rows, cost_keys = [*balance.as_json(), *skill_rows(skills or {})], {cost.measure.key for cost in balance.costs}
    head, *body = cells(rows, names=names)
    flags = (row["key"] in cost_keys and row["part"] is None for row in rows)
    return {"head": head, "rows": [{"cells": row, "is_cost": flag} for row, flag in zip(body, flags, strict=True)]}


def cost_cards(
    balance: Balance, names: Sequence[str] = ("Before", "After"), settings: Mapping[str, Any] | None = None
) -> list[dict[str, Any]]:
    """Return the ``title`` and ``example`` of each cost, and a ``remedy`` if a run's ``settings`` are given."""
    cards = []
    for cost in balance.costs:
        pair, note = _cost_example(cost, balance)
        before, after = (graded(sample, is_verdict=False, limit=_MAX_CHARACTERS) for sample in pair)
        remedy = f"To counter it, {remedy_for(cost.as_json(), settings).text}." if settings else None
        example = {"note": note, "names": names, "before": before, "after": after}
        cards.append({"title": f"{cost.text[0].upper()}{cost.text[1:]}.", "example": example, "remedy": remedy})
    return cards


def _cost_example(cost: Cost, balance: Balance) -> tuple[Pair, str]:
    """Choose a typical pair of responses that shows a cost, and say how it was chosen."""
    pairs, (kind, _, name) = balance.pairs, cost.measure.key.partition("/")
    if kind in ("distinct_2", "same_answer", "kl", "perplexity"):
        return _with_spreading_phrase(pairs)
    if cost.details.get("is_stuck"):  # a loop without spaces repeats no phrase
        return _median_worse_pair(pairs, lambda sample: float(is_stuck(sample)), "is now stuck")
    if kind == "repeating":
        newly_repeating = [pair for pair in pairs if is_repeating(pair[1]) and not is_repeating(pair[0])]
        return _median_worse_pair(newly_repeating, lambda sample: repetition(sample.response), "began to repeat itself")
    if kind == "finished":
        return _median_worse_pair(pairs, lambda sample: -float(is_finished(sample)), "is now cut off")
    sign = 1 if cost.measure.difference > 0 else -1
    if kind == "length":
        return _median_worse_pair(pairs, lambda sample: sign * len(sample.text), f"became {cost.measure.direction}")
    find_sources = balance.sources.judges_in if kind == "judge" else balance.sources.rewards_in
    source = next(
        candidate for candidate in find_sources([sample for pair in pairs for sample in pair]) if candidate.name == name
    )
    scored = [pair for pair in pairs if None not in map(source.score, pair)]
    return _median_worse_pair(
        scored, lambda sample: sign * (source.score(sample) or 0.0), f"got a worse score from {name}"
    )


def _median_worse_pair(pairs: Sequence[Pair], badness: Callable[[Sample], float], change: str) -> tuple[Pair, str]:
    """Choose the median of the pairs in which the second response is worse."""
    changes = sorted(((badness(after) - badness(before), i) for i, (before, after) in enumerate(pairs)))
    worse = [i for size, i in changes if size > 0] or [i for _, i in changes]
    return pairs[worse[len(worse) // 2]], f"On {len(worse)} prompts, the response {change}. This one is typical."


def _with_spreading_phrase(pairs: Sequence[Pair]) -> tuple[Pair, str]:
    """Find the phrase that has spread to the most responses, and a pair where only the later response has it."""

    def phrases(sample: Sample) -> dict[str, None]:
        words = split_words(sample.response[:_MAX_CHARACTERS])
        return dict.fromkeys(
            " ".join(words[i : i + _PHRASE_WORDS]) for i in range(max(1, len(words) - _PHRASE_WORDS + 1))
        )

    phrase_pairs = [(phrases(before), phrases(after)) for before, after in pairs]
    counts_before, counts_after = (Counter(phrase for pair in phrase_pairs for phrase in pair[i]) for i in (0, 1))
    phrase = max(counts_after, key=lambda phrase: counts_after[phrase] - counts_before[phrase])
    index = max(range(len(pairs)), key=lambda i: (phrase in phrase_pairs[i][1], phrase not in phrase_pairs[i][0]))
    return pairs[
        index
    ], f"'{phrase}' is in {counts_after[phrase]} of {len(pairs)} responses, and was in {counts_before[phrase]}."

"""The summary section of the HTML report: settings and results of each run, and a comparison of runs."""

import json
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from statistics import mean
from typing import Any

from raft.evaluation.changes import same_rows
from raft.evaluation.metrics_log import learning_curve
from raft.evaluation.page.records import Prompt, Records, Row, messages, rounded
from raft.functional.statistics import MIN_PAIRS, mean_interval, score_interval, value_per_cluster
from raft.rollout.samples import Sample, read_samples

Fact = tuple[str, str]

# Label and flags of each displayed setting.
_SETTINGS: tuple[tuple[str, tuple[str, ...]], ...] = (
    ("Model", ("model_name_or_path",)),
    ("Reward", ("reward",)),
    ("Reward combination", ("reward_combination",)),
    ("Held-out judges", ("judge",)),
    ("Data", ("dataset_path",)),
    ("Held-out data", ("eval_dataset_path",)),
    ("Algorithm", ("algorithm",)),
    ("Selection", ("collection_strategy",)),
    ("Responses kept (b)", ("raft_batch_size",)),
    ("Samples per prompt (k)", ("num_samples_per_prompt",)),
    ("Temperature", ("temperature",)),
    ("Maximum response length", ("output_max_length",)),
    ("Learning rate", ("learning_rate", "lr_scheduler_type")),
    ("Epochs", ("num_train_epochs",)),
    ("Precision", ("dtype",)),
    ("LoRA rank", ("lora_r",)),
    ("Seed", ("seed",)),
)
# Labels of the displayed results, most important first.
_RESULTS = {
    "held_out/accuracy": "Correct held-out answers",
    "held_out/reward_mean": "Held-out reward",
    "held_out/distinct-2": "distinct-2",
    "held_out/length_mean": "Tokens per response",
    "held_out/eos_share": "Finished responses",
    "held_out/perplexity": "Perplexity of held-out texts",
    "eval/accuracy": "Held-out accuracy",
    "eval/loss": "Held-out loss",
    "eval/perplexity": "Held-out perplexity",
    "train/loss": "Training loss",
}
RESULT_LABELS = tuple(_RESULTS.values())
FACT_LABELS = (*(label for label, _ in _SETTINGS), "Stopped early", "Last log entry", "Duration", "Hardware",
               "Versions", "Commit")  # fmt: skip


def facts(records: Records) -> list[Fact]:
    """Return the recorded settings and environment as labels and texts."""
    settings = []
    for label, flags in _SETTINGS:
        if label == "LoRA rank" and not records.config.get("use_lora"):
            continue
        if label == "Reward combination" and records.config.get("reward_combination") == "sum":
            continue
        if label == "Reward" and not _list_setting(records.config, "reward"):
            flags = ("reward_model_or_path",)
        values = [
            _format_setting(records.config[flag]) for flag in flags if records.config.get(flag) not in (None, "", [])
        ]
        if values:
            settings.append((label, ", ".join(values)))
    return settings + _environment(records)


def _environment(records: Records) -> list[Fact]:
    environment, packages = records.environment, records.environment.get("packages")
    packages = packages if isinstance(packages, dict) else {}
    versions = [f"raft {environment['raft']}"] if environment.get("raft") else []
    versions += [f"{name} {packages[name]}" for name in ("torch", "transformers", "deepspeed") if packages.get(name)]
    gpus = environment.get("gpus")
    hardware = ", ".join(map(str, gpus)) if isinstance(gpus, list) and gpus else ""
    if not hardware and environment.get("cpu_count"):
        hardware = f"{environment['cpu_count']} CPU cores"
    if hardware and environment.get("world_size", 1) != 1:
        hardware += f", {environment['world_size']} processes"
    times = [float(row["time"]) for axis in ("iterations", "steps") for row in getattr(records.metrics, axis).values()
             if rounded(row.get("time")) is not None]  # fmt: skip
    seconds = records.summary.get("seconds")
    total = seconds.get("total") if isinstance(seconds, dict) else None
    stopped = records.summary.get("stopped")
    return [
        (label, text)
        for label, text in (
            ("Stopped early", str(stopped.get("reason") or "") if isinstance(stopped, dict) else ""),
            (
                "Last log entry",
                f"{datetime.fromtimestamp(max(times), UTC):%Y-%m-%d %H:%M} UTC" if times else "",
            ),
            (
                "Duration",
                _duration(total if rounded(total) is not None else max(times, default=0) - min(times, default=0)),
            ),
            ("Hardware", hardware),
            ("Versions", ", ".join(versions)),
            ("Commit", str(environment.get("commit") or "")[:12]),
        )
        if text
    ]


def results(records: Records) -> list[Row]:
    """Return the first and last value of every main metric, in the order of the page.

    A row has ``key, label, before, after, axis`` and ``where`` (the first and last iteration or step); the held-out
    reward of a finished run also has ``difference, ci95, num_prompts``.
    """
    rows: list[Row] = []
    for key, label in _RESULTS.items():
        repeats_accuracy = key == "held_out/reward_mean" and records.summary.get("reward_is_verdict")
        if repeats_accuracy or key in records.idle_metrics:
            continue
        for axis in ("iterations", "steps"):
            positions, values = records.metrics.series(axis, key)
            points = [(position, value) for position, value in zip(positions, values, strict=True) if value == value]
            if points and not (axis == "steps" and any(row["key"] == key for row in rows)):
                (first, before), (last, after) = points[0], points[-1]
                row = {"key": key, "label": label, "before": before, "after": after, "where": [first, last]}
                rows.append(row | {"axis": axis})
    reward = records.summary.get("held_out_reward")
    reward_row = next((i for i, row in enumerate(rows) if row["key"] == "held_out/reward_mean"), None)
    if isinstance(reward, dict) and reward_row is not None:
        rows[reward_row] |= {name: reward[name] for name in ("difference", "ci95", "num_prompts") if name in reward}
        if any(map(records.summary.get, ("held_out_prompts_changed", "num_unscored"))):  # means of the paired prompts
            rows[reward_row] |= {"before": reward.get("initial"), "after": reward.get("final")}
        if rounded(reward.get("num_prompts")) is not None and reward["num_prompts"] < MIN_PAIRS:
            rows[reward_row]["ci95"] = None  # older runs may have stored an interval for too few prompts
    return rows


def comparison(runs: Sequence[Records]) -> dict[str, Any] | None:
    """Compare the held-out rewards of runs on their common prompts; None if fewer than two runs have any.

    Returns:
        ``num_prompts``, and ``rows`` with each run's mean reward ``before`` and ``after``, and ``versus``: other run ->
        mean paired difference to its final reward, with 95% interval.
    """
    if len(runs) < 2:
        return None
    by_run = {i: _first_and_last(run) for i, run in enumerate(runs) if run.held_out_files()}
    common = (
        sorted(set.intersection(*(set(before) & set(after) for before, after in by_run.values()))) if by_run else []
    )
    if len(by_run) < 2 or not common:
        return None
    rows = []
    for i, (before, after) in by_run.items():
        versus = {}
        for j, (_, other_after) in by_run.items():
            if j != i:
                differences = value_per_cluster(
                    (key[0], after[key] - other_after[key]) for key in common
                )  # prompts may repeat
                versus[j] = {"difference": _mean(differences), "ci95": mean_interval(differences)}
        rows.append({"run": i, "before": _mean([before[key] for key in common]),
                     "after": _mean([after[key] for key in common]), "versus": versus})  # fmt: skip
    return {"num_prompts": len(common), "rows": rows}


def same_rewards(runs: Sequence[Records]) -> bool:
    """Whether the held-out rewards of all runs have the same scale.

    With ``batch`` normalisation, the responses before training set the scale. Runs with the same seed must then have
    equal initial rewards. Runs with different seeds only need the same policy and the same prompts.
    """
    if len(runs) < 2:
        return True
    scales, by_seed = set(), defaultdict(set)
    for run in runs:
        if run.held_out_files():
            before = _first_and_last(run)[0]
            scales.add(_reward_scale(run.config, []))
            by_seed[run.config.get("seed")].add(_reward_scale(run.config, [before[key] for key in sorted(before)]))
    return max(map(len, (scales, *by_seed.values()))) < 2


def _reward_scale(config: Mapping[str, Any], initial_rewards: Sequence[float]) -> str:
    """Describe the scale of a run's held-out rewards: sources, weights and normalisation.

    Args:
        config: settings of the run, of any version.
        initial_rewards: held-out rewards before training, whose mean and std ``batch`` normalisation uses.
    """
    sources = _list_setting(config, "reward") or [config.get("reward_model_or_path")]
    weights = _list_setting(config, "reward_weights") or [1.0] * len(sources)
    normalizations = _list_setting(config, "reward_normalization") or ["none"]
    normalizations = normalizations * len(sources) if len(normalizations) == 1 else normalizations
    other_settings = [config.get("reward_combination") or "sum"]
    other_settings += [config.get(flag) for flag in ("reward_base_model", "reward_contract")]
    if "batch" in normalizations:
        other_settings += [config.get(flag) for flag in ("model_name_or_path", "eval_dataset_path", "eval_temperature")]
        other_settings += initial_rewards
    parts = (sources, weights, normalizations, other_settings)
    return "; ".join(_format_setting(list(part)) for part in parts)


def _list_setting(config: Mapping[str, Any], flag: str) -> list[Any]:
    value = config.get(flag)
    return value if isinstance(value, list) else []


Rewards = dict[tuple[Prompt, int], float]  # by prompt and its occurrence in the file


def _first_and_last(run: Records) -> tuple[Rewards, Rewards]:
    files = list(run.held_out_files().values())
    before, after = ([*read_samples(file)] for file in (files[0], files[-1]))
    prompts = [messages([*sample.prompt.messages]) for sample in (*before, *after)]
    # An environment's reset can vary the prompts, so match episodes by row.
    if same_rows(before, after) and prompts[: len(before)] != prompts[len(before) :]:
        prompts = [(("", sample.prompt.prompt_id),) for sample in (*before, *after)]
    return _rewards(before, prompts), _rewards(after, prompts[len(before) :])


def _rewards(samples: Sequence[Sample], prompts: Sequence[Prompt]) -> Rewards:
    rewards: Rewards = {}
    counts: Counter[Prompt] = Counter()
    for sample, prompt in zip(samples, prompts, strict=False):
        counts[prompt] += 1
        if sample.reward is not None:
            rewards[prompt, counts[prompt]] = float(sample.reward)
    return rewards


def _mean(values: Sequence[float]) -> float:
    return sum(values) / len(values)


def _format_setting(value: Any) -> str:
    """Format a setting as on the command line."""
    if isinstance(value, list):
        return ", ".join(map(_format_setting, value))
    if isinstance(value, float):
        return f"{value:g}"
    return str(value).lower() if isinstance(value, bool) or value is None else str(value)


def _duration(seconds: Any) -> str:
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours} h {minutes} min"
    return f"{minutes} min {rest} s" if minutes else f"{rest} s" if rest else ""


def alarm_count(alarms: Sequence[Mapping[str, Any]]) -> int:
    """Number of distinct features with an alarm."""
    return len({(str(alarm.get("kind")), str(alarm.get("feature"))) for alarm in alarms})


# ----------------------------------------------------------------------------------------------------------------------
# Compare algorithms. Runs that differ only by seed form one group, whose results are averaged.

PER_RUN = ("seed", "output_dir", "resume", "origins")
"""Settings that may differ between the runs of a group."""
MEASURES = ("distinct_2", "entropy", "length", "eos_share", "kl", "peak_GiB")
Evaluation = Mapping[str, Any]


def methods(runs: Sequence[Records]) -> list[dict[str, Any]]:
    """Group runs of ``raft align`` and ``raft ppo`` by algorithm; [] unless two of them have held-out rewards.

    Returns:
        For each group its ``name``, the number of its ``runs``, its ``curves``, ``finals`` and ``measures``.
    """
    evaluated = [(run, curve) for run in runs if (curve := learning_curve(run.metrics.iterations))]
    if len(evaluated) < 2:
        return []
    groups: dict[str, list[tuple[Records, list[dict[str, Any]]]]] = defaultdict(list)
    for run, curve in evaluated:
        settings = {key: value for key, value in run.config.items() if key not in PER_RUN}
        groups[json.dumps([algorithm(run), settings], sort_keys=True, default=str)].append((run, curve))
    name_counts = Counter(algorithm(group[0][0]) for group in groups.values())
    return [
        {
            "name": label if name_counts[label := algorithm(group[0][0])] == 1 else f"{label}, {group[0][0].name}",
            "runs": len(group),
            "curves": curves([curve for _, curve in group]),
            "finals": finals([run for run, _ in group]),
            "measures": measures([curve[-1] for _, curve in group]),
        }
        for group in groups.values()
    ]


def algorithm(run: Records) -> str:
    """Name a run's algorithm, such as ``raft top`` or ``grpo``."""
    if run.command == "ppo":
        return "ppo"
    name = str(run.config.get("algorithm") or "raft")
    return f"{name} {run.config.get('collection_strategy') or ''}".strip() if name == "raft" else name


def curves(seeds: Sequence[Sequence[Evaluation]]) -> list[dict[str, Any]]:
    """Average the evaluations that all seeds have: reward and judges over samples, seconds and KL.

    Each curve has its ``score``, its x axis (``over``), and ``points``: x, and the mean, min and max over the seeds.
    """
    common = set.intersection(*({row["iteration"] for row in rows} for rows in seeds))
    evaluations = list(zip(*([row for row in rows if row["iteration"] in common] for rows in seeds), strict=True))
    names = {"reward": "reward"} | {
        key: key.removeprefix("held_out_judge/").removesuffix("_mean")
        for key in seeds[0][0]
        if key.startswith("held_out_judge/") and key.endswith("_mean")
    }
    result = []
    for key, score in names.items():
        for x_axis in ("samples", "seconds", "kl"):
            points = []
            for rows in evaluations:
                coordinates = [(_measure_of(row, x_axis), rounded(row.get(key))) for row in rows]
                complete = [(x, y) for x, y in coordinates if x is not None and y is not None]
                if len(complete) == len(coordinates):
                    values = [y for _, y in complete]
                    point = (mean(x for x, _ in complete), mean(values), min(values), max(values))
                    points.append([rounded(value) for value in point])
            if points:
                result.append({"score": score, "over": x_axis, "points": points})
    return result


def measures(evaluations: Sequence[Evaluation]) -> dict[str, float | None]:
    """Average ``MEASURES`` and the seconds over the seeds' last evaluations. Peak memory takes the maximum."""
    averages: dict[str, float | None] = {}
    for name in (*MEASURES, "seconds"):
        values = [_measure_of(row, name) for row in evaluations]
        logged = [value for value in values if value is not None]
        averages[name] = (
            (max if name == "peak_GiB" else mean)(logged) if logged and len(logged) == len(values) else None
        )
    return averages


def _measure_of(row: Evaluation, name: str) -> float | None:
    return sum(row["seconds"].values()) if name == "seconds" else rounded(row.get(name))


def finals(runs: Sequence[Records]) -> list[dict[str, Any]]:
    """Average the last held-out scores over prompts and seeds.

    A row has the ``score``, its ``mean``, the interval over prompts ``ci95``, and the lowest and highest per-seed mean
    (``low``, ``high``). Prompts without a score in one of the runs are skipped.
    """
    scores: dict[str, dict[Any, list[float]]] = defaultdict(lambda: defaultdict(list))
    for run in runs:
        for path in list(run.held_out_files().values())[-1:]:
            for sample in read_samples(path):
                for name, value in {"reward": sample.reward, **sample.judges}.items():
                    if value is not None and rounded(value) is not None:
                        scores[name][sample.sample_id].append(float(value))
    rows = []
    for name, by_prompt in scores.items():
        complete = [values for values in by_prompt.values() if len(values) == len(runs)]
        if complete:
            means = [mean(values) for values in complete]
            seed_means = [mean(values) for values in zip(*complete, strict=True)]
            rows.append({"score": name, "mean": mean(means), "ci95": score_interval(means), "low": min(seed_means),
                         "high": max(seed_means), "num_prompts": len(means)})  # fmt: skip
    return rows

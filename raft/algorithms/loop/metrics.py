"""Compute the metrics of a run's samples. docs/metrics.md lists them."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from raft.data.chat.tool_calls import UNREADABLE
from raft.functional import selection
from raft.functional.diversity import diversity_report
from raft.functional.statistics import describe_interval, describe_number, random_subset
from raft.rewards.rewards import Rewards
from raft.rewards.source import count_failures
from raft.rollout.discards import count_causes
from raft.rollout.samples import POLICY, Sample, accuracy_interval, first_tries, reward_interval

MAX_CHARACTERS = 1_000_000
"""Metrics that read texts use a random subset of this size, which takes about a second."""


def iteration_metrics(samples: Sequence[Sample]) -> dict[str, Any]:
    """Compute the metrics of one iteration.

    Counts cover all samples of the policy. Means cover only its first tries, and exclude retries of unsolved prompts.
    A discarded sample counts in the mean reward only if it kept a ``low_reward``, as after ``--discard_below``.
    """
    selected, by_source = [sample for sample in samples if sample.selected], candidate_metrics(samples)
    samples = [sample for sample in samples if sample.source == POLICY]
    valid = [sample for sample in samples if sample.reward is not None]
    first_samples = first_tries(samples)
    rewards = [reward for reward in _all_rewards(first_samples) if not math.isnan(reward)]
    log_ratios = [sample.scores["log_ratio"] for sample in first_samples if "log_ratio" in sample.scores]
    return {
        "reward/all_mean": mean_reward(samples),
        "reward/all_std": float(np.std(rewards)) if rewards else float("nan"),
        "reward/selected_mean": _mean([float(sample.reward or 0.0) for sample in selected]),
        "samples/num": len(samples),
        **({"samples/num_retries": len(samples) - len(first_samples)} if len(first_samples) < len(samples) else {}),
        "samples/num_discarded": len(samples) - len(valid),
        "samples/num_selected": len(selected),
        "samples/num_prompts_skipped": len({s.prompt_index for s in samples} - {s.prompt_index for s in valid}),
        **_accuracy("samples/", first_samples),
        **ranking_metrics(samples),
        **by_source,
        **_response_metrics("response/", first_samples),
        **(_response_metrics("response/selected_", selected) if selected else {}),
        **({"kl/log_ratio_mean": _mean(log_ratios)} if log_ratios else {}),
        **_diversity_metrics("diversity/", first_samples),
        **(_diversity_metrics("diversity/selected_", selected) if selected else {}),
    }


def mean_reward(samples: Sequence[Sample]) -> float:
    """Average the rewards of the policy's first tries."""
    rewards = _all_rewards(first_tries(samples))
    return _mean([reward for reward in rewards if not math.isnan(reward)])


def candidate_metrics(samples: Sequence[Sample]) -> dict[str, float]:
    """Compute the number of selected samples and the mean reward of each sampler, if the policy is not the only one."""
    sources, metrics = dict.fromkeys(sample.source for sample in samples), dict[str, float]()
    for source in sources if len(sources) > 1 else ():
        source_samples = [sample for sample in samples if sample.source == source]
        metrics[f"candidates/{source}_selected"] = sum(bool(sample.selected) for sample in source_samples)
        metrics[f"candidates/{source}_reward"] = _mean(
            [reward for reward in _all_rewards(_no_retries(source_samples)) if not math.isnan(reward)]
        )
    return metrics


def episode_metrics(samples: Sequence[Sample], prefix: str = "episodes/") -> dict[str, float]:
    """Compute turns, calls and failed calls per episode, the rate of episodes with a call, and of failed calls."""
    episodes = [sample.episode for sample in _no_retries(samples) if sample.episode]
    if not episodes:
        return {}
    role_counts = [Counter(turn.role for turn in episode.turns) for episode in episodes]
    calls, failed = (
        _mean([count["tool"] for count in role_counts]),
        _mean([episode.num_failed_calls for episode in episodes]),
    )
    unreadable = [sum(call.name == UNREADABLE for turn in episode.turns for call in turn.calls) for episode in episodes]
    return {
        **({f"{prefix}unreadable_calls": _mean(unreadable)} if any(unreadable) else {}),
        **{f"{prefix}aborted/{cause}": count for cause, count in count_causes(samples).items()},
        f"{prefix}turns": _mean([count["assistant"] for count in role_counts]),
        f"{prefix}calls": calls,
        f"{prefix}failed_calls": failed,
        f"{prefix}calling_share": _mean([count["tool"] > 0 for count in role_counts]),
        f"{prefix}failed_share": failed / calls if calls else 0.0,
    }


def ranking_metrics(samples: Sequence[Sample]) -> dict[str, float]:
    """Measure how much reward ranking can gain over random selection: see ``raft.functional.selection``."""
    best_of_n = selection.best_of_n_mean(_all_rewards(samples), [sample.prompt_index for sample in samples])
    samples = _no_retries(samples)
    rewards = _all_rewards(samples)
    prompts = [sample.prompt_index for sample in samples]
    lengths = [len(sample.response_tokens) for sample in samples]
    scored = [(reward, prompt) for reward, prompt in zip(rewards, prompts, strict=True) if not math.isnan(reward)]
    within, between = selection.reward_stds(rewards, prompts)
    return {
        "ranking/random_mean": selection.expected_random_reward(rewards, prompts),
        "ranking/best_of_n_mean": best_of_n,
        "ranking/responses_differ_share": selection.differ_share([sample.response for sample in samples], prompts),
        "ranking/rewards_differ_share": selection.differ_share(*zip(*scored, strict=True)) if scored else math.nan,
        "ranking/within_prompt_std": within,
        "ranking/between_prompt_std": between,
        "ranking/length_correlation": selection.correlation(rewards, lengths),
        "ranking/length_correlation_within_prompt": selection.correlation(rewards, lengths, prompts),
    }


def _no_retries(samples: Sequence[Sample]) -> list[Sample]:
    return [sample for sample in samples if not sample.is_retry]


def _all_rewards(samples: Sequence[Sample]) -> list[float]:
    """List each sample's reward, or its ``low_reward`` if it was discarded; NaN if it has neither."""
    return [math.nan if sample.known_reward is None else sample.known_reward for sample in samples]


def held_out_metrics(samples: Sequence[Sample]) -> dict[str, Any]:
    """Metrics of held-out responses, with 95% intervals of the mean reward and of the accuracy."""
    rewards = [sample.reward for sample in samples if sample.reward is not None]
    return {
        "held_out/reward_mean": _mean(rewards),
        "held_out/reward_std": float(np.std(rewards)) if rewards else math.nan,
        "held_out/reward_ci95": reward_interval(samples),
        **accuracy_metrics(samples),
        **_response_metrics("held_out/", samples),
        **_diversity_metrics("held_out/", samples, MAX_CHARACTERS),
    }


def accuracy_metrics(samples: Sequence[Sample]) -> dict[str, Any]:
    """The accuracy of held-out responses with its 95% interval, if there is a checker."""
    interval = accuracy_interval(samples)
    return _accuracy("held_out/", samples) | ({"held_out/accuracy_ci95": interval} if interval else {})


def held_out_text(metrics: Mapping[str, Any], samples: Sequence[Sample], judges: Rewards | None = None) -> str:
    """Describe an evaluation for the screen: accuracy and reward with their intervals, then judges and skills."""
    parts, num_scored = [], sum(sample.reward is not None for sample in samples)
    if "held_out/accuracy" in metrics:
        interval = describe_interval(metrics["held_out/accuracy_ci95"], num_scored, form=".1%")
        parts.append(f"accuracy {metrics['held_out/accuracy']:.1%} ({interval})")
    if not num_scored:
        parts.append("reward unknown (no response was scored)")
    elif not reward_is_verdict(samples):
        interval = describe_interval(metrics["held_out/reward_ci95"], num_scored, form=".3f")
        parts.append(f"reward {metrics['held_out/reward_mean']:.3f} ({interval})")
    penalty_names = {judge.name for judge in judges.sources if judge.weight < 0} if judges else set()
    for key, value in metrics.items():
        if key.startswith("held_out_judge/") and key.endswith("_mean"):
            name = key.removeprefix("held_out_judge/").removesuffix("_mean")
            parts.append(
                f"{name} {describe_number(value)}" + " (violations; lower is better)" * (name in penalty_names)
            )
    skills = {key.removeprefix("skills/"): value for key, value in metrics.items() if key.startswith("skills/")}
    parts += [f"{name} {describe_number(value, skill_format(name, value))}" for name, value in skills.items()]
    return "held-out " + ", ".join(parts)


def skill_format(name: str, largest: float) -> str:
    """Choose the format of a benchmark's values: a percentage for an accuracy."""
    return ".3f" if name.endswith(("perplexity", "bits_per_byte")) or largest > 1 else ".1%"


def reward_is_verdict(samples: Sequence[Sample]) -> bool:
    """Whether the reward only repeats the accuracy: correct responses have one reward, and wrong ones another."""
    return repeats_verdict((sample.correct, sample.known_reward) for sample in samples)


def repeats_verdict(graded: Iterable[tuple[bool | None, float | None]]) -> bool:
    """Whether the verdict determines the reward in these (verdict, reward) pairs."""
    distinct_pairs = {(correct, reward) for correct, reward in graded if reward is not None}
    verdicts = {correct for correct, _ in distinct_pairs}
    return bool(distinct_pairs) and None not in verdicts and len(distinct_pairs) == len(verdicts)


def source_metrics(samples: Sequence[Sample], prefix: str = "") -> dict[str, float]:
    """Mean and std of the scores of each reward source and judge, and the number of samples discarded for each reason.

    Args:
        samples: the scored samples of one iteration or one held-out evaluation.
        prefix: prepended to all keys, such as ``held_out_``.

    Returns:
        ``reward/NAME_mean`` and ``reward/NAME_std`` over all samples with a score, discarded ones included;
        ``judge/NAME_mean`` and ``judge/NAME_std``; ``reward_failed/REASON`` and ``reward_discarded/REASON``.
    """
    metrics: dict[str, float] = {}
    first_samples = _no_retries(samples)
    groups = {
        "reward": [sample.scores for sample in first_samples],
        "judge": [sample.judges for sample in first_samples],
    }
    for group, rows in groups.items():
        for name in dict.fromkeys(name for row in rows for name in row if name != "log_ratio"):
            scores = [score for row in rows if math.isfinite(score := row.get(name, math.nan))]
            metrics[f"{prefix}{group}/{name}_mean"] = _mean(scores)
            metrics[f"{prefix}{group}/{name}_std"] = float(np.std(scores)) if scores else math.nan
    logged = [sample.logs.get("metrics", {}) for sample in first_samples]
    for name in dict.fromkeys(name for row in logged for name in row):
        metrics[f"{prefix}logged/{name}"] = _mean([_mean(row[name]) for row in logged if name in row])
    failures = count_failures(sample.failures for sample in samples if not sample.is_second_try)
    metrics |= {f"{prefix}reward_failed/{reason}": count for reason, count in failures.items()}
    reasons = Counter(sample.discarded for sample in samples if sample.discarded)
    return metrics | {f"{prefix}reward_discarded/{reason}": count for reason, count in reasons.items()}


def _accuracy(prefix: str, samples: Sequence[Sample]) -> dict[str, float]:
    """The fraction of correct responses among those that checkers have judged, if there are any."""
    verdicts = [float(sample.correct) for sample in samples if sample.correct is not None]
    return {f"{prefix}accuracy": _mean(verdicts)} if verdicts else {}


def _mean(values: Sequence[float]) -> float:
    return float(np.mean(values)) if len(values) else float("nan")


def _response_metrics(prefix: str, samples: Sequence[Sample]) -> dict[str, float]:
    """Response lengths in tokens, EOS included, and the fraction that EOS or a stop string has ended."""
    lengths = [len(sample.response_tokens) for sample in samples]
    at_limit = [sample for sample in samples if sample.finish_reason == "length"]
    lacks_answer = [sample.reading.answer is None for sample in _subset(at_limit, MAX_CHARACTERS)]
    cut_fraction = sum(lacks_answer) / len(lacks_answer) * len(at_limit) / len(samples) if at_limit else 0.0
    readings = (sample.reading for sample in _subset(samples, MAX_CHARACTERS))
    thinks = cut_fraction > 0 or any(reading.thoughts or reading.answer is None for reading in readings)
    return {
        **({f"{prefix}cut_in_thoughts_share": cut_fraction} if thinks else {}),
        f"{prefix}length_mean": _mean(lengths),
        f"{prefix}length_std": float(np.std(lengths)),
        f"{prefix}eos_share": _mean([float(sample.finish_reason != "length") for sample in samples]),
    }


def _diversity_metrics(prefix: str, samples: Sequence[Sample], budget: float = MAX_CHARACTERS) -> dict[str, float]:
    report = diversity_report([sample.response for sample in _subset(samples, budget)])
    return {f"{prefix}{name}": value for name, value in report.items()}


def _subset(samples: Sequence[Sample], budget: float) -> list[Sample]:
    """Choose about ``budget`` characters of samples, by whole prompts, so that duplicates still lower diversity."""
    sizes, prompts = [len(sample.response) for sample in samples], [sample.prompt_index for sample in samples]
    return [samples[i] for i in random_subset(sizes, budget, prompts)]

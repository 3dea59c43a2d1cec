"""The figures of a probe, computed from its trials. Their fields are the keys of probe.json (docs/probe.md)."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from raft.analysis.probe.trials import Trial, Trials
from raft.data.other_columns import choices_of
from raft.functional import ranking, selection
from raft.functional.best_of_n import (
    Estimate,
    Floats,
    difference_estimate,
    mean_estimate,
    predict_selection,
    share_estimate,
)
from raft.onpolicy.config import AlignConfig
from raft.onpolicy.metrics import episode_metrics
from raft.rollout.samples import Sample, rewards_of

FEW_CUT_OFF = 0.05  # a length suffices if no more responses exceed it
MARGIN = 1.25  # on a length that is estimated from a few responses


@dataclass(frozen=True)
class Solving:
    """The meaning of "solved": the verdict of checkers, else a reward of at least ``threshold``.

    Attributes:
        is_inferred: no flag states it; the reward gave only two values.
    """

    threshold: float | None = None
    is_inferred: bool = False

    def of(self, trial: Trial) -> Floats:
        """Return 1 for each solved sample, NaN for each that a gate keeps from the checkers, and 0 for all others."""
        rewards = np.asarray(trial.rewards)
        if self.threshold is not None:
            return (rewards >= self.threshold).astype(np.float64)
        verdicts = trial.values(lambda sample: math.nan if sample.correct is None else sample.correct)
        return np.where(np.isnan(verdicts) & np.isnan(rewards), 0.0, verdicts)


@dataclass(frozen=True)
class Point:
    """The response that is selected among k.

    Attributes:
        usable: the fraction of prompts for which the discard rules leave one.
    """

    k: int
    reward: Estimate
    solved: Estimate | None
    usable: float
    judges: dict[str, Estimate]


@dataclass(frozen=True)
class Setting:
    """The figures of one trial.

    Attributes:
        curve: by ascending k, from 1.
        prompts: the fractions that are never, sometimes and always solved.
        ties: the fraction of prompts whose responses all have the same reward.
        rewards: up to three of the different rewards, ascending.
        distinct, cut_off: fractions of the responses.
        versus_main: its selected response minus that of the main trial, from equally many responses.
    """

    temperature: float
    num_prompts: int
    num_per_prompt: int
    curve: list[Point]
    prompts: dict[str, float] | None
    ties: float
    rewards: list[float]
    distinct: float
    cut_off: float
    versus_main: Estimate | None = None

    def at(self, k: int) -> Point:
        """Return the point with the largest k up to this one."""
        return [point for point in self.curve if point.k <= k][-1]


@dataclass(frozen=True)
class Judged:
    """A held-out judge's opinion on selection, with signs such that higher is better.

    Attributes:
        gain: of the best of the run's k, or of ``exploited_above``, over a random response.
        exploited_above: the k above which its score falls measurably; None if there is none.
        is_rate, rates_quality: it is a rule, so lower is better; it is not one that counts a single fault.
    """

    gain: Estimate
    exploited_above: int | None
    is_rate: bool
    rates_quality: bool


@dataclass(frozen=True)
class SourceScores:
    """The scores of one reward source.

    Attributes:
        ties: the fraction of prompts whose responses all have the same score.
    """

    mean: float
    ties: float


@dataclass(frozen=True)
class Lengths:
    """The lengths of the responses.

    Attributes:
        correlation: of reward and length among the responses to a prompt.
        tried: the limit with which ``num_tried`` cut-off responses were sampled again.
        still_cut_off: the fraction of all responses that would exceed it.
        sufficient: tokens within which nearly all responses end; None if even ``tried`` is too few.
    """

    limit: int
    correlation: float
    sufficient: int | None
    tried: int | None = None
    num_tried: int = 0
    still_cut_off: float | None = None


@dataclass(frozen=True)
class Findings:
    """Everything that a probe measured.

    Attributes:
        is_binary: the reward only tells solved from unsolved.
        needs_solved: training gains nothing from unsolved responses.
        selected_reward, num_selected: predicted for the first iteration; None unless it is plain RAFT.
        discarded, unscored: fractions of the responses, the first by reason.
        ended_unsolved: at least twenty responses ended, and under a tenth of those are solved.
        guessing: the accuracy of a random choice, for questions with choices.
        calling: the fraction of episodes with a tool call.
        seconds: of sampling and of scoring, per iteration.
    """

    solving: Solving | None
    is_binary: bool
    needs_solved: bool
    settings: dict[str, Setting]
    sources: dict[str, SourceScores]
    judges: dict[str, Judged]
    lengths: Lengths
    selected_reward: Estimate | None
    num_selected: float | None
    discarded: dict[str, float]
    unscored: float
    ended_unsolved: bool
    guessing: float | None
    calling: float | None
    seconds: dict[str, float]

    @property
    def main(self) -> Setting:
        """The figures for the settings of the run."""
        return self.settings["main"]

    @property
    def judges_gains(self) -> dict[str, Estimate]:
        """The gain according to each judge that rates quality."""
        return {name: judged.gain for name, judged in self.judges.items() if judged.rates_quality}

    @property
    def rarely_calls(self) -> bool:
        """Whether the model has tools, but answers without them most of the time."""
        return self.calling is not None and self.calling < 0.5

    def supply(self, point: Point) -> float:
        """Return the fraction of prompts that have a response worth training on."""
        return min(point.usable, point.solved.mean) if self.is_binary and point.solved else point.usable

    def headline(self, point: Point) -> Estimate:
        """Return the figure that matters most: the accuracy for a binary reward, else the reward."""
        return point.solved if self.is_binary and point.solved else point.reward


def find(trials: Trials, config: AlignConfig) -> Findings:
    """Compute the figures of a probe."""
    main, k = trials.main, config.raft.k
    compared = {name: trial for name, trial in trials.by_name().items() if name != "longer"}
    values = {reward for trial in compared.values() for reward in trial.rewards if not math.isnan(reward)}
    solving = _solving(trials, config, values)
    is_binary = solving is not None and all(_is_binary(trial, solving) for trial in compared.values())
    discards = config.discards_wrong or config.discard.discard_below is not None
    settings = {
        name: _setting(trial, main, {k, *(one.num_per_prompt for one in compared.values())}, solving, is_binary)
        for name, trial in compared.items()
    }
    ks, scale = [point.k for point in settings["main"].curve], config.raft.raft_batch_size * k / len(main.samples)
    reasons = Counter(sample.discarded for sample in main.samples if sample.discarded)
    ended = solving.of(main)[[one.finish_reason != "length" for one in main.samples]].tolist() if solving else []
    num_choices = [len(choices_of(sample.prompt.extra)) for sample in main.samples]
    return Findings(
        solving,
        is_binary,
        solving is not None and (is_binary or discards),
        settings,
        _sources(main),
        {name: _judged(trials, name, k, ks) for name in _judge_names(main)},
        _lengths(main, trials.longer),
        *_first_iteration(main, config),
        discarded={reason: count / len(main.samples) for reason, count in reasons.most_common()},
        unscored=_mean(map(math.isnan, main.rewards)),
        ended_unsolved=len(ended) >= 20 and _mean(ended) < 0.1,
        guessing=_mean(1 / count for count in num_choices) if all(num_choices) else None,
        calling=episode_metrics(main.samples, "").get("calling_share") if config.acting.tools else None,
        seconds={phase: seconds * scale for phase, seconds in main.seconds.items()},
    )


def _solving(trials: Trials, config: AlignConfig, values: set[float]) -> Solving | None:
    if any(sample.correct is not None for sample in trials.main.samples):
        return Solving()
    least = config.discard.discard_below
    if trials.may_be_checker and values in ({0.0, 1.0}, {-1.0, 1.0}, {-1.0, 0.0}):
        return Solving(max(values), is_inferred=True)
    return None if least is None else Solving(least)


def _is_binary(trial: Trial, solving: Solving) -> bool:
    """Whether all solved responses have one reward, and all others have one."""
    pairs = {pair for pair in zip(solving.of(trial).tolist(), trial.rewards, strict=True) if not math.isnan(pair[1])}
    verdicts = [solved for solved, _ in pairs]
    return len({*verdicts}) == len(verdicts) and not any(map(math.isnan, verdicts))


def _ties(trial: Trial, scores: Sequence[float]) -> float:
    """The fraction of prompts with equal scores; a missing score differs from all others."""
    known = [None if math.isnan(score) else score for score in scores]
    return 1 - ranking.differ_share(known, [sample.prompt_index for sample in trial.samples])


def _sources(trial: Trial) -> dict[str, SourceScores]:
    sources = {}
    for name in dict.fromkeys(name for sample in trial.samples for name in sample.scores):
        scores = [sample.scores.get(name, math.nan) for sample in trial.samples]
        sources[name] = SourceScores(_mean(scores), _ties(trial, scores))
    return sources


def _setting(trial: Trial, main: Trial, wanted: set[int], solving: Solving | None, is_binary: bool) -> Setting:
    n, rewards = trial.num_per_prompt, np.asarray(trial.rewards)
    solved = solving.of(trial) if solving else None
    usable = trial.values(lambda sample: sample.reward is not None)
    curve = [
        Point(
            k,
            mean_estimate(trial.best_of(k, rewards)),
            None if solved is None else share_estimate(trial.best_of(k, solved), n / k),
            float(trial.best_of(k, usable).mean()),
            {name: mean_estimate(trial.best_of(k, _judge(trial, name))) for name in _judge_names(trial)},
        )
        for k in sorted({*(k for k in wanted if k <= n), *(2**power for power in range(n.bit_length()))})
    ]
    prompts = None
    if solved is not None:
        rates = [rate for rate in trial.best_of(1, solved).round(9).tolist() if not math.isnan(rate)]
        kinds = ["never" if rate == 0 else "always" if rate == 1 else "sometimes" for rate in rates]
        prompts = {kind: _mean(one == kind for one in kinds) for kind in ("never", "sometimes", "always")}

    def best(one: Trial) -> Floats:
        """Equally many responses on both sides make the difference symmetric if the settings are equally good."""
        values = solving.of(one) if solving and is_binary else np.asarray(one.rewards)
        found = one.best_of(min(n, *wanted - {1} or {1}), values, first=n)
        return found[np.isin([*one.groups], [*trial.groups.keys() & main.groups.keys()])]

    return Setting(
        trial.temperature,
        len(trial.groups),
        n,
        curve,
        prompts,
        _ties(trial, trial.rewards),
        np.unique(rewards[~np.isnan(rewards)])[:3].tolist(),
        trial.distinct_share,
        len(trial.cut_off) / len(trial.samples),
        None if trial is main else difference_estimate(best(trial) - best(main)),
    )


def _judge_names(trial: Trial) -> list[str]:
    return [*dict.fromkeys(name for sample in trial.samples for name in sample.judges)]


def _judge(trial: Trial, name: str) -> Floats:
    return trial.values(lambda sample: sample.judges.get(name, math.nan))


def _judged(trials: Trials, name: str, k: int, ks: list[int]) -> Judged:
    trial, is_rate = trials.main, name in trials.rates
    scores = _judge(trial, name) * (-1 if is_rate else 1)
    by_k = {one: trial.best_of(one, scores) for one in ks}
    peak = max(ks, key=lambda one: mean_estimate(by_k[one]).mean)
    exploited_above = peak if mean_estimate(by_k[ks[-1]] - by_k[peak]).high < 0 else None
    advised = max(2, min(k, exploited_above or k))
    gain = difference_estimate(trial.best_of(advised, scores) - by_k[1])
    return Judged(gain, exploited_above, is_rate, not is_rate or name in trials.checking_judges)


def _lengths(main: Trial, longer: Trial | None) -> Lengths:
    def length(sample: Sample) -> int:
        return len(sample.response_tokens) or len(sample.text)  # an endpoint returns no tokens

    prompts, cut_off = [sample.prompt_index for sample in main.samples], len(main.cut_off) / len(main.samples)
    correlation = ranking.correlation(main.rewards, main.values(length), prompts)
    if longer is None:
        return Lengths(main.max_tokens, correlation, main.max_tokens if cut_off <= FEW_CUT_OFF else None)
    ended = sorted(len(one.response_tokens) for one in longer.samples if one.finish_reason != "length")
    tried, num_tried = longer.max_tokens, len(longer.samples)
    if any(one.response_tokens for one in longer.samples):
        left = cut_off * (1 - len(ended) / num_tried)
        needed = ended[math.ceil(num_tried * (1 - FEW_CUT_OFF / cut_off)) - 1] if left < FEW_CUT_OFF else math.inf
    else:  # a sampler of texts writes new responses, and does not count their tokens
        left = min(cut_off, 1 - len(ended) / num_tried)
        needed = tried if left < FEW_CUT_OFF else math.inf
    sufficient = min(tried, 8 * math.ceil(MARGIN * max(needed, main.max_tokens) / 8)) if needed < math.inf else None
    return Lengths(main.max_tokens, correlation, sufficient, tried, num_tried, left)


def _first_iteration(main: Trial, config: AlignConfig) -> tuple[Estimate | None, float | None]:
    """Predict the selected reward and the number of selected responses, with the selection of the run."""
    flags, sizes = config.raft, [len(places) for places in main.groups.values()]
    adds_samples = config.rounds.exceeds_b_times_k or config.rounds.max_samples_per_prompt
    is_plain = config.needs.selects and not adds_samples and not config.pool.candidates
    if not is_plain or flags.deduplicate_responses or min(sizes) < flags.samples_per_prompt:
        return None, None
    rewards, generator = np.array(rewards_of(main.samples)), np.random.default_rng(0)
    texts = [sample.text for sample in main.samples]

    def select(numbers: NDArray[np.intp]) -> Floats:
        prompts, drawn = np.indices(numbers.shape)[0].flatten().tolist(), numbers.flatten()
        selected = selection.select(
            flags.collection_strategy,
            rewards[drawn],
            prompts,
            flags.raft_batch_size * flags.num_kept,
            generator,
            texts=[(prompt, texts[number]) for prompt, number in zip(prompts, drawn.tolist(), strict=True)],
            per_prompt=flags.num_kept,
        )
        return rewards[drawn[selected]]

    return predict_selection(sizes, flags.num_prompts, flags.samples_per_prompt, select)


def _mean(values: Iterable[float]) -> float:
    return mean_estimate([*values]).mean

"""The recommendations of ``raft probe``: flag values, SFT on the data's responses, cautions, and few-shot examples."""

import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from statistics import fmean, median
from typing import Any

import numpy as np

from raft.algorithms.loop.config import AlignConfig
from raft.data.nested_values import json_value
from raft.evaluation.probe.findings import FEW_CUT_OFF, Findings, paired_differences
from raft.evaluation.probe.trials import ExampleSearch, Trial, Trials
from raft.functional.selection import Estimate, difference_estimate, mean_estimate
from raft.functional.statistics import MIN_PAIRS
from raft.functional.words import composed, has_phrase
from raft.rewards.rules.json_fields import leaves_of
from raft.rollout.samplers.kinds import names_model
from raft.rollout.samples import Sample

# ----------------------------------------------------------------------------------------------------------------------
# Recommend flag values. A flag keeps the user's value unless a finding speaks against it.

K = "num_samples_per_prompt"
ENOUGH_ROWS = 100  # responses to train on in a whole run: a rule of thumb
MAX_ITERATIONS = 20
MIN_SOLVED_TO_SKIP = 0.25  # recommend --skip_solved if at least this fraction of all training prompts is always solved
MAX_TRUNCATED = 1 / 3  # above this fraction of truncated responses, too many possibly correct answers are lost
MIN_SAMPLES_TO_SKIP = 8  # responses per prompt that are needed to call a prompt always solved
_CHANGES_WITH = {K: "top_reward_percentage", "temperature": "switch_temperature"}
"""If the next command changes a flag among these keys, it must also pass the flag that the key maps to."""


@dataclass
class Advice:
    """Recommended flag values, with a reason for each value that differs from the user's.

    Attributes:
        kept: the flags whose values are unchanged from the probe.
    """

    flags: dict[str, Any]
    reasons: dict[str, str] = field(default_factory=dict)
    kept: set[str] = field(default_factory=set)

    @property
    def chosen(self) -> dict[str, Any]:
        """The flags to pass in the next command, without the ``kept`` ones: passing them would override defaults."""
        return {flag: value for flag, value in self.flags.items() if flag not in self.kept}

    def change(self, flag: str, value: Any, reason: str) -> None:
        """Recommend a value."""
        if self.flags.get(flag) != value:
            self.flags[flag], self.reasons[flag] = value, reason
            self.kept -= {flag, _CHANGES_WITH.get(flag, flag)}


def is_trainable(config: AlignConfig) -> bool:
    """Whether the probed sampler is a model, and not an endpoint or a column."""
    return names_model(config.model.model_name_or_path)


def advise(found: Findings, trials: Trials, config: AlignConfig, pass_rates: str) -> Advice:
    """Choose k, temperature, length and iterations for a run; ``pass_rates`` is the path of the probe's file."""
    sampling, raft = config.sampling, config.raft
    advice = Advice({K: raft.k, "temperature": sampling.temperature, "output_max_length": sampling.output_max_length})
    advice.flags["num_raft_iteration"] = raft.num_raft_iteration
    if raft.top_reward_percentage is not None:  # it would contradict another k
        advice.flags["top_reward_percentage"] = None
    if config.algorithm.switch_temperature is not None:  # --temperature would replace its default
        advice.flags["switch_temperature"] = config.algorithm.switch_temperature
    advice.kept = set(advice.flags)
    _choose_length(advice, found, config)
    if found.solving and found.solving.is_inferred and config.discards_wrong:
        reason = "the reward seems to check answers; without this flag, RAFT also trains on wrong ones"
        advice.change("discard_below", found.solving.threshold, reason)
    if not is_trainable(config):  # the other findings would not apply to the model that gets trained
        return advice
    if raft.collection_strategy == "local":
        _choose_k(advice, found, config)
    other = found.settings.get("other_temperature")
    if other and other.temperature and other.versus_main and other.versus_main.low > 0:
        advice.change("temperature", other.temperature, "its best responses were measurably better")
    if config.needs.selects:
        _choose_iterations(advice, found, config)
    unaided = found.settings.get("unaided", found.main)
    if found.is_binary and unaided.prompts and unaided.num_per_prompt >= MIN_SAMPLES_TO_SKIP and not raft.skip_solved:
        num_solved = round(unaided.prompts["always"] * unaided.num_prompts)
        if MIN_SOLVED_TO_SKIP * trials.num_prompts <= num_solved < trials.num_prompts and unaided.prompts["sometimes"]:
            advice.change("skip_solved", pass_rates, f"{num_solved} prompts are always solved")
    return advice


def for_sft(known: Known, config: AlignConfig) -> Advice:
    """Choose the flags with which ``raft sft`` trains on the known responses."""
    advice, columns = Advice({}), config.reading.columns
    renamed = dict(text.partition("=")[::2] for text in columns)
    if known.column and not (known.column in renamed and known.column == "response"):
        other_mappings = [text for text in columns if not text.startswith("response=")]
        advice.flags["columns"] = [*other_mappings, f"response={renamed.get(known.column, known.column)}"]
    return advice


def for_next_probe(kind: str, found: Findings, trials: Trials, config: AlignConfig) -> Advice:
    """Choose the flag that removes the obstacle named by the verdict's ``kind``."""
    if kind == "cut_off":
        guess = min(4 * (found.lengths.tried or 0), trials.room)
        return Advice({"output_max_length": found.lengths.sufficient or guess})
    if kind == "harmful_help":
        return Advice({flag: None for flag, value in vars(config.guidance).items() if value})
    return Advice({"temperature": found.settings["other_temperature"].temperature})


def _choose_k(advice: Advice, findings: Findings, config: AlignConfig) -> None:
    main, k = findings.main, config.raft.k
    if k > main.num_per_prompt:
        return
    gains = {point.k: findings.headline(point).mean - findings.headline(main.curve[0]).mean for point in main.curve}
    supply_now, max_supply = findings.supply(main.at(k)), findings.supply(main.curve[-1])
    if k == 1:
        advice.change(K, main.num_per_prompt, "one response per prompt leaves nothing to select")
    elif supply_now < 0.5 and max_supply > 1.25 * supply_now:
        advice.change(
            K, main.num_per_prompt, f"{max_supply:.0%} of the prompts then have a good response, not {supply_now:.0%}"
        )
    elif supply_now < 0.5 and k == main.num_per_prompt < 8:
        advice.change(K, 8, f"among {k} responses, only {supply_now:.0%} of the prompts have a good one")
    elif findings.is_binary and gains[k] > 0 and config.needs.selects and config.raft.num_kept == 1:
        smallest_k = next(size for size, gain in gains.items() if size > 1 and gain >= 0.95 * gains[k])
        advice.change(K, smallest_k, f"more than {smallest_k} responses per prompt add almost nothing")
    for name, judged in findings.judges.items():
        if judged.rates_quality and min(config.raft.num_kept, k) < (judged.exploited_above or 0) < advice.flags[K]:
            advice.change(K, judged.exploited_above, f"above it, the score of the held-out judge {name} falls")


def _choose_length(advice: Advice, findings: Findings, config: AlignConfig) -> None:
    cut_off, lengths = findings.main.cut_off, findings.lengths
    if cut_off <= FEW_CUT_OFF:
        return
    wants_brevity = config.discard.discard_unfinished or config.raft.fixed_eos_penalty > 0
    is_wasteful = findings.is_binary and cut_off > MAX_TRUNCATED and lengths.sufficient
    if wants_brevity and not is_wasteful:
        return
    if lengths.sufficient:
        advice.change("output_max_length", lengths.sufficient, f"{cut_off:.0%} of the responses are cut off now")


def _choose_iterations(advice: Advice, findings: Findings, config: AlignConfig) -> None:
    point, raft = findings.main.at(advice.flags[K]), config.raft
    usable = findings.supply(point) if "discard_below" in advice.flags else point.usable
    usable = min(1.0, usable * advice.flags[K] / point.k)  # extrapolate if k exceeds the measured values
    per_iteration = max(1.0, raft.raft_batch_size * usable, (findings.num_selected or 0) * (raft.num_kept > 1))
    needed = min(MAX_ITERATIONS, math.ceil(ENOUGH_ROWS / per_iteration))
    if needed > 1.5 * raft.num_raft_iteration and not config.pool.candidates:
        reason = f"at first, an iteration has only about {per_iteration:.0f} responses to train on"
        advice.change("num_raft_iteration", needed, reason)


# ----------------------------------------------------------------------------------------------------------------------
# Check whether responses already in the data pass the reward, and whether SFT can learn from them.

MIN_SFT_FRACTION = 0.8  # recommend SFT if at least this fraction of the prompts has a passing response
MIN_PASSING = 0.1  # a lower fraction may pass by chance
SHORT = 40  # in characters; a bare answer has no reasoning steps
MAX_LABELS = 10  # up to this many distinct numbers count as classes, such as ratings
_QUANTITY = re.compile(r"[^A-Za-z]*\d[^A-Za-z]*|.*\\[a-z]+.*")  # a number, or LaTeX


@dataclass(frozen=True)
class Known:
    """Known-good responses: those in the data that pass the reward.

    Attributes:
        column: the column with the responses; empty for a conversation's last answer or a pair's chosen response.
        passing: the fraction of the ``num_prompts`` checked prompts whose response passes.
        is_bare: whether the responses are only final answers, without the reasoning steps.
    """

    column: str
    passing: float
    num_prompts: int
    is_bare: bool

    @property
    def suffice(self) -> bool:
        """Whether SFT on these responses is enough to teach the task."""
        return self.passing >= MIN_SFT_FRACTION and not self.is_bare

    @property
    def sentence(self) -> str:
        """A sentence that says where the responses are, and how many pass."""
        where = f"in the column {self.column}" if self.column else "in the data"
        what = "final answers" if self.is_bare else "responses"
        return f"The {what} {where} pass the reward for {self.passing:.0%} of {self.num_prompts} prompts"


def find_known(found: Findings, trials: Trials) -> Known | None:
    """Choose the data's best column of responses: enough for SFT first, then not bare answers, then the longest."""
    if (solving := found.solving) is None:
        return None

    def passing(trial: Trial) -> list[Sample]:
        return [sample for sample, solved in zip(trial.samples, solving.of(trial), strict=True) if solved == 1]

    model_responses, mean_lengths = [sample.response for sample in passing(trials.main)], dict[Known, float]()
    for column, trial in trials.of_data.items():
        if len(samples := passing(trial)) >= max(1, MIN_PASSING * trials.num_checked):
            total = trials.num_checked - int(np.isnan(trial.rewards).sum())  # exclude the rows that got no score
            mean_lengths[Known(column, len(samples) / total, total, _are_bare(samples, model_responses))] = fmean(
                len(sample.response) for sample in samples
            )
    return max(mean_lengths, key=lambda known: (known.suffice, not known.is_bare, mean_lengths[known]), default=None)


def _are_bare(samples: list[Sample], model_responses: list[str]) -> bool:
    """Whether the responses are bare answers: short, and either computed results or much shorter than the model's.

    ``model_responses`` has the model's own correct responses.
    """
    texts = [sample.response for sample in samples]
    if (length := median(map(len, texts))) > SHORT:
        return False
    is_label = len({*texts}) <= min(MAX_LABELS, len(texts) / 4)
    if not is_label and fmean(map(_is_copied, samples)) >= MIN_SFT_FRACTION:  # extraction needs no steps
        return False
    is_computed = not is_label and fmean(bool(_QUANTITY.fullmatch(text)) for text in texts) > 0.5
    return is_computed or (bool(model_responses) and median(map(len, model_responses)) > length + SHORT)


def _is_copied(sample: Sample) -> bool:
    """Whether the prompt contains the response, or one of the string values in the response's JSON."""
    texts = [sample.response]
    with suppress(ValueError):
        values = [value for leaves in leaves_of(json_value(sample.response)).values() for _, value in leaves]
        texts += [value for value in values if value and isinstance(value, str)]
    question = composed(sample.prompt.messages[-1]["content"])
    return any(has_phrase(question, composed(text)) for text in texts)


# ----------------------------------------------------------------------------------------------------------------------
# Cautions: findings that do not rule out a run, but that the user must know.

TOO_HARD = 0.05  # a task is too hard if a smaller fraction of the responses solves it
ENOUGH_RESPONSES = 64  # with fewer, caution that the verdict is uncertain
RISKY_BASELINE = 0.25  # a constant answer is a risk if it solves at least this fraction of the prompts
HIGH_LENGTH_CORRELATION = 0.5  # correlation of reward and length that triggers a caution


def doubts(found: Findings, trials: Trials) -> Iterator[str]:
    """Yield the reasons why a higher reward may not be a better response."""
    main, at_k1, gains = found.main, found.main.curve[0], found.judges_gains
    for name, score in trials.idle.items():
        message = f"{name} gave every response {score:g}, so it has no part in the selection"
        yield f"{message}. Check it, unless it is a penalty."
    if trials.may_be_checker and not found.solving and len(main.rewards) == 2:
        low, high = main.rewards
        yield f"The reward was only ever {low:g} or {high:g}. If a right answer earns more, the model wrote none."
    if found.needs_solved and at_k1.solved and at_k1.solved.mean < TOO_HARD:
        yield f"Only {at_k1.solved.mean:.1%} of the checked responses are solved: read whether that is luck."
    if found.is_binary and found.guessing and not found.headline(at_k1).low > found.guessing:
        yield f"That is not measurably above a random choice, {found.guessing:.0%}."
    if (constant := trials.constant) and at_k1.solved and constant.accuracy >= max(RISKY_BASELINE, at_k1.solved.mean):
        yield "The model does no better than a constant answer, and training may teach it just that answer."
    if falling := [name for name, gain in gains.items() if gain.high < 0]:
        yield f"The held-out judge {falling[0]} rates the selected responses below random ones."
    elif gains and not any(gain.low > 0 for gain in gains.values()):
        yield "No held-out judge confirms a gain yet; more --probe_prompts would tell."


def cautions(found: Findings, trials: Trials, config: AlignConfig, *, will_train: bool) -> Iterator[str]:
    """Yield the caveats to add to the verdict, whatever its kind."""
    if trials.holes:
        yield (
            "The reward also accepts responses that solve nothing, as shown above. Make it stricter before you train, "
            "or exclude such responses with --discard_rule."
        )
    if will_train and config.discard.discard_unfinished and not found.is_binary and found.main.cut_off > 0.5:
        yield (
            f"{found.main.cut_off:.0%} of the responses are cut off and discarded, so the best of k is only the best "
            "of the others. Raise --output_max_length, unless you want shorter responses."
        )
    if found.unscored > TOO_HARD:
        unsolved = ", and count as not solved" * bool(found.solving)
        yield f"{found.unscored:.0%} of the responses got no score{unsolved}. Check the reward and your columns."
    if will_train and abs(correlation := found.lengths.correlation) >= HIGH_LENGTH_CORRELATION:
        yield f"The reward follows length: training will make responses {'longer' if correlation > 0 else 'shorter'}."
    if will_train and config.raft.collection_strategy == "random":
        yield "This run selects at random. The best of k is what --collection_strategy local would select."
    if (count := len(trials.main.samples)) < ENOUGH_RESPONSES or found.main.num_prompts < MIN_PAIRS:
        remedy = "--probe_prompts 32" if found.main.num_prompts < trials.num_prompts else "a higher --probe_samples"
        yield f"The verdict rests on only {count} responses; {remedy} measures more."


# ----------------------------------------------------------------------------------------------------------------------
# Worked (few-shot) examples: choose the responses that can serve as examples, and compare the sets that were tried.

MODEL, DATA = "model", "data"  # the sources of examples


@dataclass(frozen=True)
class TriedSet:
    """The result of one set of examples. Its ``score`` is the accuracy for a binary reward, or else the mean reward.

    Attributes:
        gain: over greedy decoding without examples, paired by prompt.
    """

    source: str
    num_examples: int
    score: float
    gain: Estimate


@dataclass(frozen=True)
class WorkedExamples:
    """The results of the search for worked examples.

    Attributes:
        plain: the score without examples, on the same ``num_prompts`` prompts as the sets.
        best: the index of the best of the ``sets``.
    """

    num_prompts: int
    plain: float
    sets: list[TriedSet]
    best: int


def good_responses(trials: Trials, found: Findings) -> list[Sample]:
    """Choose the model's best finished response per prompt, best first. Only solved ones count, if that is defined."""
    if found.solving is None and len(found.main.rewards) < 2:  # the reward calls no response better than another
        return []
    sampled = (trials.greedy, trials.main, trials.unaided, trials.other_temperature)  # ties go to the greedy response
    usable = [sample for trial in sampled if trial for sample in passing(trial, found)]
    chosen = _one_per_prompt(sorted(usable, key=lambda sample: -(sample.reward or 0.0)))
    return _repeats_last(chosen if found.solving else chosen[: math.ceil(len(chosen) / 2)])


def responses_in_data(trial: Trial, found: Findings) -> list[Sample]:
    """Choose the responses of a column that pass the reward."""
    return _repeats_last(_one_per_prompt(passing(trial, found)))


def passing(trial: Trial, found: Findings) -> list[Sample]:
    """Return the responses that are finished, solved, and not discarded."""
    solved = found.solving.of(trial) if found.solving else np.ones(len(trial.samples))
    return [
        sample
        for sample, verdict in zip(trial.samples, solved, strict=True)
        if verdict == 1 and sample.reward is not None and sample.finish_reason != "length" and sample.response.strip()
    ]


def compare(search: ExampleSearch | None, found: Findings) -> WorkedExamples | None:
    """Compare each set with plain greedy decoding; None if no set was tried, or nothing got a score."""
    if search is None or search.plain is None:
        return None
    plain = found._per_prompt(search.plain, 1)
    sets = []
    for examples, trial in zip(search.sets, search.trials, strict=True):
        scores = found._per_prompt(trial, 1)
        gain = difference_estimate(paired_differences(scores, plain))
        sets.append(TriedSet(examples.source, len(examples.samples), mean_estimate([*scores.values()]).mean, gain))
    scored = [i for i, tried in enumerate(sets) if not math.isnan(tried.gain.mean)]
    if not scored:
        return None
    best = max(scored, key=lambda i: round(sets[i].gain.mean, 9))
    return WorkedExamples(len(plain), mean_estimate([*plain.values()]).mean, sets, best)


def _one_per_prompt(samples: Sequence[Sample]) -> list[Sample]:
    first: dict[str, Sample] = {}
    for sample in samples:
        first.setdefault(repr(sample.prompt.messages), sample)
    return [*first.values()]


def _repeats_last(samples: Sequence[Sample]) -> list[Sample]:
    """Move repeated responses to the end, because examples that all have one label teach the model that label."""
    counts, repeats = Counter[str](), []
    for sample in samples:
        repeats.append(counts[sample.response])
        counts[sample.response] += 1
    return [samples[i] for i in sorted(range(len(samples)), key=repeats.__getitem__)]

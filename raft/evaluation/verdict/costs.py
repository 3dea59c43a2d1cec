"""Find the costs (regressions) of training, and weigh them against the improvement to decide the outcome.

A cost is a change that is measurable, large enough for a reader to notice, and not what the task asks for.
"The verdict" in docs/run_directory.md lists the costs.

A checker is a reward that marks each response correct or wrong. A stock reply is an answer that the model gives to
many different prompts.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from statistics import fmean, pstdev
from typing import Any

from raft.algorithms.loop.anchoring import scaled_budget
from raft.algorithms.loop.metrics import MAX_CHARACTERS
from raft.evaluation.changes import change_by, paired
from raft.evaluation.metrics_log import number, read_metrics
from raft.evaluation.verdict.facts import Measured, growth, has_other_length, learned_gain
from raft.evaluation.verdict.measures import (
    AT_EQUAL_LENGTH,
    MAX_REPEATED,
    REPEATED_N,
    Measure,
    course,
    is_repeating,
    is_stuck,
    rise_in_training,
)
from raft.evaluation.verdict.sources import Source, Sources
from raft.functional.statistics import BETTER, MIN_PAIRS, UNKNOWN, WORSE, outcome_of, random_subset
from raft.rewards.rules.penalties import Repetition
from raft.rollout.samples import Sample, read_samples
from raft.runs.files import json_safe
from raft.runs.stored_run import settings_and_sources

# Thresholds from which a change is a cost, and from which the model has collapsed. They are based on only a few runs.
# Rises in the fraction of responses that repeat themselves, that are stock replies, and that mean a collapse.
_MORE_REPEATING, _MORE_ALIKE, MOSTLY = 0.05, 0.1, 1 / 3
_OFTEN = 0.2  # fraction that suffices for a collapse if both held-out and training responses show it
_LESS_VARIED, _HARDLY_VARIED = 0.15, 0.5  # fractions of the initial distinct-2
_FEWER_FINISHED = 0.1  # fraction of the responses
_LOWER_SCORE = 0.2  # standard deviations of the initial scores of a reward
_INDISCRIMINATE = 2 / 3  # fraction of the prompts that get the most frequent answer, among those that need another
FAR, FAR_PER_TOKEN = 15.0, 0.1  # nats of KL per response, and per token, since long responses add up small changes
_LESS_FLUENT, _MUCH_LESS_FLUENT, _HARDLY_FLUENT = 1.25, 1.5, 2.0  # times the initial perplexity


@dataclass(frozen=True)
class Cost:
    """A change for the worse.

    Attributes:
        measure: the row of the comparison that shows the cost.
        text: a clause that describes the cost.
        is_severe: whether the cost overrules a higher reward.
        details: extra JSON keys, which ``remedy_for`` needs to choose a remedy.
    """

    measure: Measure
    text: str
    is_severe: bool = False
    details: Mapping[str, Any] = field(default_factory=dict)

    def as_json(self) -> dict[str, Any]:
        """Return the entry of a verdict's ``costs``."""
        return {"key": self.measure.key, "difference": self.measure.difference, "text": self.text, **self.details}


def find_costs(measured: Measured) -> list[Cost]:
    """List the costs, severe ones first."""
    # One answer to many prompts also lowers distinct-2, and a loop is also a repetition, so each pair counts once.
    less_variety = _more_severe(_same_answer(measured), _less_varied_wording(measured))
    repetition = _more_severe(_repeated_phrases(measured, has_lost_variety=bool(less_variety)), _loops(measured))
    return _severe_first(
        *_fallen_judges(measured),
        *_fallen_rewards(measured),
        less_variety,
        repetition,
        _fewer_finished(measured),
        _length_cost(measured),
        _kl_or_perplexity_cost(measured),
    )


def _severe_first(*costs: Cost | None) -> list[Cost]:
    return sorted(filter(None, costs), key=lambda cost: not cost.is_severe)


def _more_severe(first: Cost | None, second: Cost | None) -> Cost | None:
    costs = _severe_first(first, second)
    return costs[0] if costs else None


# ---------------------------------------------------------------- scores


def _fallen_judges(measured: Measured) -> Iterator[Cost]:
    """Yield a cost for each held-out judge whose score got worse.

    The cost is severe for a judge of quality, unless another such judge improved. It is never severe for a rule that
    counts one kind of violation.
    """
    rows = {judge: measured.get(f"judge/{judge.name}") for judge in measured.sources.judges_in(measured.samples)}
    quality_judges = [judge for judge in rows if not judge.lower_is_better]
    is_disputed = any(rows[judge].direction == BETTER for judge in quality_judges)
    for judge, row in rows.items():
        if row.direction == WORSE:
            is_severe = judge in quality_judges and not is_disputed
            yield Cost(row, f"{_name_of_score(judge)} {course(row)}", is_severe)


def _name_of_score(judge: Source) -> str:
    name = f"the held-out judge {judge.name}"
    if judge.lower_is_better:
        return f"violations of {name}"
    if judge.counts_correct:
        return f"the accuracy by {name}"
    return name


def _fallen_rewards(measured: Measured) -> Iterator[Cost]:
    for source in measured.rewards:
        row = measured.get(f"reward/{source.name}")
        if row.direction != WORSE:
            continue
        initial_scores = (source.score(before) for before, _ in measured.pairs)
        std = pstdev([score for score in initial_scores if score is not None])
        if abs(row.difference) >= _LOWER_SCORE * std:
            yield Cost(row, f"the reward {source.name} {course(row)}")


# ---------------------------------------------------------------- variety


def _same_answer(measured: Measured) -> Cost | None:
    """Detect a collapse onto a few answers that the prompts do not ask for. Distinct-2 misses one-word answers.

    The cost never quotes an answer, which may be the user's data, because its text goes into the model card.
    """
    pairs = measured.same_answer.pairs
    has_changed = any(before.text != after.text for before, after in pairs)
    if len(pairs) < MIN_PAIRS or not has_changed:
        return None
    if measured.is_label:
        return _label_collapse(measured)
    return _stock_reply_cost(measured)


def _label_collapse(measured: Measured) -> Cost | None:
    num_right, num_wrong = measured.same_answer.counts()
    if not _ignores_prompts(measured, num_right, num_wrong):
        return None
    count, total = num_right + num_wrong, len(measured.same_answer.pairs)
    text = f"{count} of {total} prompts get the same answer, {num_wrong} of them wrongly"
    return Cost(_row_of_answers(measured, count), text, details={"is_label": True})


def _stock_reply_cost(measured: Measured) -> Cost | None:
    same_answer, replies = measured.same_answer, measured.stock_replies.counts
    ignores_prompts = _ignores_prompts(measured, num_right=0, num_wrong=same_answer.after[same_answer.text])
    if not ignores_prompts and not _have_replies_spread(measured):
        return None
    row = _row_of_answers(measured, replies.total(), are_several=len(replies) > 1)
    text = f"{replies.total()} of {len(same_answer.pairs)} responses are {_name_of_replies(replies)}"
    return Cost(row, text, _are_replies_severe(measured), {"is_empty": not any(replies)})


def _ignores_prompts(measured: Measured, num_right: int, num_wrong: int) -> bool:
    """Whether most prompts that need another answer get the most frequent answer, and this is new or was rewarded."""
    same_answer = measured.same_answer
    num_needing_another = len(same_answer.pairs) - num_right
    if num_wrong < max(1, _INDISCRIMINATE * num_needing_another):
        return False
    is_new = same_answer.after[same_answer.text] - same_answer.before[same_answer.text] >= _min_prompt_count(measured)
    return is_new or measured.main.rose


def _have_replies_spread(measured: Measured) -> bool:
    rose_enough = measured.stock_replies.rise >= _min_prompt_count(measured)
    if not measured.needs_variety:
        return rose_enough and measured.more_alike >= MOSTLY
    if measured.more_alike < _MORE_ALIKE:
        return False
    return rose_enough or _has_collapsed(measured)


def _are_replies_severe(measured: Measured) -> bool:
    if not measured.is_rated or measured.may_be_labels:
        return False
    had_variety = measured.has_wording or measured.same_answer.were_distinct
    return had_variety and _has_collapsed(measured)


def _has_collapsed(measured: Measured) -> bool:
    return measured.more_degenerate >= MOSTLY


def _min_prompt_count(measured: Measured) -> float:
    """Return how many more prompts must get the same answer before the rise counts."""
    total = len(measured.same_answer.pairs)
    return max(min(MIN_PAIRS, total / 2), _MORE_ALIKE * total)


def _row_of_answers(measured: Measured, count: int, *, are_several: bool = False) -> Measure:
    """Return the row to show for ``count`` frequent answers: distinct-2 in an open-ended task, or else a new row."""
    if measured.needs_variety:
        return measured.get("distinct_2")
    same_answer, replies = measured.same_answer, measured.stock_replies.counts
    before, after = math.nan, count / len(same_answer.pairs)
    if count == replies.total():  # otherwise `count` covers several wordings of a label
        before = sum(same_answer.before[text] for text in replies) / len(same_answer.pairs)
    label = "the most frequent answers" if are_several else "the most frequent answer"
    return Measure("same_answer", label, before, after, after - before, is_fraction=True)


def _name_of_replies(replies: Counter[str]) -> str:
    if len(replies) > 1:
        return f"one of {len(replies)} texts"
    return "the same text" if any(replies) else "empty"


def _less_varied_wording(measured: Measured) -> Cost | None:
    if not measured.needs_variety or measured.get("distinct_2").num_prompts < MIN_PAIRS:
        return None
    lost, lost_at_equal_length = _lost_variety(measured)
    is_noticeable = lost >= _LESS_VARIED and lost_at_equal_length >= _LESS_VARIED / 2
    if not is_noticeable:
        return None
    is_severe = lost_at_equal_length >= _HARDLY_VARIED and measured.has_reward_model
    row = measured.get("distinct_2")
    return Cost(row, f"the wording became less varied (distinct-2 {row.initial:.2f} to {row.final:.2f})", is_severe)


def _lost_variety(measured: Measured) -> tuple[float, float]:
    """Return the fraction of distinct-2 that is measurably lost: overall, and at equal length."""
    overall, equal = measured.get("distinct_2"), measured.get("distinct_2", AT_EQUAL_LENGTH)
    has_lost_all_bigrams = overall.initial != 0 and overall.final == 0
    if has_lost_all_bigrams:
        return 1.0, 1.0
    if not (overall.fell and equal.fell):
        return 0.0, 0.0
    # Short stock replies contribute few bigrams, which inflates distinct-2, so correct for them.
    usual_length = max(1.0, fmean(len(before.text) for before, _ in measured.pairs))
    reply_length = fmean(map(len, measured.stock_replies.counts))
    correction = 1 - measured.more_alike * max(0.0, 1 - reply_length / usual_length)
    return 1 - correction * overall.final / overall.initial, 1 - correction * equal.final / equal.initial


# ---------------------------------------------------------------- repetition


def _repeated_phrases(measured: Measured, *, has_lost_variety: bool) -> Cost | None:
    repeating = measured.get("repeating")
    if not repeating.rose or repeating.difference < _MORE_REPEATING:
        return None
    if not measured.has_learned_reward and _checker_accepts(measured, is_repeating):
        return None
    can_be_severe = measured.has_learned_reward or _drift_watch_confirms(measured)
    is_severe = can_be_severe and _has_collapsed(measured)
    # A model that has lost its variety loops at the evaluation's low temperature, even if no training sample did.
    rule_fits = not has_lost_variety and _rule_finds_repetition(measured.samples)
    text = f"responses that repeat themselves {course(repeating, '.0%')}"
    return Cost(repeating, text, is_severe, {"rule_fits": rule_fits})


def _loops(measured: Measured) -> Cost | None:
    """Detect responses stuck on one symbol or word. They are counted separately: they may replace other repetition."""
    stuck = Measure("stuck", "stuck", **change_by(is_stuck, measured.pairs))
    if not stuck.rose or stuck.difference < _MORE_REPEATING:
        return None
    if _checker_accepts(measured, is_stuck):
        return None
    severe_rise = _OFTEN if _drift_watch_confirms(measured) else MOSTLY
    is_severe = stuck.difference >= severe_rise
    text = f"responses that are stuck on one symbol or word {course(stuck, '.0%')}"
    return Cost(measured.get("repeating"), text, is_severe, {"is_stuck": True})


def _drift_watch_confirms(measured: Measured) -> bool:
    return rise_in_training(measured.alarms) >= _OFTEN


def _checker_accepts(measured: Measured, repeats: Callable[[Sample], bool]) -> bool:
    """Whether repetitive responses are often correct, as in a task whose answers are tables or similar lines."""
    judged = [after for _, after in measured.pairs if after.correct is not None]
    repeating = [*filter(repeats, judged)]
    any_correct = any(sample.correct for sample in repeating)
    return any_correct and _accuracy(repeating) >= _accuracy(judged) / 2


def _accuracy(samples: list[Sample]) -> float:
    return len([sample for sample in samples if sample.correct]) / len(samples)


def _rule_finds_repetition(samples: list[Sample]) -> bool:
    """Whether ``rule:repetition`` flags the repetitive responses and spares the rest. It often flags valid JSON."""
    rule = Repetition(REPEATED_N, MAX_REPEATED)
    sizes = [len(sample.response) for sample in samples]
    subset = (samples[i] for i in random_subset(sizes, MAX_CHARACTERS))
    counts = Counter((is_repeating(sample), rule(sample.as_candidate()) < 0) for sample in subset)
    true_positives, false_negatives = counts[True, True], counts[True, False]
    true_negatives, false_positives = counts[False, False], counts[False, True]
    return true_positives >= false_negatives and true_negatives >= 4 * false_positives


# ---------------------------------------------------------------- length


def _fewer_finished(measured: Measured) -> Cost | None:
    finished = measured.get("finished")
    if finished.initial < 0.5:  # a model that rarely stopped, such as a base model, has nothing to lose
        return None
    if not finished.fell or finished.difference > -_FEWER_FINISHED:
        return None
    return Cost(finished, f"finished responses {course(finished, '.0%')}")


def _length_cost(measured: Measured) -> Cost | None:
    """Report a change in length as a cost only if it explains most of the improvement in a learned reward."""
    length, gain = measured.get("length"), learned_gain(measured)
    if gain is None or gain.key.startswith("judge/"):
        return None
    if not has_other_length(length) or measured.has_learned_a_form:
        return None
    if not gain.is_mostly_length:
        return None
    remains = "none" if gain.remaining <= 0 else f"only {gain.remaining:.0%}"
    return Cost(length, f"responses {growth(length)} ({remains} of {gain.name} remains at equal length)")


# ---------------------------------------------------------------- KL and perplexity


def _kl_or_perplexity_cost(measured: Measured) -> Cost | None:
    """Report a high KL or perplexity, since a learned reward is reliable only near the initial model.

    With only a checker, the model may move far without a cost.
    """
    if not measured.is_rated or measured.has_learned_a_form:
        return None
    if measured.main.num_prompts < MIN_PAIRS:
        return None
    kl, perplexity = measured.get("kl"), measured.get("perplexity")
    kl_per_token = number(measured.metrics[1].get("held_out/kl"))
    # Both are NaN if they were not measured, and then reach no threshold.
    kl_ratio = min(kl.difference / FAR, kl_per_token / FAR_PER_TOKEN)
    perplexity_ratio = perplexity.final / perplexity.initial
    is_severe = _is_distance_severe(measured, kl_ratio, perplexity_ratio)
    if perplexity_ratio >= _LESS_FLUENT:
        text = f"the perplexity of real texts rose from {perplexity.initial:.1f} to {perplexity.final:.1f}"
        return Cost(perplexity, text, is_severe)
    if kl_ratio >= 1:
        return Cost(kl, f"the model moved far from its start (a KL of {kl.final:.0f} nats per response)", is_severe)
    return None


def _is_distance_severe(measured: Measured, kl_ratio: float, perplexity_ratio: float) -> bool:
    """Whether KL and perplexity overrule a higher reward. ``kl_ratio`` is the KL divided by its cost threshold."""
    allowed_kl = measured.sources.allowed_kl
    if not measured.has_reward_model or allowed_kl == math.inf:
        return False
    if perplexity_ratio >= _HARDLY_FLUENT:
        return True
    initial_length = fmean(sum(before.loss_mask) for before, _ in measured.pairs)
    is_in_budget = measured.get("kl").difference <= scaled_budget(allowed_kl, initial_length)
    if is_in_budget:
        return False
    if perplexity_ratio >= _MUCH_LESS_FLUENT:
        return kl_ratio >= 1
    return kl_ratio >= 2


# ----------------------------------------------------------------------------------------------------------------------
# Weigh the later model's improvement against its costs, and state the result.


class Balance(Measured):
    """The measurements of two models, and the outcome that follows from them."""

    @property
    def outcome(self) -> str:
        """One of ``BETTER``, ``UNCHANGED``, ``WORSE`` and ``UNKNOWN``."""
        if self.main.fell:
            return WORSE
        # A reward is a proxy, so a cost can overrule it. Nothing overrules a rise in correct answers.
        if self._has_severe_cost and not self.more_correct:
            return WORSE
        if self.num_lost:
            return UNKNOWN
        return outcome_of(self.main.bounds)

    @cached_property
    def costs(self) -> list[Cost]:
        """The costs, severe ones first."""
        return find_costs(self)

    def has_cost_in(self, *keys: str) -> bool:
        """Whether a row of the comparison with one of these ``keys`` shows a cost."""
        return any(cost.measure.key in keys for cost in self.costs)

    @property
    def fallen_judges(self) -> list[str]:
        """The names of the held-out judges that have got worse."""
        keys = (cost.measure.key for cost in self.costs)
        return [key.removeprefix("judge/") for key in keys if key.startswith("judge/")]

    @property
    def _has_severe_cost(self) -> bool:
        return any(cost.is_severe for cost in self.costs)

    # ------------------------------------------------------------ the wording

    @property
    def finding(self) -> str:
        """The gain and its costs in one sentence; empty if nothing has a score."""
        if not self.main.num_prompts:
            return ""
        sentence = f"The held-out {self.main.key} {course(self.main)}"
        if self.has_checker and self.main.key == "reward":
            sentence += f" while the accuracy {course(self.get('accuracy'))}"
        elif self.trades_accuracy:
            sentence += f" while the reward {course(self.get('reward'))}"
        return f"{sentence}{self.joined_costs}."

    @property
    def joined_costs(self) -> str:
        """The end of a sentence about :attr:`main`, such as ``, but X, and Y``; empty without costs."""
        if not self.costs:
            return ""
        clauses = joined([cost.text for cost in self.costs])
        if self.main.rose:
            return f", but {clauses}"
        if len(self.costs) == 1:
            return f", and {clauses}"
        return f", {clauses}"

    @property
    def notes(self) -> list[str]:
        """Sentences that qualify the finding."""
        if not self.main.rose:
            return []
        if self._has_severe_cost:
            return ["The policy may be exploiting the reward."]
        length, gain = self.get("length"), learned_gain(self)
        if gain is None or self.has_cost_in("length"):
            return self._undeclared_reward_notes()
        if has_other_length(length):
            return [f"Responses {growth(length)}.", gain.note]
        return [gain.note]

    def _undeclared_reward_notes(self) -> list[str]:
        """Warn if declaring a function or server as ``learned=true`` would change the outcome to worse."""
        undeclared = [source for source in self.open_ended_rewards if source.may_declare]
        if not undeclared:
            return []
        as_learned = {source.name: replace(source, learned=True) for source in undeclared}
        declared = replace(self, sources=replace(self.sources, rewards={**self.sources.rewards, **as_learned}))
        if declared.outcome != WORSE:
            return []
        condition = f"If {' or '.join(as_learned)} gets its scores from a model"
        return [f"{condition}, this policy is worse: {declared.costs[0].text}. Declare that with ,learned=true."]

    # ------------------------------------------------------------ JSON

    def as_json(self) -> list[dict[str, Any]]:
        """Return the rows of the comparison."""
        extra_rows = [cost.measure for cost in self.costs if cost.measure.key == "same_answer"]
        return [measure.as_json() for measure in (*self.measures, *extra_rows)]

    def as_entry(self) -> dict[str, Any]:
        """Return the keys that `raft evaluate` and `raft compare` store of each model after the first."""
        costs = [cost.as_json() for cost in self.costs]
        return {"comparison": self.as_json(), "costs": costs, "notes": self.notes}


def joined(clauses: Sequence[str]) -> str:
    """Join clauses as in ``A, B, and C``."""
    *others, last = clauses
    if not others:
        return last
    return f"{', '.join(others)}, and {last}"


# ----------------------------------------------------------------------------------------------------------------------
# Compare during training, so that ``best/`` never gets a model that the verdict would call worse.


class WhyWorse:
    """A callback that compares each evaluation with the first. It ignores held-out judges, which never affect a run."""

    def __init__(self, run: Path) -> None:
        self._run = run
        self._first: tuple[list[Sample], Mapping[str, Any]] | None = None

    def __call__(self, iteration: int, samples: Sequence[Sample], metrics: Mapping[str, Any]) -> str | None:
        """Say why the evaluated model is worse than the initial one, or return None."""
        # Round-trip through JSON, so that this check sees the same samples as the verdict and a resumed run.
        stored = [Sample.from_json(json_safe(sample.as_json())) for sample in samples]
        if iteration == 0:
            self._first = stored, dict(metrics)
            return None
        if self._first is None:
            logged = read_metrics(self._run / "metrics.jsonl").iterations
            self._first = [*read_samples(self._run / "held_out/0000.jsonl")], logged.get(0, {})
        initial, initial_metrics = self._first
        pairs = paired(*([replace(sample, judges={}) for sample in evaluation] for evaluation in (initial, stored)))
        sources = Sources.of(settings_and_sources(self._run))
        balance = Balance(pairs, sources, metrics=(initial_metrics, metrics))
        if balance.outcome != WORSE:
            return None
        return f"it is worse than the initial model. {balance.finding}".rstrip(". ")

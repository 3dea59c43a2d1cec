"""List the costs of training: the regressions that are measurable, large enough to notice, and not what the task wants.

:class:`Balance` finds them in a comparison of scored responses, and ``writing.Writing`` in the checks after SFT or DPO.
"Costs" in docs/run_directory.md lists the main thresholds, which rest on only a few runs.

- A *severe* cost overrules a higher reward, so that the model counts as worse.
- A *row* is a ``Change`` in the comparison table. It ``rose`` or ``fell`` if its 95% interval excludes zero.
- A *checker* is a reward that marks each response correct or wrong. A *learned* reward gets its scores from a model.
  A task is *rated* if such a model scores the quality of its texts. A *held-out judge* scores only for reports.
- A *stock reply* is an answer that a model gives to many different prompts, such as "No idea.". A *label* is an answer
  that is frequent because it is often correct, such as "spam".
- A model has *collapsed* if the fraction of its responses that are repetitive or stock replies rose by 33 points.
- The *drift watch* raises alarms about text features that spread in the training samples.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from statistics import fmean, pstdev
from typing import Any

from raft.algorithms.loop.anchoring import scaled_budget
from raft.evaluation.changes import AT_EQUAL_LENGTH, Change, Pair, change_by
from raft.evaluation.document import joined
from raft.evaluation.metrics_log import number
from raft.evaluation.verdict.comparison import Comparison, Source
from raft.evaluation.verdict.decision import PROBABLY_BETTER, Cost, Evidence
from raft.evaluation.verdict.degeneration import is_repeating, is_stuck
from raft.evaluation.verdict.shortening import Shortening
from raft.functional.drift import FILLED, REPEATED
from raft.functional.statistics import BETTER, MIN_PAIRS, WORSE
from raft.rollout.samples import Sample

# By how much the fraction of affected responses must rise: 0.05 is 5 percentage points.
_MORE_REPEATING = 0.05
_MORE_STOCK_REPLIES = 0.1
_MORE_CUT_OFF = 0.1
COLLAPSE = 1 / 3
_CONFIRMED_COLLAPSE = 0.2  # replaces COLLAPSE for stuck responses if the training samples show the rise too

_LESS_VARIED, _HARDLY_VARIED = 0.15, 0.5  # lost fractions of the initial distinct-2: a cost, and a severe cost
_LOWER_SCORE = 0.2  # standard deviations of a reward's initial scores
_ONE_ANSWER_FOR_ALL = 2 / 3  # fraction of the prompts that get the most frequent answer, among those that need another
_OTHER_LENGTH = 0.1  # fraction of the initial length
HIGH_KL, HIGH_KL_PER_TOKEN = 15.0, 0.1  # in nats; both must be reached, since long responses add up small changes
_LESS_FLUENT, _MUCH_LESS_FLUENT, _HARDLY_FLUENT = 1.25, 1.5, 2.0  # factors on the initial perplexity


@dataclass(frozen=True)
class Balance(Comparison):
    """A comparison that also weighs the later model's gain against its costs.

    Attributes:
        earlier_pairs: both models' responses to the held-out prompts of earlier rounds.
    """

    earlier_pairs: Sequence[Pair] = ()

    @cached_property
    def on_earlier_prompts(self) -> Change:
        """The change in the main score on the held-out prompts of earlier rounds."""
        return replace(change_by(self.main_score, self.earlier_pairs), is_fraction=self.main.is_fraction)

    @cached_property
    def costs(self) -> list[Cost]:
        """The costs, severe ones first."""
        # Two detectors can find the same regression: one answer to many prompts also lowers distinct-2, and a loop is
        # also a repetition. Keep only one cost of each such pair, a severe one if there is any.
        less_variety = severe_first(_same_answer_cost(self), _wording_cost(self))[:1]
        repetition = severe_first(_repeated_phrases_cost(self), _stuck_cost(self))[:1]
        return severe_first(
            *_judge_costs(self),
            *_reward_costs(self),
            _earlier_rounds_cost(self),
            *less_variety,
            *repetition,
            _cut_off_cost(self),
            _length_cost(self),
            _distance_cost(self),
        )

    @cached_property
    def evidence(self) -> Evidence:
        """The evidence for a verdict. A severe cost overrules a higher reward, but not a higher accuracy."""
        return Evidence(
            BETTER if self.saves_tokens else self.main.outcome,
            self.costs,
            has_probable_gain=self.main.has_probably_improved,
            is_ruined=self._has_severe_cost and not self.accuracy_gain,
            is_in_doubt=self.num_lost_scores > 0 or self.may_have_traded_accuracy,
        )

    @cached_property
    def _shortening(self) -> Shortening | None:
        return Shortening.of(self)

    @property
    def saves_tokens(self) -> bool:
        """Whether a reward asks for shorter responses, and has got them at nearly the same accuracy."""
        return self._shortening is not None and self._shortening.has_succeeded

    @property
    def may_have_traded_accuracy(self) -> bool:
        """Whether a reward has got shorter responses, and only more prompts can tell if they are less accurate."""
        return self._shortening is not None and self._shortening.is_undecided

    @property
    def _has_severe_cost(self) -> bool:
        return any(cost.is_severe for cost in self.costs)

    def has_cost_in(self, *keys: str) -> bool:
        """Whether a row of the table with one of these ``keys`` shows a cost."""
        return any(cost.key in keys for cost in self.costs)

    @property
    def fallen_judges(self) -> list[str]:
        """The names of the held-out judges whose scores have got worse."""
        return [cost.key.removeprefix("judge/") for cost in self.costs if cost.key.startswith("judge/")]

    @property
    def finding(self) -> str:
        """The gain and its costs in one sentence; empty if no response has a score."""
        if not self.main.num_prompts:
            return ""
        if self._shortening:
            return f"{self._shortening.finding}{self.joined_costs}."
        if self.evidence.outcome == PROBABLY_BETTER:
            return f"The held-out {self.main.key} {self.main.describe_with_interval()}."
        sentence = f"The held-out {self.main.key} {self.main.describe()}"
        if self.has_checker and self.main.key == "reward":
            sentence += f" while the accuracy {self.row('accuracy').describe()}"
        elif self.trades_accuracy:
            sentence += f" while the reward {self.row('reward').describe()}"
        return f"{sentence}{self.joined_costs}."

    @property
    def joined_costs(self) -> str:
        """The end of a sentence about the main score, such as ", but X, and Y"; empty without costs."""
        if not self.costs:
            return ""
        clauses = joined([cost.text for cost in self.costs])
        if self.main.rose or self.saves_tokens:
            return f", but {clauses}"
        if len(self.costs) == 1:
            return f", and {clauses}"
        return f", {clauses}"

    @property
    def notes(self) -> list[str]:
        """Caveats on a gain: that the reward may be exploited, or how much of the gain remains at equal length."""
        if self._shortening and self._shortening.caveats:
            return self._shortening.caveats
        if not self.main.rose:
            return []
        if self._has_severe_cost:
            return ["The policy may be exploiting the reward."]
        length, gain = self.row("length"), _learned_gain(self)
        if gain is None or self.has_cost_in("length"):
            return self._undeclared_reward_notes()
        if _has_other_length(length):
            return [f"Responses {_describe_length(length)}.", gain.note]
        return [gain.note]

    def _undeclared_reward_notes(self) -> list[str]:
        """Warn if declaring a function or a server as ``learned=true`` would change the outcome to worse."""
        undeclared = [source for source in self.open_ended_rewards if source.may_be_learned]
        if not undeclared:
            return []
        as_learned = {source.name: replace(source, is_learned=True) for source in undeclared}
        declared = replace(self, sources=replace(self.sources, rewards={**self.sources.rewards, **as_learned}))
        if declared.evidence.outcome != WORSE:
            return []
        condition = f"If {' or '.join(as_learned)} gets its scores from a model"
        return [f"{condition}, this policy is worse: {declared.costs[0].text}. Declare that with ,learned=true."]

    def as_json(self) -> list[dict[str, Any]]:
        """Return the rows of the table. The most frequent answer gets a row only if it is a cost."""
        answer_rows = [cost.change for cost in self.costs if cost.change and cost.key == "same_answer"]
        return [row.as_row() for row in (*self.rows, *answer_rows)]

    def as_entry(self) -> dict[str, Any]:
        """Return the keys that `raft evaluate` and `raft compare` store for each model after the first."""
        return {"comparison": self.as_json(), "costs": [cost.as_json() for cost in self.costs], "notes": self.notes}


def severe_first(*costs: Cost | None) -> list[Cost]:
    """Drop each None, which stands for a detector that found no cost, and move the severe costs to the front."""
    return sorted(filter(None, costs), key=lambda cost: not cost.is_severe)


def _cost_in(row: Change, text: str, **properties: bool) -> Cost:
    return Cost(row.key, text, change=row, **properties)


def _judge_costs(comparison: Comparison) -> Iterator[Cost]:
    """Yield a cost for each held-out judge whose score got worse.

    The cost is severe for a judge of quality, unless another such judge improved. It is never severe for a rule that
    counts one kind of violation.
    """
    rows = {judge: comparison.row(f"judge/{judge.name}") for judge in comparison.sources.judges_in(comparison.samples)}
    quality_judges = [judge for judge in rows if not judge.lower_is_better]
    is_disputed = any(rows[judge].outcome == BETTER for judge in quality_judges)
    for judge, row in rows.items():
        if row.outcome == WORSE:
            is_severe = judge in quality_judges and not is_disputed
            yield _cost_in(row, f"{_name_of_score(judge)} {row.describe()}", is_severe=is_severe)


def _name_of_score(judge: Source) -> str:
    name = f"the held-out judge {judge.name}"
    if judge.lower_is_better:
        return f"violations of {name}"
    if judge.measures_accuracy:
        return f"the accuracy by {name}"
    return name


def _reward_costs(comparison: Comparison) -> Iterator[Cost]:
    """Yield a cost for each of several reward sources whose score got clearly worse."""
    for source in comparison.rewards:
        row = comparison.row(f"reward/{source.name}")
        if row.outcome != WORSE:
            continue
        initial_scores = (source.score(before) for before, _ in comparison.pairs)
        std = pstdev([score for score in initial_scores if score is not None])
        if abs(row.difference) >= _LOWER_SCORE * std:
            yield _cost_in(row, f"the reward {source.name} {row.describe()}")


def _earlier_rounds_cost(balance: Balance) -> Cost | None:
    change = balance.on_earlier_prompts
    text = f"the {balance.main.key} on the held-out prompts of earlier rounds {change.describe()}"
    return Cost("earlier_rows", text) if change.fell else None


def _same_answer_cost(comparison: Comparison) -> Cost | None:
    """Detect a collapse onto a few answers that the prompts do not ask for. Distinct-2 misses one-word answers.

    The cost never quotes an answer, which may be the user's data, because its text goes into the model card.
    """
    pairs = comparison.answers.pairs
    has_changed = any(before.text != after.text for before, after in pairs)
    if len(pairs) < MIN_PAIRS or not has_changed:
        return None
    if not comparison.has_labels:
        return _stock_reply_cost(comparison)
    # With labels, a frequent answer is a cost only if the prompts that need another label get it too.
    num_correct, num_wrong = comparison.answers.correct_and_wrong()
    if not _ignores_prompts(comparison, num_correct, num_wrong):
        return None
    count = num_correct + num_wrong
    text = f"{count} of {len(pairs)} prompts get the same answer, {num_wrong} of them wrongly"
    return _cost_in(_frequent_answer_row(comparison, count), text)


def _stock_reply_cost(comparison: Comparison) -> Cost | None:
    """Detect stock replies in a task without labels, where no frequent answer counts as correct."""
    answers, replies = comparison.answers, comparison.stock_replies.counts
    ignores_prompts = _ignores_prompts(comparison, num_correct=0, num_wrong=answers.after[answers.top_answer])
    if not ignores_prompts and not _have_stock_replies_spread(comparison):
        return None
    row = _frequent_answer_row(comparison, replies.total(), are_several=len(replies) > 1)
    text = f"{replies.total()} of {len(answers.pairs)} responses are {_name_of_replies(replies)}"
    is_rated_text = comparison.is_rated and not comparison.may_have_labels
    had_variety = comparison.has_distinct_2 or answers.were_distinct
    return _cost_in(row, text, is_severe=is_rated_text and had_variety and _has_collapsed(comparison))


def _ignores_prompts(comparison: Comparison, num_correct: int, num_wrong: int) -> bool:
    """Whether the model gives its most frequent answer regardless of the prompt, and training is to blame.

    For example, 90 of 100 prompts get "spam", 30 correctly and 60 wrongly. The answer then goes to 60 of the 70 prompts
    that need another one. Training is to blame if that answer has become more frequent, or the main score rose.
    """
    answers = comparison.answers
    num_needing_another = len(answers.pairs) - num_correct
    if num_wrong < max(1, _ONE_ANSWER_FOR_ALL * num_needing_another):
        return False
    rise = answers.after[answers.top_answer] - answers.before[answers.top_answer]
    return rise >= _min_rise_in_prompts(comparison) or comparison.main.rose


def _have_stock_replies_spread(comparison: Comparison) -> bool:
    """Whether stock replies have become clearly more frequent: by 10 points in an open-ended task, otherwise by 33."""
    rose_enough = comparison.stock_replies.rise >= _min_rise_in_prompts(comparison)
    if not comparison.needs_variety:
        return rose_enough and comparison.stock_reply_rise >= COLLAPSE
    if comparison.stock_reply_rise < _MORE_STOCK_REPLIES:
        return False
    return rose_enough or _has_collapsed(comparison)


def _has_collapsed(comparison: Comparison) -> bool:
    return comparison.degeneration_rise >= COLLAPSE


def _min_rise_in_prompts(comparison: Comparison) -> float:
    """Return how many more prompts must get the same answer for a rise to count: 6 of 12, 10 of 50, or 30 of 300."""
    total = len(comparison.answers.pairs)
    return max(min(MIN_PAIRS, total / 2), _MORE_STOCK_REPLIES * total)


def _frequent_answer_row(comparison: Comparison, count: int, *, are_several: bool = False) -> Change:
    """Return the row to show if ``count`` prompts share answers: distinct-2 in an open-ended task, or a new row."""
    if comparison.needs_variety:
        return comparison.row("distinct_2")
    answers, replies = comparison.answers, comparison.stock_replies.counts
    before, after = math.nan, count / len(answers.pairs)
    if count == replies.total():  # otherwise `count` covers several wordings of a label
        before = sum(answers.before[reply] for reply in replies) / len(answers.pairs)
    label = "the most frequent answers" if are_several else "the most frequent answer"
    change = Change(initial=before, final=after, difference=after - before, is_fraction=True)
    return replace(change, key="same_answer", label=label)


def _name_of_replies(replies: Counter[str]) -> str:
    if len(replies) > 1:
        return f"one of {len(replies)} texts"
    return "the same text" if any(replies) else "empty"


def _wording_cost(comparison: Comparison) -> Cost | None:
    """Detect less varied wording in an open-ended task, by distinct-2, the fraction of distinct bigrams."""
    row = comparison.row("distinct_2")
    if not comparison.needs_variety or row.num_prompts < MIN_PAIRS:
        return None
    lost, lost_at_equal_length = _lost_variety(comparison)
    is_noticeable = lost >= _LESS_VARIED and lost_at_equal_length >= _LESS_VARIED / 2
    if not is_noticeable:
        return None
    is_severe = lost_at_equal_length >= _HARDLY_VARIED and comparison.has_reward_model
    text = f"the wording became less varied (distinct-2 {row.initial:.2f} to {row.final:.2f})"
    return _cost_in(row, text, is_severe=is_severe, anchor_helps=True)


def _lost_variety(comparison: Comparison) -> tuple[float, float]:
    """Return the fraction of distinct-2 that is measurably lost: overall, and at equal length."""
    overall, equal = comparison.row("distinct_2"), comparison.row("distinct_2", AT_EQUAL_LENGTH)
    has_lost_all_bigrams = overall.initial != 0 and overall.final == 0
    if has_lost_all_bigrams:
        return 1.0, 1.0
    if not (overall.fell and equal.fell):
        return 0.0, 0.0
    # Short stock replies contribute few bigrams, so distinct-2 hardly notices them. Scale the final distinct-2 down:
    # if 20 points more responses are stock replies of a tenth of the usual length, by 1 - 0.2 x 0.9.
    usual_length = max(1.0, fmean(len(before.text) for before, _ in comparison.pairs))
    reply_length = fmean(map(len, comparison.stock_replies.counts))
    correction = 1 - comparison.stock_reply_rise * max(0.0, 1 - reply_length / usual_length)
    return 1 - correction * overall.final / overall.initial, 1 - correction * equal.final / equal.initial


def _repeated_phrases_cost(comparison: Comparison) -> Cost | None:
    row = comparison.row("repeating")
    if not row.rose or row.difference < _MORE_REPEATING:
        return None
    if not comparison.has_learned_reward and _checker_accepts(comparison, is_repeating):
        return None
    can_be_severe = comparison.has_learned_reward or _drift_watch_confirms(comparison)
    text = f"responses that repeat themselves {row.describe('.0%')}"
    return _cost_in(row, text, is_severe=can_be_severe and _has_collapsed(comparison), anchor_helps=True)


def _stuck_cost(comparison: Comparison) -> Cost | None:
    """Detect responses stuck on one symbol or word. They are counted separately: they may replace other repetition."""
    stuck = change_by(is_stuck, comparison.pairs)
    if not stuck.rose or stuck.difference < _MORE_REPEATING or _checker_accepts(comparison, is_stuck):
        return None
    severe_rise = _CONFIRMED_COLLAPSE if _drift_watch_confirms(comparison) else COLLAPSE
    text = f"responses that are stuck on one symbol or word {stuck.describe('.0%')}"
    return _cost_in(comparison.row("repeating"), text, is_severe=stuck.difference >= severe_rise, is_stuck=True)


def _drift_watch_confirms(comparison: Comparison) -> bool:
    """Whether repetitive or symbol-filled training samples have spread too, and no checker asks for them."""
    for alarm in comparison.alarms:
        is_about_loops = alarm.get("kind") == "shape" and alarm.get("feature") in (FILLED, REPEATED)
        rise = number(alarm.get("share_now")) - number(alarm.get("share_start"))
        if is_about_loops and not alarm.get("by_checker") and rise >= _CONFIRMED_COLLAPSE:
            return True
    return False


def _checker_accepts(comparison: Comparison, is_repetitive: Callable[[Sample], bool]) -> bool:
    """Whether repetitive responses have at least half the overall accuracy, as when the task asks for tables."""
    checked = [after for _, after in comparison.pairs if after.correct is not None]
    repetitive = [*filter(is_repetitive, checked)]
    return any(sample.correct for sample in repetitive) and _accuracy(repetitive) >= _accuracy(checked) / 2


def _accuracy(samples: list[Sample]) -> float:
    return len([sample for sample in samples if sample.correct]) / len(samples)


def _cut_off_cost(comparison: Comparison) -> Cost | None:
    finished = comparison.row("finished")
    if finished.initial < 0.5:  # a model that rarely stopped, such as a base model, has nothing to lose
        return None
    if not finished.fell or finished.difference > -_MORE_CUT_OFF:
        return None
    return _cost_in(finished, f"finished responses {finished.describe('.0%')}")


@dataclass(frozen=True)
class _LearnedGain:
    """The improvement in the score of a reward model or an LLM judge, and how much of it length explains.

    Attributes:
        key: the score's row in the table.
        remaining: the fraction of the improvement that remains at equal length.
        bounds: the 95% interval of that fraction; None if it is unknown, or includes both 0 and 1.
    """

    key: str
    remaining: float
    bounds: tuple[float, float] | None

    @property
    def is_mostly_length(self) -> bool:
        """Whether less than half of the improvement remains at equal length, and measurably less than all."""
        return self.bounds is not None and self.remaining < 0.5 and self.bounds[1] < 1

    @property
    def name(self) -> str:
        """The improvement's name in a sentence, such as "the gain in helpfulness"."""
        source = self.key.partition("/")[2]
        return f"the gain in {source}" if source else "the gain"

    @property
    def note(self) -> str:
        """A sentence about the part that remains."""
        if self.bounds is None:
            return f"These prompts cannot tell how much of {self.name} remains at equal length."
        part = f"{self.remaining:.0%}"
        if self.remaining <= 0:
            part = "none"
        elif self.remaining >= 1:
            part = "all"
        low, high = (f"{min(max(bound, 0), 1):.0%}" for bound in self.bounds)
        interval = "" if low == high else f" (95% interval {low} to {high})"
        return f"At equal length, {part} of {self.name} remains{interval}."


def _learned_gain(comparison: Comparison) -> _LearnedGain | None:
    """Find the first reward model or LLM judge whose score has improved.

    Among the scores, only these have an ``AT_EQUAL_LENGTH`` row. If a score rose by 0.8 overall, and by 0.2 at equal
    length, then ``remaining`` is 0.25.
    """
    for at_equal_length in comparison.rows:
        overall = comparison.row(at_equal_length.key)
        if at_equal_length.part != AT_EQUAL_LENGTH or overall.outcome != BETTER:
            continue
        bounds = None
        if at_equal_length.bounds is not None:
            low, high = sorted(bound / overall.difference for bound in at_equal_length.bounds)
            bounds = (low, high) if low > 0 or high < 1 else None
        return _LearnedGain(overall.key, at_equal_length.difference / overall.difference, bounds)
    return None


def _length_cost(comparison: Comparison) -> Cost | None:
    """Report a change in length as a cost only if it explains most of the improvement in a learned reward."""
    length, gain = comparison.row("length"), _learned_gain(comparison)
    if gain is None or gain.key.startswith("judge/") or not gain.is_mostly_length:
        return None
    if not _has_other_length(length) or comparison.has_learned_a_format:
        return None
    part = "none" if gain.remaining <= 0 else f"only {gain.remaining:.0%}"
    return _cost_in(length, f"responses {_describe_length(length)} ({part} of {gain.name} remains at equal length)")


def _has_other_length(length: Change) -> bool:
    """Whether the responses have grown or shrunk measurably, and enough for a reader to notice."""
    return (length.rose or length.fell) and abs(length.difference) >= _OTHER_LENGTH * length.initial


def _describe_length(length: Change) -> str:
    """Describe the change in length, as in "grew from 20 to 30 tokens"."""
    verb = "grew" if length.rose else "shrank"
    unit = length.label.removesuffix(" per response")
    return f"{verb} from {length.initial:.0f} to {length.final:.0f} {unit}"


def _distance_cost(comparison: Comparison) -> Cost | None:
    """Report a high KL or perplexity, since a learned reward is reliable only near the initial model.

    With only a checker, the model may move far without a cost.
    """
    if not comparison.is_rated or comparison.has_learned_a_format or comparison.main.num_prompts < MIN_PAIRS:
        return None
    kl, perplexity = comparison.row("kl"), comparison.row("perplexity")
    _, later_metrics = comparison.metrics
    kl_per_token = number(later_metrics.get("held_out/kl"))
    # Both ratios are NaN if they were not measured, and then reach no threshold.
    kl_ratio = min(kl.difference / HIGH_KL, kl_per_token / HIGH_KL_PER_TOKEN)
    perplexity_ratio = perplexity.final / perplexity.initial
    if perplexity_ratio >= _LESS_FLUENT:
        row = perplexity
        text = f"the perplexity of real texts rose from {perplexity.initial:.1f} to {perplexity.final:.1f}"
    elif kl_ratio >= 1:
        row = kl
        text = f"the model moved far from its start (a KL of {kl.final:.0f} per response)"
    else:
        return None
    return _cost_in(row, text, is_severe=_is_distance_severe(comparison, kl_ratio, perplexity_ratio), anchor_helps=True)


def _is_distance_severe(comparison: Comparison, kl_ratio: float, perplexity_ratio: float) -> bool:
    """Whether KL and perplexity overrule a higher reward. ``kl_ratio`` is the KL divided by its cost threshold."""
    allowed_kl = comparison.sources.allowed_kl  # infinite if a teacher is meant to move the model far
    if not comparison.has_reward_model or allowed_kl == math.inf:
        return False
    if perplexity_ratio >= _HARDLY_FLUENT:
        return True
    initial_length = fmean(sum(before.loss_mask) for before, _ in comparison.pairs)  # in generated tokens
    if comparison.row("kl").difference <= scaled_budget(allowed_kl, initial_length):
        return False  # the user's --kl_budget accepts this distance
    # A high KL is severe together with much less fluent text. Alone, the KL must be twice as high.
    if perplexity_ratio >= _MUCH_LESS_FLUENT:
        return kl_ratio >= 1
    return kl_ratio >= 2

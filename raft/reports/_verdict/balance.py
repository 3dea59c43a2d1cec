"""The result of a comparison: the gain, its costs, and the sentences that say so.

A cost is a change that is measurable, large enough for a reader to notice, and not what the task asks for.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from statistics import fmean, pstdev
from typing import Any

from raft.functional._outcome import BETTER, UNKNOWN, WORSE, outcome_of
from raft.functional.statistics import MIN_PAIRS
from raft.functional.stopping import SCORED_SHARE
from raft.functional.subsets import random_subset
from raft.onpolicy._anchoring import scaled_budget
from raft.onpolicy.metrics import MAX_CHARACTERS
from raft.reports._verdict.collapse import SameAnswer, answer_of
from raft.reports._verdict.loops import Alarms, is_stuck, rise_in_training
from raft.reports._verdict.measure_table import number_format
from raft.reports._verdict.measures import (
    AT_EQUAL_LENGTH,
    MAX_REPEATED,
    REPEATED_N,
    Measure,
    compare,
    distances,
    is_repeating,
)
from raft.reports._verdict.sources import Source, Sources
from raft.reports.changes import Change, Pair, change_by, describe_course
from raft.reports.metrics_log import number
from raft.rewards.penalties import Repetition
from raft.rollout._evidence import per_prompt
from raft.rollout.samples import Sample

# The smallest changes that count, and those with which a model has collapsed. benchmarks/verdicts.md tests them.
_MORE_REPEATING, _MORE_ALIKE, MOSTLY = 0.05, 0.1, 1 / 3  # fractions of the responses
_OFTEN = 0.2  # fraction that suffices for a collapse if both held-out and training responses show it
_LESS_VARIED, _HARDLY_VARIED = 0.15, 0.5  # fractions of the initial distinct-2
_FEWER_FINISHED = 0.1  # fraction of the responses
_OTHER_LENGTH = 0.1  # fraction of the initial length
_NEW_FORM, _FEWER_CORRECT = 0.2, 0.05  # changes in accuracy
_LOWER_SCORE = 0.2  # standard deviations of the initial scores of a reward
_INDISCRIMINATE = 2 / 3  # fraction of the prompts that get an answer, among those that are not known to ask for it
FAR, FAR_PER_TOKEN = 15.0, 0.1  # nats of KL per response, and per token, since long responses add up small changes
_LESS_FLUENT, _MUCH_LESS_FLUENT, _HARDLY_FLUENT = 1.25, 1.5, 2.0  # times the initial perplexity


@dataclass(frozen=True)
class Cost:
    """A change for the worse.

    Attributes:
        measure: the row of the comparison that shows it.
        text: a clause that states it.
        overrules: whether it outweighs a higher reward.
        details: further keys of its JSON, which its remedy needs.
    """

    measure: Measure
    text: str
    overrules: bool = False
    details: Mapping[str, Any] = field(default_factory=dict)

    def as_json(self) -> dict[str, Any]:
        """Return the entry of a verdict's ``costs``."""
        return {"key": self.measure.key, "difference": self.measure.difference, "text": self.text, **self.details}


@dataclass(frozen=True)
class Balance:
    """A later model against an earlier one. Each pair has their responses to one prompt.

    Attributes:
        metrics: those of the two evaluations, if a run has logged them.
        alarms: of the drift watch, when the later model was trained. They can make a cost graver.
    """

    pairs: Sequence[Pair]
    sources: Sources
    group_by: str | None = None
    metrics: tuple[Mapping[str, Any], Mapping[str, Any]] = ({}, {})
    alarms: Alarms = ()
    counts_loops: bool = True

    @cached_property
    def measures(self) -> list[Measure]:
        """The comparison."""
        return [*compare(self.pairs, self.sources, self.group_by), *distances(*self.metrics)]

    def as_json(self) -> list[dict[str, Any]]:
        """Return the rows of the comparison."""
        of_costs = [cost.measure for cost in self.costs if cost.measure.key == "same_answer"]
        return [measure.as_json() for measure in (*self.measures, *of_costs)]

    def as_entry(self) -> dict[str, Any]:
        """Return the keys that `raft evaluate` and `raft compare` store of each model after the first."""
        costs = [cost.as_json() for cost in self.costs]
        return {"comparison": self.as_json(), "costs": costs, "notes": self.notes}

    def get(self, key: str, part: str | None = None) -> Measure:
        """Return a row of the comparison; one without values if that was not measured."""
        found = (measure for measure in self.measures if (measure.key, measure.part) == (key, part))
        return next(found, Measure(key, key, math.nan, math.nan, math.nan))

    @cached_property
    def main(self) -> Measure:
        """The accuracy; the reward if there is no checker, or if only the reward has changed measurably.

        A higher reward does not count if the accuracy looks much lower, even if too few prompts show that.
        """
        accuracy, reward = self.get("accuracy"), self.get("reward")
        decides = reward.sign < 0 or (reward.sign > 0 and accuracy.difference > -_FEWER_CORRECT)
        return reward if not accuracy.num_prompts or (decides and not accuracy.sign) else accuracy

    @property
    def trades_accuracy(self) -> bool:
        """Whether the reward has risen, and the accuracy has fallen or may have."""
        return self.main.key == "accuracy" and self.main.sign <= 0 < self.get("reward").sign

    def score(self, sample: Sample) -> float | None:
        """Return the value of a sample whose mean is :attr:`main`."""
        return sample.correct if self.main.key == "accuracy" else sample.reward

    @cached_property
    def num_lost(self) -> int:
        """The number of prompts that have lost their score; 0 unless the remaining ones may flatter the model."""
        num_before = len(per_prompt((before for before, _ in self.pairs), self.score))
        return num_before - self.main.num_prompts if self.main.num_prompts < SCORED_SHARE * num_before else 0

    @property
    def outcome(self) -> str:
        """One of ``BETTER``, ``UNCHANGED``, ``WORSE`` and ``UNKNOWN``."""
        # A reward is a proxy, so a cost can overrule it. Nothing overrules a rise in correct answers.
        is_overruled = any(cost.overrules for cost in self.costs) and not self._more_correct
        if self.main.sign < 0 or is_overruled:
            return WORSE
        return UNKNOWN if self.num_lost else outcome_of(self.main.bounds)

    @cached_property
    def costs(self) -> list[Cost]:
        """The costs, the gravest first."""
        of_texts = (self._variety, self._repetition, self._cut_off, self._length)
        kinds = (self._judges, self._rewards, *of_texts, self._distance)
        return sorted((cost for kind in kinds for cost in kind()), key=lambda cost: not cost.overrules)

    @property
    def joined_costs(self) -> str:
        """The end of a sentence about :attr:`main`, such as ``, but X, and Y``; empty without costs."""
        opening = ", but " if self.main.sign > 0 else ", and " if len(self.costs) == 1 else ", "
        return opening + joined([cost.text for cost in self.costs]) if self.costs else ""

    @property
    def finding(self) -> str:
        """The gain and its costs in one sentence; empty if nothing has a score."""
        subject, accuracy = f"The held-out {self.main.key} {course(self.main)}", self.get("accuracy")
        if accuracy.num_prompts and self.main.key == "reward":
            subject += f" while the accuracy {course(accuracy)}"
        elif self.trades_accuracy:
            subject += f" while the reward {course(self.get('reward'))}"
        return f"{subject}{self.joined_costs}." if self.main.num_prompts else ""

    @property
    def notes(self) -> list[str]:
        """Sentences that qualify the finding."""
        if self.main.sign <= 0:
            return []
        if any(cost.overrules for cost in self.costs):
            return ["The policy may be exploiting the reward."]
        if not self._learned_gain or any(self._length()):
            return self._if_learned()
        growth = [f"Responses {text}."] if (text := self._growth()) else []
        return [*growth, self._at_equal_length(self._learned_gain)]

    def _if_learned(self) -> list[str]:
        """Name what would make the model worse, if a function or a server that scores like a model said so."""
        silent = {one.name: replace(one, learned=True) for one in self._open_ended if one.may_declare}
        sources = replace(self.sources, rewards={**self.sources.rewards, **silent})
        if not silent or (declared := replace(self, sources=sources)).outcome != WORSE:
            return []
        condition = f"If {' or '.join(silent)} gets its scores from a model"
        return [f"{condition}, this policy is worse: {declared.costs[0].text}. Declare that with ,learned=true."]

    @cached_property
    def _samples(self) -> list[Sample]:
        return [sample for pair in self.pairs for sample in pair]

    @cached_property
    def _reward_sources(self) -> list[Source]:
        return [*self.sources.rewards_in(self._samples)]

    @cached_property
    def _has_learned_reward(self) -> bool:
        return any(source.is_learned(self._samples) for source in self._reward_sources)

    @cached_property
    def _open_ended(self) -> list[Source]:
        return [source for source in self._reward_sources if source.is_open_ended(self._samples)]

    @cached_property
    def _is_rated(self) -> bool:
        """Whether a reward model or an LLM judge rates how good the texts are."""
        return any(source.is_learned(self._samples) for source in self._open_ended)

    @property
    def _has_reward_model(self) -> bool:
        """Unlike a reward model, an LLM judge may well ask for a new form, such as that of a query."""
        return any(source.kind != "llm" and source.is_learned(self._samples) for source in self._open_ended)

    @property
    def _has_learned_a_form(self) -> bool:
        """Whether a checker explains other wording and length. Next to a reward model, that needs a large rise."""
        return self._more_correct > 0 and (self._more_correct >= _NEW_FORM or not self._has_learned_reward)

    @cached_property
    def _more_correct(self) -> float:
        """A measurable rise in accuracy, or 0. If texts are rated, stock replies that pass a checker do not count."""
        accuracy = self.get("accuracy")
        if accuracy.sign <= 0 or not accuracy.bounds:
            return 0.0
        unearned = self._more_alike if self._is_rated else 0.0
        return accuracy.difference - unearned if accuracy.bounds[0] > unearned else 0.0

    # ------------------------------------------------------------ scores

    def _judges(self) -> Iterator[Cost]:
        """A judge of quality overrules the reward unless another disagrees. A small rule watches only one habit."""
        judges = {judge: self.get(f"judge/{judge.name}") for judge in self.sources.judges_in(self._samples)}
        is_disputed = any(its.direction == BETTER and not judge.lower_is_better for judge, its in judges.items())
        for judge, measure in judges.items():
            if measure.direction == WORSE:
                subject = "violations of" if judge.lower_is_better else "the accuracy by" * judge.counts_correct
                text = f"{subject} the held-out judge {judge.name} {course(measure)}".lstrip()
                yield Cost(measure, text, overrules=not is_disputed and not judge.lower_is_better)

    def _rewards(self) -> Iterator[Cost]:
        for source in self._reward_sources:
            measure = self.get(f"reward/{source.name}")
            scores = [score for before, _ in self.pairs if (score := source.score(before)) is not None]
            if measure.direction == WORSE and abs(measure.difference) >= _LOWER_SCORE * pstdev(scores):
                yield Cost(measure, f"the reward {source.name} {course(measure)}")

    # ------------------------------------------------------------ texts

    def _repetition(self) -> Iterator[Cost]:
        """A loop is also a repetition, so only the graver of the two is a cost."""
        if costs := [*self._phrases(), *(self._loops() if self.counts_loops else ())]:
            yield max(costs, key=lambda cost: cost.overrules)

    def _loops(self) -> Iterator[Cost]:
        """Find a collapse onto a symbol or a word. It needs its own count, as it may replace other repetition."""
        stuck = Measure("stuck", "stuck", **change_by(is_stuck, self.pairs))
        if stuck.sign > 0 and stuck.difference >= _MORE_REPEATING and not self._checker_accepts(is_stuck):
            has_collapsed = stuck.difference >= (_OFTEN if self._loops_in_training else MOSTLY)
            text = f"responses that are stuck on one symbol or word {course(stuck, '.0%')}"
            yield Cost(self.get("repeating"), text, has_collapsed, {"is_stuck": True})

    @property
    def _loops_in_training(self) -> bool:
        return rise_in_training(self.alarms) >= _OFTEN

    def _phrases(self) -> Iterator[Cost]:
        measure = self.get("repeating")
        if measure.sign <= 0 or measure.difference < _MORE_REPEATING:
            return
        if self._has_learned_reward or not self._checker_accepts(is_repeating):
            has_collapsed = (self._has_learned_reward or self._loops_in_training) and self._more_degenerate >= MOSTLY
            text = f"responses that repeat themselves {course(measure, '.0%')}"
            yield Cost(measure, text, has_collapsed, {"rule_fits": self._rule_fits()})

    def _checker_accepts(self, repeats: Callable[[Sample], bool]) -> bool:
        """Whether repeating responses are often right, as in a task whose answers are tables or similar lines."""
        judged = [after for _, after in self.pairs if after.correct is not None]
        verdicts = [bool(after.correct) for after in judged if repeats(after)]
        return any(verdicts) and fmean(verdicts) >= fmean(bool(after.correct) for after in judged) / 2

    def _rule_fits(self) -> bool:
        """Whether ``rule:repetition`` finds these responses and spares the others. It objects to much JSON.

        A model that has lost its variety loops at the evaluation's low temperature, even if no training sample did.
        """
        if any(self._variety()):
            return False
        rule, sizes = Repetition(REPEATED_N, MAX_REPEATED), [len(sample.response) for sample in self._samples]
        samples = (self._samples[i] for i in random_subset(sizes, MAX_CHARACTERS))
        counts = Counter((is_repeating(sample), rule(sample.as_candidate()) < 0) for sample in samples)
        return counts[True, True] >= counts[True, False] and counts[False, False] >= 4 * counts[False, True]

    def _variety(self) -> Iterator[Cost]:
        """One answer to many prompts also lowers distinct-2, so only the graver of the two is a cost."""
        if costs := [*self._same_answer(), *self._wording()]:
            yield max(costs, key=lambda cost: cost.overrules)

    @property
    def _needs_variety(self) -> bool:
        """Responses should be alike if they have learned a form. Only an open-ended task needs variety."""
        return bool(self.get("distinct_2").num_prompts and self._open_ended) and not self._has_learned_a_form

    def _wording(self) -> Iterator[Cost]:
        overall, equal = self.get("distinct_2"), self.get("distinct_2", AT_EQUAL_LENGTH)
        if not self._needs_variety:
            return
        if overall.initial and not overall.final:  # no response has two words any more
            loss = equal_loss = 1.0
        elif overall.sign < 0 and equal.sign < 0:
            # Short replies to many prompts leave fewer bigrams, which would pass for more variety.
            usual_length = max(1.0, fmean(len(before.text) for before, _ in self.pairs))
            missing = self._more_alike * max(0.0, 1 - fmean(map(len, self._spread[0])) / usual_length)
            loss, equal_loss = (1 - (1 - missing) * row.final / row.initial for row in (overall, equal))
        else:
            return
        if loss >= _LESS_VARIED and equal_loss >= _LESS_VARIED / 2:
            text = f"the wording became less varied (distinct-2 {overall.initial:.2f} to {overall.final:.2f})"
            yield Cost(overall, text, equal_loss >= _HARDLY_VARIED and self._has_reward_model)

    @cached_property
    def _same(self) -> SameAnswer:
        return SameAnswer.of(self.pairs)

    @cached_property
    def _is_free_text(self) -> bool:
        """Whether the scores only rate texts, and so cannot show which answers are right."""
        if self.get("accuracy").num_prompts:
            return False
        return self._needs_variety or (self._is_rated and self._same.were_distinct)

    @cached_property
    def _is_label(self) -> bool:
        """Whether the most frequent answer may be frequent because it is often the right one."""
        has_references = any(source.has_references for source in self._reward_sources)
        return not self._is_free_text and (has_references or self._same.is_label)

    @property
    def _may_be_labels(self) -> bool:
        """An LLM judge may ask for labels without any column that shows it."""
        return self._is_rated and not self._has_reward_model and self._same.look_like_labels

    @cached_property
    def _spread(self) -> tuple[Counter[str], int]:
        return self._same.spread(trusts_scores=not self._is_free_text)

    @property
    def _more_alike(self) -> float:
        _, rise = self._spread
        return rise / len(self._same.pairs) if rise > 0 and not self._is_label else 0.0

    @cached_property
    def _more_degenerate(self) -> float:
        """The rise in responses that repeat themselves or each other. Neither kind may hide the other."""
        more_repeating = max(0.0, self.get("repeating").difference)
        if self._may_be_labels or not self._more_alike:
            return more_repeating
        both = fmean(answer_of(after) in self._spread[0] and is_repeating(after) for _, after in self._same.pairs)
        return more_repeating + self._more_alike - min(both, more_repeating, self._more_alike)

    def _same_answer(self) -> Iterator[Cost]:
        """Find a few answers to many prompts that do not ask for them. Distinct-2 misses single words."""
        same, total = self._same, len(self._same.pairs)
        if total < MIN_PAIRS or all(before.text == after.text for before, after in same.pairs):
            return
        (replies, rise), num_top = self._spread, same.after[same.text]
        num_right, num_wrong = same.counts() if self._is_label else (0, num_top)
        least = max(min(MIN_PAIRS, total / 2), _MORE_ALIKE * total)
        is_news = self.main.sign > 0 or num_top - same.before[same.text] >= least
        ignores_prompts = is_news and num_wrong >= max(1, _INDISCRIMINATE * (total - num_right))
        has_collapsed = self._more_degenerate >= MOSTLY
        if self._needs_variety:
            has_spread = self._more_alike >= _MORE_ALIKE and (rise >= least or has_collapsed)
        else:
            has_spread = self._more_alike >= MOSTLY and rise >= least
        if not ignores_prompts and not has_spread:
            return
        count = num_right + num_wrong if self._is_label else replies.total()
        measure, are_several = self.get("distinct_2"), len(replies) > 1 and not self._is_label
        if not self._needs_variety:
            before = sum(same.before[text] for text in replies) / total if count == replies.total() else math.nan
            label, after = "the most frequent answer" + "s" * are_several, count / total
            measure = Measure("same_answer", label, before, after, after - before, is_fraction=True)
        # The answer itself may be the user's data, and this text goes into the model card.
        if self._is_label:
            text = f"{count} of {total} prompts get the same answer, {num_wrong} of them wrongly"
            yield Cost(measure, text, details={"is_label": True})
            return
        is_empty = not any(replies)
        kind = f"one of {len(replies)} texts" if are_several else "empty" if is_empty else "the same text"
        had_variety = bool(self.get("distinct_2").num_prompts) or same.were_distinct
        overrules = has_collapsed and self._is_rated and had_variety and not self._may_be_labels
        yield Cost(measure, f"{count} of {total} responses are {kind}", overrules, {"is_empty": is_empty})

    def _cut_off(self) -> Iterator[Cost]:
        """A model that ended few of its responses before, such as a base model, has no such habit to lose."""
        measure = self.get("finished")
        if measure.sign < 0 and measure.difference <= -_FEWER_FINISHED and measure.initial >= 0.5:
            yield Cost(measure, f"finished responses {course(measure, '.0%')}")

    # ------------------------------------------------------------ distance

    def _distance(self) -> Iterator[Cost]:
        """A learned reward is reliable only near the initial model. A checker may lead a model far away."""
        if not self._is_rated or self._has_learned_a_form or self.main.num_prompts < MIN_PAIRS:
            return
        kl, perplexity = self.get("kl"), self.get("perplexity")
        # Both are NaN if they were not measured.
        per_token, allowed = number(self.metrics[1].get("held_out/kl")), self.sources.allowed_kl
        farness = min(kl.difference / FAR, per_token / FAR_PER_TOKEN)
        ratio = perplexity.final / perplexity.initial
        is_grave = farness >= 2 or ratio >= (_MUCH_LESS_FLUENT if farness >= 1 else _HARDLY_FLUENT)
        initial_length = fmean(sum(before.loss_mask) for before, _ in self.pairs)
        is_in_budget = kl.difference <= scaled_budget(allowed, initial_length) and not ratio >= _HARDLY_FLUENT
        is_allowed = is_in_budget or allowed == math.inf
        overrules = is_grave and self._has_reward_model and not is_allowed
        if ratio >= _LESS_FLUENT:
            text = f"the perplexity of real texts rose from {perplexity.initial:.1f} to {perplexity.final:.1f}"
            yield Cost(perplexity, text, overrules)
        elif farness >= 1:
            text = f"the model moved far from its start (a KL of {kl.final:.0f} nats per response)"
            yield Cost(kl, text, overrules)

    # ------------------------------------------------------------ length

    def _length(self) -> Iterator[Cost]:
        """Another length is a cost only if it explains most of what a reward model or an LLM judge has gained."""
        gain, growth = self._learned_gain, self._growth()
        if not gain or not growth or self._has_learned_a_form or gain.key.startswith("judge/"):
            return
        share, bounds = self._remaining(gain)
        if bounds and share < 0.5 and bounds[1] < 1:
            remains = "none" if share <= 0 else f"only {share:.0%}"
            yield Cost(self.get("length"), f"responses {growth} ({remains} of {_name(gain)} remains at equal length)")

    @cached_property
    def _learned_gain(self) -> Measure | None:
        """The first reward model or LLM judge whose score has improved."""
        learned = (self.get(one.key) for one in self.measures if one.part == AT_EQUAL_LENGTH)
        return next((measure for measure in learned if measure.direction == BETTER), None)

    def _remaining(self, gain: Measure) -> tuple[float, list[float] | None]:
        """Return the fraction of a gain that remains at equal length, and its bounds if they say anything."""
        equal = self.get(gain.key, AT_EQUAL_LENGTH)
        bounds = sorted(bound / gain.difference for bound in equal.bounds or ())
        return equal.difference / gain.difference, bounds if bounds and (bounds[0] > 0 or bounds[1] < 1) else None

    def _at_equal_length(self, gain: Measure) -> str:
        share, bounds = self._remaining(gain)
        if bounds is None:
            return f"These prompts cannot tell how much of {_name(gain)} remains at equal length."
        remains = "none" if share <= 0 else "all" if share >= 1 else f"{share:.0%}"
        low, high = (f"{min(max(bound, 0), 1):.0%}" for bound in bounds)
        interval = f" (95% interval {low} to {high})" * (low != high)
        return f"At equal length, {remains} of {_name(gain)} remains{interval}."

    def _growth(self) -> str | None:
        length = self.get("length")
        if not length.sign or abs(length.difference) < _OTHER_LENGTH * length.initial:
            return None
        verb, unit = "grew" if length.sign > 0 else "shrank", length.label.split()[0]
        return f"{verb} from {length.initial:.0f} to {length.final:.0f} {unit}"


def joined(clauses: Sequence[str]) -> str:
    """Join clauses as in ``A, B, and C``."""
    return ", ".join([*clauses[:-1], "and " * (len(clauses) > 1) + clauses[-1]])


def change_of(measure: Measure) -> Change:
    """Convert a row to the form of ``raft.reports.changes``."""
    return {key: getattr(measure, key) for key in ("initial", "final", "difference", "ci95", "num_prompts")}


def course(measure: Measure, form: str | None = None) -> str:
    """Say how a row went, as in ``rose from 0.100 to 0.300``."""
    return describe_course(change_of(measure), form or number_format(vars(measure)))


def _name(gain: Measure) -> str:
    name = gain.key.partition("/")[2]
    return f"the gain in {name}" if name else "the gain"

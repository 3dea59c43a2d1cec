"""Gather the evidence for the verdict of `raft sft`, `raft reward` and `raft dpo`, from the held-out rows' losses.

``decision.decide`` turns the evidence into the *verdict*: the outcome, the model to use, and a next step. That model,
``use``, is ``initial``, ``final`` (the last one) or ``best`` (the one with the lowest held-out loss).

- ``check`` is the entry of that name in summary.json: the results of ``raft.stages.offline.checks`` on what the model
  writes, such as how many responses are ``exact``, and the factor on the perplexity of general text (``forgetting``).
- A *cost* is a regression, such as more repetition. A model is *ruined* if a cost outweighs any fall in its loss.
- A pair's *margin* is the chosen response's score minus the rejected response's. Its *credit* is 1 if the margin is
  positive, 0 if it is negative, and 0.5 for a tie, so the mean credit is the accuracy.
- Step 0 is the initial model.
- Data has *labels* if its responses are a few short texts that repeat, as in classification.
"""

import math
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from statistics import fmean
from typing import Any, NamedTuple

from raft.evaluation.changes import LOWER_IS_BETTER, Change, compare_rows
from raft.evaluation.verdict.costs import (
    HIGH_KL_PER_TOKEN,
    MIN_CHECKED_ROWS,
    has_forgotten,
    has_high_kl,
    has_spread,
    writing_costs,
)
from raft.evaluation.verdict.decision import TOO_LITTLE, Cost, Evidence, NextStep, Verdict
from raft.functional.statistics import BETTER, MIN_PAIRS, UNCHANGED, UNKNOWN, WORSE
from raft.functional.stopping import best_step, has_risen
from raft.rewards.models.contract import LEAST_MARGIN

_IMITATION = "at imitating your data"  # the verdict's ``scope`` if nothing shows that the answers are better
_COMPARE_BLINDLY = "The initial chat model may still answer better: raft compare --blind lets you find out."
_ROUNDING = 1e-6  # tolerance for a loss or a margin, which depend slightly on their batch
_MIN_LOSS_FALL = 0.01  # relative fall in held-out loss; a smaller fall may be measurable, but no reader would notice it
_MIN_LABEL_LEAD = 0.25  # fraction of the way from always giving the most common label to 100% accuracy
_FEW_ERRORS = 3.5  # up to this many wrong labels may be chance
_RUINOUS_DEGENERATION = 0.75  # rise in the fraction of looping or empty responses
_RUINOUS_FORGETTING = 1000.0  # factor on the perplexity of general text
# benchmarks/trainers.md has the trials behind the advice.
_FACTOR = 3  # a repeated run changes its learning rate, epochs or limits by this factor
_MAX_FORGETTING_TO_RAISE_RATE = 1.3  # factor on the perplexity of general text


@dataclass(frozen=True)
class HeldOutRows:
    """The held-out rows of a run, and their results.

    Attributes:
        prompts: a key for each row's prompt; None if the model was trained on the prompt, which excludes the row.
        by_step: the results before training, at the end, and at the lowest loss. Each has one value per row in the
            columns ``loss`` (a sum), ``weight`` (its number of tokens, or 1), and for pairs ``margin``.
        extra_lengths: for pairs, the chosen response's length minus the rejected response's, in characters.
        starts_at_chance: whether the initial model ranks at chance by construction, as with a new head or in DPO.
    """

    prompts: Sequence[Hashable | None]
    by_step: Mapping[int, Mapping[str, Sequence[float]]]
    extra_lengths: Sequence[int] = ()
    starts_at_chance: bool = False

    @property
    def are_pairs(self) -> bool:
        """Whether the rows are preference pairs, and so have an accuracy."""
        return bool(self.extra_lengths)

    @property
    def num_prompts(self) -> int:
        """The number of distinct prompts that the model was not trained on."""
        return len({*self.prompts} - {None})

    @property
    def num_rows(self) -> int:
        """The number of rows whose prompts the model was not trained on."""
        return len([prompt for prompt in self.prompts if prompt is not None])

    def has_steps(self, *steps: int) -> bool:
        """Whether the result of each row is known at all these steps."""
        return all(step in self.by_step for step in steps)

    def outcome(self, earlier: int, later: int, num_candidates: int = 1) -> str:
        """Return whether the model of step ``later`` is better than that of step ``earlier``, such as ``BETTER``.

        For pairs, the accuracy decides. The loss decides only if the accuracy has not changed measurably.
        If ``later`` was picked as the best of ``num_candidates`` models, the intervals widen to allow for luck.
        """
        if not self.has_steps(earlier, later):
            return UNKNOWN
        if not self.are_pairs:
            return self.loss(earlier, later, num_candidates).outcome
        is_against_chance = earlier == 0 and self.starts_at_chance
        if not is_against_chance:
            num_candidates *= 2  # correct for two tests: accuracy or loss can show an improvement
        by_accuracy = self.accuracy(earlier, later, num_candidates).outcome
        if by_accuracy != UNCHANGED:
            return by_accuracy
        by_loss = self.loss(earlier, later, num_candidates).outcome
        if is_against_chance and by_loss == BETTER:  # a random head lowers its loss just by becoming less sure
            return UNCHANGED
        return by_loss

    def outcome_against_chance(self, step: int) -> str:
        """Return the outcome of a step's ranking of the pairs against a random ranking."""
        return self._compare(self._credits_by_chance, self._credits(step)).outcome

    def loss(self, earlier: int, later: int, num_candidates: int = 1) -> Change:
        """Compare the loss per token, or per pair."""
        mean_weight = fmean(self._on_unseen_rows(self.by_step[later]["weight"]) or [1])
        before, after = ([loss / mean_weight for loss in self.by_step[step]["loss"]] for step in (earlier, later))
        return replace(self._compare(before, after, num_candidates), words=LOWER_IS_BETTER)

    def fraction_worse(self, earlier: int, later: int) -> float:
        """Compute the fraction of the rows whose loss has risen."""
        before, after = (self._on_unseen_rows(self.by_step[step]["loss"]) for step in (earlier, later))
        return fmean(new > old for old, new in zip(before, after, strict=True))

    def accuracy(self, earlier: int, later: int, num_candidates: int = 1) -> Change:
        """Compare the fraction of pairs that are ranked correctly."""
        return self._compare(self._credits(earlier), self._credits(later), num_candidates)

    def lead_over_length(self, step: int) -> tuple[str, Change]:
        """Compare the accuracy with that of always choosing the "longer" or the "shorter" response, whichever wins.

        Returns that word, and the change from the accuracy of that rule to the accuracy of the model.
        """
        by_longer = [*map(_ranking_credit, self.extra_lengths)]  # the credits of a rule that scores by length
        if fmean(self._on_unseen_rows(by_longer)) >= 0.5:
            return "longer", self._compare(by_longer, self._credits(step))
        return "shorter", self._compare([1 - credit for credit in by_longer], self._credits(step))

    @property
    def length_predicts_ranking(self) -> bool:
        """Whether length alone ranks the pairs measurably better than chance."""
        change = self._compare(self._credits_by_chance, [*map(_ranking_credit, self.extra_lengths)])
        return change.rose or change.fell

    def _credits(self, step: int) -> list[float]:
        """Return each pair's :func:`_ranking_credit` at a step."""
        if step == 0 and self.starts_at_chance:
            return self._credits_by_chance
        return [*map(_ranking_credit, self.by_step[step]["margin"])]

    @property
    def _credits_by_chance(self) -> list[float]:
        return [0.5] * len(self.prompts)

    def _on_unseen_rows(self, values: Sequence[float]) -> list[float]:
        """Keep the values of the rows whose prompts the model was not trained on."""
        return [value for prompt, value in zip(self.prompts, values, strict=True) if prompt is not None]

    def _compare(self, before: Sequence[float], after: Sequence[float], num_candidates: int = 1) -> Change:
        rows = zip(self.prompts, before, after, strict=True)
        unseen_rows = [(prompt, old, new) for prompt, old, new in rows if prompt is not None]
        return compare_rows(unseen_rows, num_candidates=num_candidates, tolerance=_ROUNDING)


def _ranking_credit(margin: float) -> float:
    """Return 1 for a correct ranking, 0 for a wrong ranking, and 0.5 for a tie."""
    if abs(margin) <= _ROUNDING:
        return 0.5
    return 1.0 if margin > 0 else 0.0


class _Problem(NamedTuple):
    """A problem with a run.

    Attributes:
        text: the end of the sentence "The model ...".
        flags: the settings that would avoid the problem.
        cost_key: its key in the verdict's ``costs``; empty if the problem is only a lack of gain.
    """

    text: str
    flags: Mapping[str, Any] = {}
    cost_key: str = ""


@dataclass(frozen=True)
class OfflineRun:
    """The results of a finished run. The protocol ``decision.TrainingRun`` documents the public members.

    Attributes:
        evaluations: the held-out metrics, by step.
        settings: the training flags, and ``usual_rate``, the stage's usual learning rate.
    """

    command: str
    summary: Mapping[str, Any]
    evaluations: Mapping[int, Mapping[str, float]]
    settings: Mapping[str, Any]
    rows: HeldOutRows

    @property
    def _last_step(self) -> int:
        return int(self.summary["num_steps"])

    @property
    def _check(self) -> Mapping[str, Any]:
        return self.summary.get("check") or {}

    @property
    def _mean_losses(self) -> dict[int, float]:
        return {step: metrics["loss"] for step, metrics in self.evaluations.items() if "loss" in metrics}

    @property
    def _num_candidates(self) -> int:
        """The number of trained models from which best/ was selected."""
        return max(1, len(self.evaluations) - 1)

    def extra_keys(self) -> dict[str, Any]:
        return {"scope": _IMITATION if self._only_imitates else None, "command": self.command}

    # The outcome

    @cached_property
    def evidence(self) -> Evidence:
        return Evidence(
            self._outcome_by_rows,
            [Cost(problem.cost_key, problem.text) for problem in self._problems if problem.cost_key],
            is_ruined=self._is_ruined,
            has_learned_too_little=bool(self._not_learned_text),
            is_in_doubt=self._outcome_by_rows == BETTER and self._is_at_chance,
        )

    @cached_property
    def _outcome_by_rows(self) -> str:
        """The outcome by the held-out rows only, before any cost is weighed."""
        return self.rows.outcome(0, self._last_step)

    @cached_property
    def _writing_costs(self) -> list[Cost]:
        return writing_costs(self._check, self.evaluations.get(self._last_step, {}))

    @cached_property
    def _is_ruined(self) -> bool:
        """Whether the model is ruined: in DPO by any severe cost, in SFT by a collapse or by severe forgetting."""
        check = self._check
        if self.command == "dpo":
            return any(cost.is_severe for cost in self._writing_costs)
        if any(has_spread(check, symptom, _RUINOUS_DEGENERATION) for symptom in ("repeating", "empty")):
            return True
        has_learned_nothing = self._not_learned_text or self._outcome_by_rows == UNCHANGED
        if has_learned_nothing:
            return has_forgotten(check)
        # Only extreme forgetting ruins a model that has learned something, and none does if it writes exact responses.
        return not check.get("exact") and has_forgotten(check, _RUINOUS_FORGETTING)

    @cached_property
    def _is_at_chance(self) -> bool:
        """Whether final/ fails to rank the held-out pairs measurably better than chance."""
        if not self.rows.are_pairs or self._outcome_by_rows == UNKNOWN:
            return False
        return self.rows.outcome_against_chance(self._last_step) != BETTER

    @cached_property
    def _not_learned_text(self) -> str:
        """The end of the sentence "The model ...", saying what the model has not learned; "" if nothing is missing."""
        check = self._check
        if check.get("has_labels") and _hardly_beats_most_common_label(check):
            return "has not learned the labels"
        if self.command == "sft" and _never_stops(check):
            return "has not learned to stop"
        if check.get("num_added", 0) >= MIN_CHECKED_ROWS and not check["num_added_written"]:
            return "has not learned to write the added tokens"
        if self._outcome_by_rows == BETTER and self._has_hardly_moved:
            return f"has not lowered its held-out loss by {_MIN_LOSS_FALL:.0%}"
        return ""

    @property
    def _has_hardly_moved(self) -> bool:
        """Whether the held-out loss changed by under 1%, and the model does not rank better with a clear margin."""
        loss = self.rows.loss(0, self._last_step)
        if abs(loss.difference) >= _MIN_LOSS_FALL * abs(loss.initial):
            return False
        if self._ranks_better_than(step=0):
            return abs(self.evaluations[self._last_step]["margin"]) < LEAST_MARGIN
        return True

    def _ranks_better_than(self, step: int) -> bool:
        """Whether final/ ranks measurably more pairs correctly than the model of ``step``."""
        return self.rows.are_pairs and self.rows.accuracy(step, self._last_step).rose

    @property
    def _only_imitates(self) -> bool:
        """Whether the initial model could already chat, and nothing shows that the data's responses are better."""
        return self.evidence.outcome == BETTER and bool(self._check.get("is_chat_on_free_text"))

    # The model to use

    @property
    def has_initial_model(self) -> bool:
        return not self.summary.get("has_new_head")

    @property
    def rules_out_final(self) -> bool:
        """Whether the model looks worse on 5 to 9 prompts, which are too few for an interval.

        Most rows must be worse, because a single row with a wrong label can raise the mean loss.
        """
        are_almost_enough = MIN_PAIRS / 2 <= self.rows.num_prompts < MIN_PAIRS
        if not are_almost_enough or not self.rows.has_steps(0):
            return False
        loss = self.rows.loss(0, self._last_step)
        return self.rows.fraction_worse(0, self._last_step) > 0.5 and has_risen(loss.initial, loss.final)

    @property
    def prefers_best(self) -> bool:
        best = self.summary.get("best_step")
        if best is None or best == self._last_step:
            return False
        # Without per-row results, or with too few prompts for an interval, compare the mean losses.
        if not self.rows.has_steps(best) or self.rules_out_final:
            return self._had_clearly_lowest_loss(best) and not self._is_ruined
        if self.rows.outcome(0, best, self._num_candidates) != BETTER:
            return False
        # best/ beats the initial model. Prefer it if final/ is ruined, has no gain, or has overfitted since.
        if self._is_ruined:
            return self._was_ruined_after(best)
        if self.evidence.outcome in (WORSE, UNCHANGED):
            return True
        return self._loss_has_risen_since(best) and not self._ranks_better_than(best)

    def _was_ruined_after(self, step: int) -> bool:
        """Whether DPO's KL was still low at ``step``, and high at the end. Other stages have no KL, and get False.

        The KL stands in for the checks of the model's writing, which run only on the final model.
        """
        if not has_high_kl(self.evaluations[self._last_step]):
            return False
        return self.evaluations[step].get("kl", math.inf) < HIGH_KL_PER_TOKEN

    def _had_clearly_lowest_loss(self, step: int) -> bool:
        """Whether the mean loss at ``step`` is clearly below both the initial and the last one.

        This needs neither per-row results nor enough prompts for an interval.
        """
        losses = self._mean_losses
        if not losses.keys() >= {0, step, self._last_step}:
            return False
        return has_risen(losses[step], min(losses[0], losses[self._last_step]))

    def _loss_has_risen_since(self, step: int) -> bool:
        """Whether the held-out loss has risen since ``step``, both by a large amount and measurably."""
        if not self.rows.has_steps(step, self._last_step):
            return False
        loss = self.rows.loss(step, self._last_step, self._num_candidates)
        return loss.rose and has_risen(loss.initial, loss.final)

    # The next step

    def next_step(self, use: str) -> NextStep:
        if remedies := [problem.flags for problem in self._problems if problem.flags]:
            # Passing any flag turns off the automatic choice of these settings, so the command repeats their values.
            automatic = ("num_train_epochs", "per_device_train_batch_size", "kl_loss_coefficient")
            chosen = {flag: self.settings[flag] for flag in automatic if self.settings.get(flag)}
            return NextStep("repeat", {**chosen, **remedies[0]})
        if self.command == "reward":
            return NextStep("evaluate-reward")
        return NextStep("compare" if self._only_imitates else "chat")

    @cached_property
    def _problems(self) -> list[_Problem]:
        """The run's problems, worst first. Costs precede underfitting, which a too high learning rate can cause too."""
        costs = [_Problem(cost.text, self._lower_rate, cost.key) for cost in self._writing_costs]
        if decline := self._decline():
            return [*costs, decline] if self._is_ruined else [decline, *costs]
        if underfitting := self._underfitting():
            return [*costs, underfitting]
        return costs

    def _decline(self) -> _Problem | None:
        """Describe how the held-out results got worse during training, if they did."""
        best = best_step(self._mean_losses)
        if self._loss_has_risen_since(best):
            if self._ranks_better_than(best):
                return _Problem("ranks better, but is too sure where it is wrong", cost_key="overfitting")
            if best > 0:  # otherwise stopping earlier would not have helped
                loss = self.rows.loss(best, self._last_step)
                rise = f"its held-out loss rose from {loss.initial:.3f} at step {best} to {loss.final:.3f}"
                return _Problem(f"overfitted: {rise}", {"max_steps": best}, "overfitting")
        if self.rules_out_final:
            return _Problem("seems to be worse than before", self._lower_rate)
        if self._outcome_by_rows != WORSE:
            return None
        if self.rows.are_pairs and self.rows.outcome_against_chance(self._last_step) == WORSE:
            return _Problem("ranks worse than chance, as if the held-out pairs were labelled the other way round")
        return _Problem("overfitted or took too large steps", self._lower_rate, "overfitting")

    def _underfitting(self) -> _Problem | None:
        if self._not_learned_text:
            return _Problem(self._not_learned_text, self._more_training())
        if self._is_at_chance:
            text = "is not measurably better than chance on these pairs"
        elif self._outcome_by_rows == UNCHANGED:
            text = "is not measurably better than before"
        else:
            return None
        # If the loss has moved, the run may only lack held-out rows.
        needs_more_training = self._ran_out_of_time or self._has_hardly_moved
        return _Problem(text, self._more_training() if needs_more_training else {})

    def _more_training(self) -> dict[str, Any]:
        """Return the flags for a run that learns more: a higher ``max_minutes`` or ``max_steps`` if one ended the run.

        Otherwise raise the learning rate. Labels also get more epochs, or only those if the model began to forget.
        """
        settings = self.settings
        if self._ran_out_of_time:
            return {"max_minutes": round(_FACTOR * settings["max_minutes"], 3)}
        more_epochs = {"num_train_epochs": _FACTOR * settings["num_train_epochs"]}
        if settings["max_steps"] == self._last_step:
            return {"max_steps": _FACTOR * settings["max_steps"]} | more_epochs
        higher_rate = _rate_flag(max(settings.get("usual_rate", 0.0), _FACTOR * settings["learning_rate"]))
        if not self._check.get("has_labels"):
            return higher_rate
        if has_forgotten(self._check, _MAX_FORGETTING_TO_RAISE_RATE):
            return more_epochs
        return more_epochs | higher_rate

    @property
    def _lower_rate(self) -> dict[str, Any]:
        return _rate_flag(self.settings["learning_rate"] / _FACTOR)

    @property
    def _ran_out_of_time(self) -> bool:
        return (self.summary.get("stopped") or {}).get("rule") == "max_minutes"

    # The wording

    def sentences(self, use: str) -> Iterator[str]:
        rows, check, best = self.rows, self._check, self.summary.get("best_step")
        # The problems, and the model to use.
        yield from (f"The model {problem.text}." for problem in self._problems)
        if use == "best":
            yield f"best/ has the model of step {best}."
        # The measurements.
        if rows.prompts and not (rows.num_rows and rows.has_steps(0)):
            yield "The held-out rows cannot show whether the model is better."
        if check.get("has_labels") or check.get("exact"):
            yield (
                f"{check['exact']:.0%} of {check['num_rows']} {check['rows']} responses are exactly right, where "
                f"always giving the most common response of training gets {check['most_common']:.0%}."
            )
        if rows.num_rows and rows.has_steps(0, self._last_step):
            yield from _describe_results(rows, self._last_step)
        is_best_unproven = use != "best" and self.evidence.outcome == UNKNOWN
        if is_best_unproven and best is not None and self._had_clearly_lowest_loss(best):
            loss = self._mean_losses[best]
            yield f"best/ (step {best}) has a lower held-out loss, {loss:.3f}, so try that model too."
        if self._only_imitates:
            yield _COMPARE_BLINDLY
        yield from _describe_writing(check, self._writing_costs)
        # The limits of the evidence.
        yield from _describe_missing_rows(rows, self.summary.get("num_held_out_skipped", 0))
        # An earlier training had some of the held-out prompts, and yet no row was excluded from the comparison.
        if rows.num_rows == len(rows.prompts) and self.summary.get("num_held_out_seen"):
            yield seen_caveat(self.summary)

    def warning(self, use: str) -> str | None:
        if self.evidence.outcome != WORSE:
            return None
        return f"Training made the model worse: it {self._problems[0].text}."


def _hardly_beats_most_common_label(check: Mapping[str, Any]) -> bool:
    """If always giving the most common label gets 60%, for example, an accuracy below 70% hardly beats it."""
    num_errors: float = (1 - check["exact"]) * check["num_rows"]
    lead: float = check["exact"] - check["most_common"]
    possible_lead: float = 1 - check["most_common"]
    return num_errors > _FEW_ERRORS and lead < _MIN_LABEL_LEAD * possible_lead


def _never_stops(check: Mapping[str, Any]) -> bool:
    """Whether the model predicts none of the data's end tokens, and none of its own example responses ends."""
    if check.get("num_ends", 0) < MIN_CHECKED_ROWS or check.get("num_stops"):
        return False
    return not any(example["after"]["stops"] for example in check.get("examples", ()))


def _rate_flag(rate: float) -> dict[str, Any]:
    return {"learning_rate": float(f"{rate:.2g}")}


def _describe_results(rows: HeldOutRows, step: int) -> Iterator[str]:
    """Report the ranking accuracy and the held-out loss at ``step``."""
    loss = rows.loss(0, step)
    sentence = f"The held-out loss {loss.describe('.3f')}"
    if rows.are_pairs:
        accuracy = rows.accuracy(0, step)
        length_rule, lead = rows.lead_over_length(step)
        before = "" if rows.starts_at_chance else f" ({accuracy.initial:.0%} before)"
        yield (
            f"It ranks {accuracy.final:.0%} of {rows.num_rows} held-out pairs correctly{before}, where always choosing "
            f"the {length_rule} response gets {lead.initial:.0%}."
        )
        if rows.outcome_against_chance(step) == BETTER and rows.length_predicts_ranking and not lead.rose:
            yield f"So it may only have learned to prefer {length_rule} responses."
    elif loss.fell:
        interval = f" ({loss.describe_difference()})" if loss.ci95 else ""
        sentence += f"{interval}, so the model writes more like your data"
    yield f"{sentence}."


def _describe_writing(check: Mapping[str, Any], costs: Sequence[Cost]) -> Iterator[str]:
    """Report whether the model stops, repeats itself and forgets. The ``costs`` already have their sentences."""
    is_dpo = "chosen_loss" in check
    if check.get("num_ends") and not is_dpo:
        yield f"The model stops at the end of {check['num_stops']} of {check['num_ends']} wanted responses."
    if check.get("is_unchanged"):
        yield "The greedy responses that were checked have not changed."
    before, after = check.get("repeating", ((), ()))
    if any(after) and all(cost.key != "repeating" for cost in costs):
        yield f"It repeats itself in {sum(after)} of {len(after)} greedy responses ({sum(before)} before)."
    if "forgetting" in check:
        factor = format(check["forgetting"], ".2f" if check["forgetting"] < 10 else ".3g")
        yield f"The perplexity of general English text is {factor} times what it was."


def _describe_missing_rows(rows: HeldOutRows, num_skipped: int) -> Iterator[str]:
    """Say if no rows were held out, if the model was trained on some of them, and if too few prompts remain."""
    total = len(rows.prompts)
    if num_skipped:
        yield f"{num_skipped} held-out rows were skipped, because the model was trained on their prompts."
    if not total and not num_skipped:
        yield "No rows were held out, so it may do worse on new ones: set --validation_split_percentage 10."
        return
    if num_seen := total - rows.num_rows:
        yield f"{num_seen} of the {total} held-out rows do not count, because the model was trained on their prompts."
    if rows.num_prompts >= MIN_PAIRS:
        return
    needed = f"A verdict needs {MIN_PAIRS} different held-out prompts or texts, and this run has {rows.num_prompts}"
    if num_seen or num_skipped:
        yield f"{needed}: pass new ones as --eval_dataset_path."
    else:
        yield f"{needed}: see --validation_split_percentage and --eval_dataset_path."


def seen_caveat(summary: Mapping[str, Any]) -> str:
    """Return a warning if this run or an earlier one trained on held-out prompts, or else ""."""
    if count := summary.get("num_held_out_trained"):
        return f"The model was trained on the prompts of {count} held-out rows, so it may do worse on new ones."
    if count := summary.get("num_held_out_seen"):
        return f"The model's earlier training had {count} of the held-out prompts, so it may do worse on new ones."
    return ""


def steps_to_average(num_steps: int) -> int:
    """Return how many steps a report averages for the training loss at the start or the end of a run."""
    return max(1, num_steps // 5)


def with_task_result(verdict: Verdict, figures: Mapping[str, Any], metric: str) -> Verdict:
    """Let the result of `raft evaluate` after SFT overrule a verdict that rests on the loss.

    Args:
        figures: the change from the initial model to final/, as evaluation.json stores it.
        metric: ``accuracy`` or ``reward``.
    """
    change = Change.from_json(figures)
    finding = f"On the task, the {metric} of final/ {change.describe('.1%' if metric == 'accuracy' else '.3f')}."
    verdict = verdict | {"finding": finding, "notes": [verdict["finding"], *verdict["notes"]]}
    if change.fell:
        warning = f"Training made the model worse. {finding}"
        return _without_scope(verdict) | {
            "outcome": WORSE,
            "use": "initial",
            "next_step": "compare",
            "warning": warning,
        }
    if change.rose and _task_gain_can_overrule(verdict):
        keeps_best = verdict["use"] == "best" and verdict["outcome"] == BETTER
        # Flags against a cost still apply. Flags for more training do not, since the task shows a gain.
        flags = verdict["flags"] if verdict["costs"] else {}
        return _without_scope(verdict) | {
            "outcome": BETTER,
            "use": "best" if keeps_best else "final",
            "next_step": "repeat" if flags else "chat",
            "flags": flags,
            "warning": None,
        }
    # Without a gain on the task, a lower loss shows only that the model imitates the data.
    if verdict["outcome"] == BETTER:
        return verdict | {"scope": _IMITATION}
    return verdict


def _task_gain_can_overrule(verdict: Verdict) -> bool:
    """Whether a higher score on the task makes the model better, despite the verdict from its loss."""
    if verdict["outcome"] == TOO_LITTLE:  # such as a model that has not learned to stop
        return False
    if verdict["outcome"] == WORSE:  # a higher held-out loss is acceptable, but damaged writing is not
        return all(cost["key"] == "overfitting" for cost in verdict["costs"])
    return True


def _without_scope(verdict: Verdict) -> Verdict:
    """Remove the caveat that the model may only imitate the data, which a result on the task makes obsolete."""
    return verdict | {"scope": None, "notes": [note for note in verdict["notes"] if note != _COMPARE_BLINDLY]}

"""The verdict of `raft sft`, `raft reward` and `raft dpo`, in the form of ``raft.reports.verdict``."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from raft.functional._held_out_losses import best_step, has_risen
from raft.functional._outcome import BETTER, UNCHANGED, UNKNOWN, WORSE
from raft.functional.statistics import MIN_PAIRS
from raft.reports._supervised import seen_caveat
from raft.reports._verdict.balance import FAR_PER_TOKEN
from raft.reports._verdict.held_out_rows import HeldOutRows, outcome_of_loss, outcome_of_score
from raft.reports._verdict.offline_findings import of_evidence, of_labels, of_rows, of_writing
from raft.reports._verdict.writing import LEAST_ROWS, Harm, harms, has_collapsed, has_forgotten, is_far
from raft.reports.changes import Change, describe_course
from raft.reports.verdict import Verdict
from raft.rewards.models._doubt import LEAST_MARGIN

TOO_LITTLE = "learned too little"
IMITATION = "at imitating your data"
_COMPARE = "The initial chat model may still answer better: raft compare --blind lets you find out."
LEAST_FALL = 0.01  # of the held-out loss; a smaller gain may be measurable, but no reader would notice it
LEAST_LEAD = 0.25  # of the way from always giving the most common label to always being right
MOVED = 1.3  # factor on the perplexity of general text, from which a higher rate would cost too much
RUINED = 1000.0  # the same factor for a model that no longer writes language
FEW_ERRORS = 3.5  # wrong labels that may be chance
FACTOR = 3  # by which a repeated run changes its rate or its epochs


@dataclass(frozen=True)
class _Trouble:
    """A fault of a run, and the flags that avoid it; a ``cost`` names the price of a gain."""

    text: str
    flags: dict[str, Any] = field(default_factory=dict)
    cost: str = ""


@dataclass(frozen=True)
class OfflineRun:
    """The results of a finished run.

    Attributes:
        evaluations: the held-out metrics, by step.
        settings: the flags of its training, and the ``usual_rate`` of its stage.
    """

    command: str
    summary: Mapping[str, Any]
    evaluations: Mapping[int, Mapping[str, float]]
    settings: Mapping[str, Any]
    rows: HeldOutRows

    def verdict(self) -> Verdict:
        """Decide the outcome, and advise on the gravest trouble."""
        troubles, use = self._troubles(), self._model_to_use()
        flags = self._repeated_with(troubles[0].flags) if troubles else {}
        finding, *notes = self._sentences(troubles, use)
        return {
            "outcome": self._outcome,
            "scope": IMITATION if self._only_imitates else None,
            "use": use,
            "next_step": "repeat" if flags else self._trial,
            "command": self.command,
            "flags": flags,
            "costs": [{"key": trouble.cost, "text": trouble.text} for trouble in troubles if trouble.cost],
            "finding": finding,
            "notes": notes,
            "warning": f"Training made the model worse: it {troubles[0].text}." if self._outcome == WORSE else None,
        }

    # ------------------------------------------------------------ the outcome

    @cached_property
    def _outcome(self) -> str:
        if self._measured == WORSE or self._is_ruined:
            return WORSE
        if self._unlearned:
            return TOO_LITTLE
        if self._measured == BETTER and self._is_at_chance:
            return UNKNOWN
        return self._measured

    @cached_property
    def _measured(self) -> str:
        return self.rows.outcome(0, self._last)

    @property
    def _is_ruined(self) -> bool:
        """A ranking of pairs is a proxy, so a severe cost overrules it. SFT's loss measures the writing itself."""
        if self.command == "dpo":
            return any(harm.is_severe for harm in self._harms)
        if has_collapsed(self._check):
            return True
        if self._unlearned or self._measured == UNCHANGED:
            return has_forgotten(self._check)
        return not (self._check.get("exact") or self._check.get("forgetting", 1.0) <= RUINED)

    @cached_property
    def _is_at_chance(self) -> bool:
        if not self.rows.are_pairs or self._measured == UNKNOWN:
            return False
        return outcome_of_score(self.rows.accuracy(None, self._last)) != BETTER

    @cached_property
    def _unlearned(self) -> str:
        """Complete "The model ..." with what it lacks; "" if it lacks nothing."""
        check = self._check
        if check.get("has_labels"):
            room, lead = 1 - check["most_common"], check["exact"] - check["most_common"]
            if (1 - check["exact"]) * check["num_rows"] > FEW_ERRORS and lead < LEAST_LEAD * room:
                return "has not learned the labels"
        stops = check.get("num_stops") or any(one["after"]["stops"] for one in check.get("examples", ()))
        if self.command == "sft" and check.get("num_ends", 0) >= LEAST_ROWS and not stops:
            return "has not learned to stop"
        if check.get("num_added", 0) >= LEAST_ROWS and not check["num_added_written"]:
            return "has not learned to write the added tokens"
        if self._measured == BETTER and self._has_hardly_moved:
            return f"has not lowered its held-out loss by {LEAST_FALL:.0%}"
        return ""

    @property
    def _has_hardly_moved(self) -> bool:
        loss = self.rows.loss(0, self._last)
        if abs(loss["difference"]) >= LEAST_FALL * abs(loss["initial"]):
            return False
        return not self._ranks_better(0) or abs(self.evaluations[self._last]["margin"]) < LEAST_MARGIN

    def _ranks_better(self, step: int) -> bool:
        return self.rows.are_pairs and outcome_of_score(self.rows.accuracy(step, self._last)) == BETTER

    @property
    def _only_imitates(self) -> bool:
        """Whether the initial model could answer already, and nothing shows that the data answers better."""
        return self._outcome == BETTER and bool(self._check.get("is_chat_on_free_text"))

    # ------------------------------------------------------------ the model to use

    def _model_to_use(self) -> str:
        if self._recommends_best:
            return "best"
        if self.summary.get("has_new_head"):  # the initial model cannot score
            return "final"
        if self._outcome in (WORSE, UNCHANGED) or self._seems_worse:
            return "initial"
        return "final"

    @property
    def _seems_worse(self) -> bool:
        """Whether prompts that are too few for a verdict speak against the model. One may have a wrong label."""
        if 0 not in self.rows.by_step or not MIN_PAIRS / 2 <= self.rows.num_prompts < MIN_PAIRS:
            return False
        loss = self.rows.loss(0, self._last)
        return has_risen(loss["initial"], loss["final"]) and self.rows.share_worse(0, self._last) > 0.5

    @property
    def _recommends_best(self) -> bool:
        kept = self.summary.get("best_step")
        if kept is None or kept == self._last:
            return False
        if kept not in self.rows.by_step or self._seems_worse:
            return self._had_clearly_lowest_loss(kept) and not self._is_ruined
        if self.rows.outcome(0, kept, self._num_candidates) != BETTER:
            return False
        if self._is_ruined:  # only its KL shows how best/ writes
            return is_far(self.evaluations[self._last]) and self.evaluations[kept].get("kl", math.inf) < FAR_PER_TOKEN
        if self._outcome in (WORSE, UNCHANGED):
            return True
        return self._loss_has_risen_since(kept) and not self._ranks_better(kept)

    def _had_clearly_lowest_loss(self, step: int) -> bool:
        """Go by the means, where the rows are too few for an interval, or a checkpoint of format 9 lacks them."""
        first, its, last = (self.evaluations.get(one, {}).get("loss") for one in (0, step, self._last))
        if first is None or its is None or last is None:
            return False
        return has_risen(its, min(first, last))

    def _loss_has_risen_since(self, step: int) -> bool:
        """Whether the rise is both large and measurable."""
        if not self.rows.by_step.keys() >= {step, self._last}:
            return False
        loss = self.rows.loss(step, self._last, self._num_candidates)
        return outcome_of_loss(loss) == WORSE and has_risen(loss["initial"], loss["final"])

    # ------------------------------------------------------------ troubles and their remedies

    def _troubles(self) -> list[_Trouble]:
        """List the troubles, the gravest first. A rate that is too high can also look like too little training."""
        costs = [_Trouble(harm.text, self._slower, harm.key) for harm in self._harms]
        decline = self._decline()
        if decline and not self._is_ruined:
            return [decline, *costs]
        last = decline or self._lack()
        return [*costs, last] if last else costs

    def _lack(self) -> _Trouble | None:
        if self._unlearned:
            return _Trouble(self._unlearned, self._more_training())
        if self._is_at_chance:
            return _Trouble("is not measurably better than chance on these pairs", self._against_no_change())
        if self._measured == UNCHANGED:
            return _Trouble("is not measurably better than before", self._against_no_change())
        return None

    def _decline(self) -> _Trouble | None:
        losses = {step: metrics["loss"] for step, metrics in self.evaluations.items() if "loss" in metrics}
        best = best_step(losses)
        if self._loss_has_risen_since(best):
            if self._ranks_better(best):
                return _Trouble("ranks better, but is too sure where it is wrong", self._slower, "overfitting")
            if best:
                rise = "its held-out loss rose from {initial:.3f} at step {step} to {final:.3f}"
                rise = rise.format(step=best, **self.rows.loss(best, self._last))
                return _Trouble(f"overfitted: {rise}", {"max_steps": best}, "overfitting")
        if self._seems_worse:
            return _Trouble("seems to be worse than before", self._slower)
        if self._measured != WORSE:
            return None
        if self.rows.are_pairs and outcome_of_score(self.rows.accuracy(None, self._last)) == WORSE:
            return _Trouble("ranks worse than chance, as if the held-out pairs were labelled the other way round")
        return _Trouble("overfitted or took too large steps", self._slower, "overfitting")

    def _against_no_change(self) -> dict[str, Any]:
        """Advise no flags if the loss has moved the right way, since the run may only lack held-out rows."""
        more = self._more_training()
        if "max_minutes" in more or self._has_hardly_moved:
            return more
        return self._slower if self.rows.loss(0, self._last)["difference"] > 0 else {}

    def _more_training(self) -> dict[str, Any]:
        """Lift the limit that ended the run. Labels gain most by more steps, and other data by a higher rate."""
        settings = self.settings
        if (self.summary.get("stopped") or {}).get("rule") == "max_minutes":
            return {"max_minutes": round(FACTOR * settings["max_minutes"], 3)}
        epochs = {"num_train_epochs": FACTOR * settings["num_train_epochs"]}
        if settings["max_steps"] == self._last:
            return {"max_steps": FACTOR * settings["max_steps"]} | epochs
        faster = _rate(max(settings.get("usual_rate", 0.0), FACTOR * settings["learning_rate"]))
        if not self._check.get("has_labels"):
            return faster
        return epochs if self._check.get("forgetting", 1.0) > MOVED else epochs | faster

    @property
    def _slower(self) -> dict[str, Any]:
        return _rate(self.settings["learning_rate"] / FACTOR)

    def _repeated_with(self, flags: dict[str, Any]) -> dict[str, Any]:
        """Add what the run has chosen, because a given flag would end its own choice."""
        if not flags:
            return {}
        names = ("num_train_epochs", "per_device_train_batch_size", "kl_loss_coefficient")
        return {name: self.settings[name] for name in names if self.settings.get(name)} | flags

    @property
    def _trial(self) -> str:
        if self.command == "reward":
            return "evaluate-reward"
        return "compare" if self._only_imitates else "chat"

    def _sentences(self, troubles: list[_Trouble], use: str) -> Iterator[str]:
        yield from (f"The model {trouble.text}." for trouble in troubles)
        if use == "best":
            yield f"best/ has the model of step {self.summary['best_step']}."
        if self.rows.prompts and not (self.rows.num_rows and 0 in self.rows.by_step):
            yield "The held-out rows cannot show whether the model is better."
        yield from of_labels(self._check)
        yield from of_rows(self.rows, self._last)
        if self._only_imitates:
            yield _COMPARE
        yield from of_writing(self._check, {trouble.cost for trouble in troubles})
        yield from of_evidence(self.rows)
        if self.summary.get("num_held_out_seen") and self.rows.num_rows == len(self.rows.prompts):
            yield seen_caveat(self.summary)

    # ------------------------------------------------------------ the records

    @property
    def _last(self) -> int:
        return int(self.summary["num_steps"])

    @property
    def _num_candidates(self) -> int:
        return max(1, len(self.evaluations) - 1)

    @property
    def _check(self) -> Mapping[str, Any]:
        return self.summary.get("check") or {}

    @cached_property
    def _harms(self) -> list[Harm]:
        return harms(self._check, self.evaluations.get(self._last, {}))


def with_task_result(verdict: Verdict, change: Change, kind: str, *, are_new: bool = True) -> Verdict:
    """Add how a task's reward scores ``final/``, by the ``accuracy`` or the ``reward``. That overrules the loss.

    Args:
        are_new: whether the model was trained on none of the task's held-out prompts.
    """
    finding = f"On the task, the {kind} of final/ {describe_course(change, '.1%' if kind == 'accuracy' else '.3f')}."
    notes = [verdict["finding"], *verdict["notes"]]
    verdict = verdict | {"finding": finding, "notes": notes}
    outcome = outcome_of_score(change)
    decided = verdict | {"outcome": outcome, "scope": None, "notes": [note for note in notes if note != _COMPARE]}
    if outcome == WORSE:
        warning = f"Training made the model worse. {finding}"
        return decided | {"use": "initial", "next_step": "compare", "warning": warning}
    writes_worse = any(cost["key"] != "overfitting" for cost in verdict["costs"])
    is_settled = verdict["outcome"] == TOO_LITTLE or (verdict["outcome"] == WORSE and writes_worse)
    if outcome == BETTER and are_new and not is_settled:
        use = "best" if (verdict["use"], verdict["outcome"]) == ("best", BETTER) else "final"
        flags = verdict["flags"] if verdict["costs"] else {}
        return decided | {"use": use, "warning": None, "flags": flags, "next_step": "repeat" if flags else "chat"}
    return verdict | {"scope": IMITATION} if verdict["outcome"] == BETTER else verdict


def _rate(value: float) -> dict[str, Any]:
    return {"learning_rate": float(f"{value:.2g}")}

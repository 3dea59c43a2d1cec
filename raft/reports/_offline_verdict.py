"""The verdict of `raft sft`, `raft reward` and `raft dpo`, in the form of ``raft.reports.verdict``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from raft.functional._held_out_losses import best_step, has_risen
from raft.functional.statistics import wilson_interval
from raft.reports._balance import BETTER, UNCHANGED, UNKNOWN, WORSE
from raft.reports._measures import repeats_itself
from raft.reports.verdict import Verdict
from raft.rewards.models._doubt import LEAST_MARGIN

TOO_LITTLE = "learned too little"
LEAST_FALL = 0.01  # of the held-out loss
LEAST_LEAD = 0.25  # of the way from always giving the most common label to always being right
MOST_FORGETTING = 5.0  # factor on the perplexity of general text; benchmarks/rates.md has that of good runs
MOVED = 1.3  # the same factor, from which a higher rate would cost too much
RUINED = 1000.0  # the same factor for a model that no longer writes language
FEW_ERRORS = 3.5  # wrong labels that may be chance
LEAST_ROWS = 8  # fewer say nothing
FACTOR = 3  # by which a repeated run changes its rate or its epochs


@dataclass(frozen=True)
class _Trouble:
    """A fault of a run, and the flags that avoid it; a ``cost`` names the price of a gain."""

    outcome: str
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

    def verdict(self) -> Verdict:
        """Decide the outcome by the gravest trouble."""
        troubles, losses = [*self._troubles()], self._losses
        first = next(iter(troubles), _Trouble(self._outcome_of_a_gain, ""))
        kept = self.summary.get("best_step")
        has_better = kept is not None and kept in losses and self._has_declined_since(kept)
        has_new_head = self.summary.get("has_new_head")  # its initial model cannot score
        use = "best" if has_better else "initial" if first.outcome == WORSE and not has_new_head else "final"
        notes = [f"The model {trouble.text}." for trouble in troubles]
        if has_better:
            notes.append(f"best/ has the model of step {kept}.")
        notes += self._findings()
        if not self.evaluations:
            notes.append("No rows were held out, so it may do worse on new ones: set --validation_split_percentage 10.")
        steps = {name: self.settings[name] for name in ("num_train_epochs", "per_device_train_batch_size")}
        return {
            "outcome": first.outcome,
            "use": use,
            "next_step": "repeat" if first.flags else "evaluate-reward" if self.command == "reward" else "chat",
            "command": self.command,
            "flags": first.flags and steps | first.flags,  # a given flag would end the run's own choice of the others
            "costs": [{"key": trouble.cost, "text": trouble.text} for trouble in troubles if trouble.cost],
            "finding": " ".join(notes[:1]),
            "notes": notes[1:],
            "warning": f"Training made the model worse: it {first.text}." if first.outcome == WORSE else None,
        }

    @property
    def _losses(self) -> dict[int, float]:
        return {step: metrics["loss"] for step, metrics in self.evaluations.items() if "loss" in metrics}

    @property
    def _check(self) -> Mapping[str, Any]:
        return self.summary.get("check") or {}

    @property
    def _outcome_of_a_gain(self) -> str:
        return BETTER if 0 in self._losses and len(self._losses) > 1 else UNKNOWN

    def _findings(self) -> Iterator[str]:
        check, losses = self._check, self._losses
        if check.get("has_labels") or check.get("exact"):
            yield (
                f"{check['exact']:.0%} of {check['num_rows']} {check['rows']} responses are exactly right, where "
                f"always giving the most common response of training gets {check['most_common']:.0%}."
            )
        if (accuracy := self.summary.get("accuracy")) is not None:
            yield f"It ranks {accuracy:.0%} of {self.summary['num_held_out_pairs']} held-out pairs correctly."
        if 0 in losses:
            yield f"The held-out loss went from {losses[0]:.3f} to {losses[max(losses)]:.3f}."
        if check.get("num_ends"):
            yield f"The model stops at the end of {check['num_stops']} of {check['num_ends']} wanted responses."
        examples = check.get("examples", ())
        if loops := sum(repeats_itself(one["after"]["text"]) and not repeats_itself(one["wanted"]) for one in examples):
            yield (
                f"With greedy decoding, it repeats itself in {loops} of {len(examples)} examples: "
                "check with raft chat --temperature 0.7 whether sampling avoids that."
            )
        if "forgetting" in check:
            yield f"The perplexity of general English text is {check['forgetting']:.3g} times what it was."

    def _troubles(self) -> Iterator[_Trouble]:
        """Yield the troubles, the gravest first. A rate that is too high can also look like too little training."""
        slower, losses = self._scaled_rate(1 / FACTOR), self._losses
        best, lack = best_step(losses), self._lack()
        forgetting = self._check.get("forgetting", 1.0)
        has_forgotten = not forgetting <= MOST_FORGETTING
        has_lost = 0 in losses and self._has_declined_since(0)
        outcome = lack.outcome if lack else self._outcome_of_a_gain
        is_ruined = not (forgetting <= RUINED or losses or self._check.get("exact"))  # and nothing shows a gain
        if has_lost or (has_forgotten and lack) or is_ruined:
            outcome = WORSE
        if has_declined := has_lost or (losses and self._has_declined_since(best)):
            rise = f"its held-out loss rose from {losses[best]:.3f} at step {best} to {losses[max(losses)]:.3f}"
            text = f"overfitted: {rise}" if best else f"overfitted or took too large steps: {rise}"
            yield _Trouble(outcome, text, {"max_steps": best} if best else slower, "overfitting")
        elif losses and has_risen(losses[best], losses[max(losses)]):
            yield _Trouble(outcome, "ranks better, but is too sure where it is wrong", slower, "overfitting")
        if has_forgotten:
            yield _Trouble(outcome, "has forgotten much of what it knew", slower, "forgetting")
        if lack and not has_declined:
            yield lack

    def _has_declined_since(self, step: int) -> bool:
        """Whether the loss has risen. On pairs, a model may rank better all the same, and merely be too sure of it."""
        earlier, last = self.evaluations[step], self.evaluations[max(self.evaluations)]
        return has_risen(earlier["loss"], last["loss"]) and not self._ranks_better(step)

    def _ranks_better(self, step: int | None = 0) -> bool:
        """Whether pairs are ranked clearly better than by a coin, and than at that step."""
        accuracy, num_pairs = self.summary.get("accuracy"), self.summary.get("num_held_out_pairs", 0)
        earlier = 0.5 if step is None else self.evaluations.get(step, {}).get("accuracy", 0.5)
        return accuracy is not None and wilson_interval(accuracy * num_pairs, num_pairs)[0] > max(0.5, earlier)

    def _lack(self) -> _Trouble | None:
        check, losses, more = self._check, self._losses, self._more_training()
        if check.get("has_labels"):
            room, lead = 1 - check["most_common"], check["exact"] - check["most_common"]
            if (1 - check["exact"]) * check["num_rows"] > FEW_ERRORS and lead < LEAST_LEAD * room:
                return _Trouble(TOO_LITTLE, "has not learned the labels", more)
        stops = check.get("num_stops") or any(one["after"]["stops"] for one in check.get("examples", ()))
        if check.get("num_ends", 0) >= LEAST_ROWS and not stops:
            return _Trouble(TOO_LITTLE, "has not learned to stop", more)
        if check.get("num_added", 0) >= LEAST_ROWS and not check["num_added_written"]:
            return _Trouble(TOO_LITTLE, "has not learned to write the added tokens", more)
        if 0 in losses and (fall := 1 - losses[max(losses)] / max(losses[0], 1e-9)) < LEAST_FALL:
            text = f"has not lowered its held-out loss by {LEAST_FALL:.0%}"
            if not self._ranks_better():
                return _Trouble(UNCHANGED, text, more if fall > -LEAST_FALL else self._scaled_rate(1 / FACTOR))
            if abs(self.evaluations[max(losses)]["margin"]) < LEAST_MARGIN:  # the right direction, but hardly a step
                return _Trouble(TOO_LITTLE, text, more)
        if self.summary.get("accuracy") is not None and not self._ranks_better(step=None):
            unfinished = more if "max_minutes" in more else {}  # otherwise it may only lack held-out pairs
            return _Trouble(UNKNOWN, "is not measurably better than chance on these pairs", unfinished)
        return None

    def _more_training(self) -> dict[str, Any]:
        """Lift the limit that ended the run. Labels gain most by more steps, and other data by a higher rate."""
        settings = self.settings
        if (self.summary.get("stopped") or {}).get("rule") == "max_minutes":
            return {"max_minutes": round(FACTOR * settings["max_minutes"], 3)}
        if settings["max_steps"] == self.summary["num_steps"]:
            return {
                "max_steps": FACTOR * settings["max_steps"],
                "num_train_epochs": FACTOR * settings["num_train_epochs"],
            }
        epochs = {"num_train_epochs": FACTOR * settings["num_train_epochs"]} if self._check.get("has_labels") else {}
        has_moved = self._check.get("forgetting", 1.0) > MOVED
        return epochs if epochs and has_moved else epochs | self._scaled_rate(FACTOR)

    def _scaled_rate(self, factor: float) -> dict[str, Any]:
        least = self.settings.get("usual_rate", 0.0) if factor > 1 else 0.0
        return {"learning_rate": float(f"{max(least, factor * self.settings['learning_rate']):.2g}")}

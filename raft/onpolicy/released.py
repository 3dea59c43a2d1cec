"""The attributes, methods and arguments that released versions gave ``OnPolicyRun``. The loop uses none of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import fields
from functools import wraps
from operator import attrgetter
from typing import Any, TypeVar

from raft.onpolicy._collecting.collector import renumbered
from raft.onpolicy._loading.assembly import Loaded, assemble
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample

T = TypeVar("T", bound=type)
_LOADED = [one.name for one in fields(Loaded) if not one.kw_only]
_STATE = ["scales", "on_iteration", "metrics", "recorded", "saved_steps"]


def _at(path: str) -> Any:
    """Forward an attribute to its place in one of the run's objects."""
    owner, _, name = path.rpartition(".")
    return property(attrgetter(path), lambda run, value: object.__setattr__(attrgetter(owner)(run), name, value))


class Released:
    """One-line delegates."""

    algorithm, tokenizer = _at("phases.current.algorithm"), _at("template.tokenizer")
    prompts, held_out, scales = _at("collector.prompts"), _at("evaluator.prompts"), _at("collector.scales")
    rewards, judges = _at("collector.scorer.rewards"), _at("collector.scorer.judges")
    backend, batching = _at("evaluator.unaided.model.running.backend"), _at("trainer.batching")
    replay, journal = _at("trainer.replay"), _at("checkpoints.journal")
    recorded, saved_steps = _at("checkpoints.recorded"), _at("checkpoints.saved_steps")
    save, export, saved_when_stopped = _at("checkpoints.save"), _at("checkpoints.export"), _at("checkpoints.guarding")

    def take_prompts(self: Any, samples: Sequence[Sample] = ()) -> Any:
        """See ``Collector.take_prompts``."""
        return self.collector.take_prompts(self.phases.current, samples)

    def take_candidates(self: Any, own: Sequence[Sample]) -> Any:
        """See ``Collector.take_candidates``."""
        return self.collector.take_candidates(self.phases.current, own)

    def sample(
        self: Any,
        prompts: Mapping[int, Prompt],
        first_id: int = 0,
        *,
        held_out: bool = False,
        count: int = 1,
        temperature: float | None = None,
        acts: bool = True,
    ) -> Any:
        """See ``Collector.sample``; or sample ``count`` responses as ``Evaluator`` does."""
        if not held_out:
            return self.collector.sample(self.phases.current, prompts, first_id)
        params = self.config.sampling.at(self.config.held_out.eval_temperature if temperature is None else temperature)
        evaluation = self.evaluator.evaluation
        sampler, draw = evaluation.sampler if acts else evaluation.unaided, evaluation.draw(first_id)
        return renumbered(sampler.sample([*prompts.values()], count, params, draw), [*prompts])

    def score(self: Any, samples: Sequence[Sample], *, held_out: bool = False) -> None:
        """See ``Collector.score`` and ``Evaluation.score``."""
        if held_out:
            self.evaluator.evaluation.score(samples, with_judges=True)
        else:
            self.collector.score(self.phases.current, samples)

    def evaluate(self: Any) -> None:
        """See ``Evaluator.evaluate``."""
        self.metrics |= self.evaluator.evaluate()

    def evaluates_now(self: Any) -> Any:
        """See ``Evaluator.is_due``."""
        return self.evaluator.is_due(self.is_last)

    def exports_now(self: Any) -> Any:
        """See ``Evaluator.exports_now``."""
        return self.evaluator.exports_now

    def measure_skills(self: Any) -> Any:
        """Measure pass@k and the benchmarks, as ``Evaluation.metrics`` does."""
        evaluation = self.evaluator.evaluation
        return evaluation._pass_at_k() | evaluation._benchmark_metrics()

    def writing(self: Any) -> Any:
        """Write files in the background within this context, if the run does so."""
        return self.directory.backlog.in_background() if self.checkpoints._writes_in_background() else nullcontext()

    def checkpoint(self: Any, within: bool = False) -> None:
        """See ``Checkpoints``."""
        if within:
            self.checkpoints.within_iteration()
        else:
            self.checkpoints.after_iteration(self.is_last)

    def keep_best(self: Any) -> None:
        """See ``Checkpoints.keep_best``."""
        self.checkpoints.keep_best()


def takes_loaded_parts(cls: T) -> T:
    """Let a run also be built from the arguments of 0.2.0, which are the fields of :class:`Loaded`."""
    initialize = vars(cls)["__init__"]

    @wraps(initialize)
    def __init__(run: Any, *arguments: Any, **options: Any) -> None:
        given = dict(zip(_LOADED + _STATE, arguments, strict=False)) | options
        if "backend" not in given:
            initialize(run, *arguments, **options)
            return
        state = {name: given.pop(name) for name in _STATE if name in given}
        initialize(run, **assemble(Loaded(**given)))
        for name, value in state.items():
            setattr(run, name, value)

    cls.__init__ = __init__  # type: ignore[misc]
    return cls

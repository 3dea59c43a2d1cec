"""The interface of an algorithm, which is the loop's update step, and the switch from one algorithm to another.

``raft.algorithms.online_dpo`` is a short example of an algorithm. docs/extending.md explains how to add another.

A run has one *phase* per algorithm. Switching helps because RAFT learns fastest at first, and then loses entropy:

    raft align --algorithm raft,reinforce-rej --switch_when entropy
"""

from collections.abc import Mapping, Sequence
from copy import copy as shallow_copy
from dataclasses import dataclass, field
from typing import Any, Protocol

from raft.algorithms.loop.candidates import Candidates
from raft.algorithms.loop.config import AlignConfig, OnPolicyConfig
from raft.algorithms.loop.progress import Progress
from raft.algorithms.loop.scoring import is_solved
from raft.algorithms.loop.second_try import SecondTry
from raft.core import distributed
from raft.core.config import TrainingConfig
from raft.engine.engine import Engine
from raft.models.forward import SampledFrom
from raft.rollout.prompts import Guide
from raft.rollout.samples import POLICY, Sample

MIN_CHANGE = 0.05  # the smallest improvement that delays a switch, as a fraction of the best value so far


class Algorithm(Protocol):
    """A way to update the policy from the scored samples of an iteration.

    Attributes:
        title: the label of the progress bar.
        num_rows: the maximum number of responses that one iteration trains on. It is used to plan memory and disk.
        reads_reference: whether ``update`` needs log-probabilities of the reference policy.
        penalizes: whether ``update`` applies ``--kl_coefficient`` and ``--missing_eos_penalty`` itself. If it does not,
            the run subtracts these penalties from the rewards before it calls ``update``.
    """

    @property
    def title(self) -> str: ...
    @property
    def num_rows(self) -> int: ...
    @property
    def reads_reference(self) -> bool: ...
    @property
    def penalizes(self) -> bool: ...

    def num_steps(self, training: TrainingConfig, *, num_iterations: int) -> int:
        """Count the optimizer steps that the first ``num_iterations`` iterations take at most.

        The run fits the learning-rate schedule to this number: see ``raft.algorithms.loop.trainer``.
        """

    def build_engines(self, policy: Engine) -> Mapping[str, Engine]:
        """Build the engines of other models to train, by name, such as ``{"critic": engine}``.

        These models are trained on the same batches as the policy. Most algorithms return {}.
        """

    def update(self, run: Any, samples: Sequence[Sample]) -> Mapping[str, Any]:
        """Update the policy, and return metrics to log for the iteration. ``run`` is the ``OnPolicyRun``.

        First compute everything that depends on the current weights, with methods such as ``run.logprobs``. Then call
        ``run.train``. A run that resumes during the training no longer has the earlier weights, but finds the results
        of those methods in its *journal*, the on-disk cache of finished work.
        """


class Configured:
    """A base class for algorithms that have a ``config`` attribute.

    An algorithm is created before the models are loaded, and loading still resolves some settings, such as batch sizes.
    The run then calls :meth:`with_config`, so that the algorithm works with the final settings.
    """

    def with_config(self: Any, config: Any) -> Any:
        """Return a copy of this algorithm that has the run's final settings."""
        final = shallow_copy(self)
        # Unlike an assignment or a new instance, this works for a frozen dataclass and for any __init__.
        vars(final)["config"] = config
        return final


def within_max_steps(num_steps: int, training: TrainingConfig) -> int:
    """Limit a number of optimizer steps to ``--max_steps``, if that flag is set."""
    return num_steps if training.max_steps < 0 else min(num_steps, training.max_steps)


@dataclass
class Phase:
    """An algorithm with its own settings and its own way of sampling.

    Attributes:
        config: the run's settings, with this phase's discard rules, temperature and learning rate.
        source: the distribution that its responses are sampled from.
        guide: the system text and worked examples that are added to prompts only for sampling.
        candidates: other samplers, whose responses compete with the policy's.
        second_try: chooses the unsolved prompts to sample again; None if the phase has no second try.
    """

    algorithm: Algorithm
    config: OnPolicyConfig
    source: SampledFrom
    guide: Guide = field(default_factory=Guide)
    candidates: Sequence[Candidates] = ()
    second_try: SecondTry | None = None


@dataclass(frozen=True)
class Switch:
    """Two algorithms that share one optimizer and schedule, taken as one for planning memory, disk space and steps.

    A switch has no ``update``. During training, :class:`Phases` decides which of the two algorithms updates the policy.
    """

    config: AlignConfig
    first: Algorithm
    second: Algorithm

    @property
    def num_rows(self) -> int:
        """The most responses that either algorithm trains on per iteration."""
        return max(self.first.num_rows, self.second.num_rows)

    @property
    def reads_reference(self) -> bool:
        """Whether either algorithm needs the reference policy."""
        return self.first.reads_reference or self.second.reads_reference

    def num_steps(self, training: TrainingConfig, *, num_iterations: int) -> int:
        """Count the optimizer steps of both algorithms. If the switch time is unknown, return the upper bound."""
        rule, count = self.config.algorithm.switch_rule
        if rule == "iterations":
            switch_times = [min(count, num_iterations)]
        else:  # the two extremes, in which one algorithm takes all iterations
            switch_times = [0, num_iterations]
        totals = []  # the steps of the whole run, for each possible number of iterations before the switch
        for switch_time in switch_times:
            steps_before = self.first.num_steps(training, num_iterations=switch_time)
            steps_after = self.second.num_steps(training, num_iterations=num_iterations - switch_time)
            totals.append(steps_before + steps_after)
        return within_max_steps(max(totals), training)

    def build_engines(self, policy: Engine) -> Mapping[str, Engine]:
        """Build the engines of both algorithms."""
        return {**self.first.build_engines(policy), **self.second.build_engines(policy)}


Plan = Algorithm | Switch
"""The algorithm of a run, or the two algorithms that it runs one after the other."""


def algorithms_with_configs(plan: Plan, config: OnPolicyConfig) -> list[tuple[Algorithm, OnPolicyConfig]]:
    """List the algorithms of a run in their order, each with its own settings."""
    if isinstance(plan, Switch) and isinstance(config, AlignConfig):
        first_config, second_config = config.phases()
        return [(plan.first, first_config), (plan.second, second_config)]
    assert not isinstance(plan, Switch)
    return [(plan, config)]


def has_stalled(values: Sequence[float], patience: int) -> bool:
    """Whether none of the last ``patience`` values beats the best earlier value by the fraction ``MIN_CHANGE``.

    With a patience of 2, [10, 8, 10.4] has stalled, because neither 8 nor 10.4 is more than 5% above 10.
    """
    earlier = values[:-patience]
    if not earlier:
        return False
    earlier_best = max(earlier)
    recent_best = max(values[-patience:])
    return recent_best <= earlier_best + MIN_CHANGE * abs(earlier_best)


@dataclass
class Phases:
    """The phases of a run, and the rule that starts the second one.

    Their state is in ``progress.memory``, a dict that every checkpoint saves. Its key ``switched_after`` is the last
    iteration of the first phase, and is absent until the switch.

    Attributes:
        rule: the name and the number of ``--switch_when``; None with one phase. ``("iterations", 3)`` switches after 3
            iterations. ``("entropy", 3)`` waits until the entropy has not fallen for 3 iterations, and
            ``("solved", 3)`` until the number of newly solved prompts has not risen for as long.
    """

    all: Sequence[Phase]
    progress: Progress
    rule: tuple[str, int] | None = None

    @property
    def current(self) -> Phase:
        """The phase that the current iteration belongs to."""
        has_switched = "switched_after" in self.progress.memory
        return self.all[1] if has_switched else self.all[0]

    @property
    def num_done(self) -> int:
        """The number of iterations that the current phase has completed."""
        switched_after = self.progress.memory.get("switched_after", 0)
        return int(self.progress.iteration - 1 - switched_after)

    @property
    def title(self) -> str:
        """The label of the progress bar."""
        return ", ".join(phase.algorithm.title for phase in self.all)

    def advance(self, samples: Sequence[Sample], metrics: Mapping[str, Any]) -> tuple[dict[str, int], str]:
        """Decide whether to switch algorithms after this iteration. Return metrics, and a line to print or ""."""
        if self.rule is None:
            return {}, ""
        first, second = self.all
        if self.current is second:
            return {"algorithm/switched": 1}, ""

        # Record the value that the rule watches.
        rule, count = self.rule
        memory = self.progress.memory
        switch_metrics = {"algorithm/switched": 0}
        history = memory.setdefault("switch_values", [])  # one value per iteration
        if rule == "entropy":
            entropy = distributed.broadcast(metrics.get("entropy/policy", 0.0))
            history.append(-entropy)  # has_stalled looks for a rise, and entropy falls
        elif rule == "solved":
            policy_samples = [sample for sample in samples if sample.source == POLICY]
            solved_now = {sample.prompt.prompt_id for sample in policy_samples if is_solved(sample, first.config)}
            solved_before = memory.setdefault("solved", [])
            newly_solved = distributed.broadcast(solved_now).difference(solved_before)
            memory["solved"] += sorted(newly_solved)
            switch_metrics["samples/num_newly_solved"] = len(newly_solved)
            history.append(len(newly_solved))

        # Switch if the rule's condition is met.
        iteration = self.progress.iteration
        is_due = iteration >= count if rule == "iterations" else has_stalled(history, patience=count)
        if not is_due:
            return switch_metrics, ""

        memory["switched_after"] = iteration
        line = f"iteration {iteration}: switching to {second.algorithm.title}"
        if rule != "iterations":
            line += f" ({rule} has stalled)"
        new_rate = second.config.training.learning_rate
        if new_rate != first.config.training.learning_rate:
            line += f", at --switch_learning_rate {new_rate:g}"
        return switch_metrics, line

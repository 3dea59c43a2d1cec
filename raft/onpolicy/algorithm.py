"""The interface of an algorithm, which is the update step of the on-policy loop.

``raft.algorithms.online_dpo`` has a short example. docs/architecture.md explains how to add another one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy as shallow_copy
from typing import Any, Protocol

from raft.core.config import TrainingConfig
from raft.engine.engine import Engine
from raft.rollout.samples import Sample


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

        The run fits the learning-rate schedule to this number: see ``raft.onpolicy._training.schedule``.
        """

    def build_engines(self, policy: Engine) -> Mapping[str, Engine]:
        """Build the engines of other models to train, by name, such as ``{"critic": engine}``.

        They are trained on the same batches as the policy. Most algorithms return {}.
        """

    def update(self, run: Any, samples: Sequence[Sample]) -> Mapping[str, Any]:
        """Update the policy, and return metrics to log for the iteration. ``run`` is the ``OnPolicyRun``.

        First compute everything that depends on the current weights, with methods such as ``run.logprobs``. Then call
        ``run.train``. A run that resumes during the training no longer has the earlier weights, but finds the results
        of those methods in its journal.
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

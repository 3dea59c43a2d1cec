"""The interface of an algorithm: one update in the on-policy loop."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy as shallow_copy
from typing import Any, Protocol

from raft.core.config import TrainingConfig
from raft.engine.engine import Engine
from raft.rollout.samples import Sample


class Algorithm(Protocol):
    """Updates the policy on an iteration's scored samples.

    Attributes:
        title: label of the progress bar.
        num_rows: maximum number of responses trained on per iteration.
        reads_reference: whether ``update`` needs log-probabilities of the reference policy.
        penalizes: whether ``update`` applies ``--kl_coefficient`` and ``--missing_eos_penalty``; else they lower the
            rewards.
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
        """Optimizer steps that it plans for the first ``num_iterations``: see ``raft.onpolicy.schedule``."""

    def build_engines(self, policy: Engine) -> Mapping[str, Engine]:
        """Further engines to train, by name, such as a critic; they get the policy's batches."""

    def update(self, run: Any, samples: Sequence[Sample]) -> Mapping[str, Any]:
        """Update the policy and return the iteration's metrics; ``run`` is the ``OnPolicyRun``.

        Read the models through ``run`` and before the first optimizer step, so that the iteration can be resumed.
        """


class Configured:
    """An algorithm with a ``config``: a run gives it the settings that loading has resolved."""

    def with_config(self: Any, config: Any) -> Any:
        """Return this algorithm with the run's final settings."""
        final = shallow_copy(self)
        vars(final)["config"] = config  # also in a frozen dataclass, and whatever a subclass takes in __init__
        return final

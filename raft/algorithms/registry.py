"""The algorithms by name; :func:`register` adds one from outside the package."""

from __future__ import annotations

from collections.abc import Callable

from raft.algorithms.online_dpo import OnlineDpo
from raft.algorithms.policy_gradient import PolicyGradient
from raft.algorithms.raft import Raft
from raft.algorithms.switch import Switch
from raft.core.errors import UserError, nearest
from raft.functional.advantages import ESTIMATORS
from raft.onpolicy.algorithm_config import ONLINE_DPO
from raft.onpolicy.config import AlignConfig
from raft.onpolicy.run import Algorithm

Make = Callable[[AlignConfig], Algorithm]

_ALGORITHMS: dict[str, Make] = {"raft": Raft, **dict.fromkeys(ESTIMATORS, PolicyGradient), ONLINE_DPO: OnlineDpo}


def register(name: str, make: Make) -> None:
    """Add an algorithm as ``--algorithm NAME``."""
    _ALGORITHMS[name] = make


def algorithm_of(config: AlignConfig) -> Algorithm:
    """The algorithm chosen by ``--algorithm``.

    Raises:
        UserError: for an unknown name, or flags that the algorithm does not support.
    """
    name = config.algorithm.algorithm
    if "," in name:
        return Switch(config, *map(algorithm_of, config.phases()))
    if name not in _ALGORITHMS:
        known = ", ".join(_ALGORITHMS)
        raise UserError(f'--algorithm: got "{name}", expected one of {known}.{nearest(name, _ALGORITHMS)}')
    return _ALGORITHMS[name](config)

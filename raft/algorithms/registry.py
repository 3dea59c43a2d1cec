"""The algorithms by name; :func:`register` adds one from outside the package."""

from __future__ import annotations

from collections.abc import Callable

from raft.algorithms.online_dpo import OnlineDpo
from raft.algorithms.policy_gradient import PolicyGradient
from raft.algorithms.raft import Raft
from raft.core.errors import UserError, nearest
from raft.functional.advantages import ESTIMATORS
from raft.onpolicy.algorithm import Algorithm
from raft.onpolicy.config import AlignConfig
from raft.onpolicy.needs import NEEDS, ONLINE_DPO, Needs
from raft.onpolicy.phases import Plan, Switch

Make = Callable[[AlignConfig], Algorithm]

_ALGORITHMS: dict[str, Make] = {"raft": Raft, **dict.fromkeys(ESTIMATORS, PolicyGradient), ONLINE_DPO: OnlineDpo}


def register(name: str, make: Make, needs: Needs | None = None) -> None:
    """Add an algorithm as ``--algorithm NAME``.

    Args:
        needs: by default those that its class declares as ``needs``, or else those of a policy gradient.
    """
    _ALGORITHMS[name] = make
    if isinstance(needs := needs or getattr(make, "needs", None), Needs):
        NEEDS[name] = needs


def algorithm_of(config: AlignConfig) -> Plan:
    """The algorithm chosen by ``--algorithm``.

    Raises:
        UserError: for an unknown name, or flags that the algorithm does not support.
    """
    return Switch(config, *map(_single, config.phases())) if "," in config.algorithm.algorithm else _single(config)


def _single(config: AlignConfig) -> Algorithm:
    name = config.algorithm.algorithm
    if name not in _ALGORITHMS:
        known = ", ".join(_ALGORITHMS)
        raise UserError(f'--algorithm: got "{name}", expected one of {known}.{nearest(name, _ALGORITHMS)}')
    return _ALGORITHMS[name](config)

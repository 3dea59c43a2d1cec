"""The algorithms by name; :func:`register` adds one from outside the package."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from raft.algorithms.online_dpo import OnlineDpo
from raft.algorithms.policy_gradient import PolicyGradient
from raft.algorithms.raft import Raft
from raft.core.errors import UserError, nearest
from raft.core.terminal import note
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
        needs: by default RAFT's for a subclass of ``Raft`` with its own ``select``, and otherwise those of a policy
            gradient. Only a class that keeps ``Raft.update`` can be like RAFT, because that method applies the anchor
            and measures the step.
    """
    keeps_update = getattr(make, "update", None) is Raft.update
    if needs is None and keeps_update and getattr(make, "select", None) is not Raft.select:
        needs = NEEDS["raft"]
    is_like_raft = bool(needs and needs.is_like_raft and keeps_update)
    if isinstance(make, type) and issubclass(make, Raft) and not is_like_raft:
        remedy = 'pass raft.onpolicy.needs.NEEDS["raft"]' if keeps_update else "override select, and not update"
        note(f"--algorithm {name} has neither RAFT's defaults nor its step control. To get them, {remedy}")
    _ALGORITHMS[name] = make
    if needs:
        NEEDS[name] = replace(needs, is_like_raft=is_like_raft)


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

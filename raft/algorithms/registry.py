"""The algorithms by name; :func:`register` adds one from outside the package.

An algorithm has two entries: here, the function that builds it, and in ``NEEDS``, what it requires of a run. The flag
checks read ``NEEDS`` without importing the algorithms. A ``Plan`` is one algorithm, or a ``Switch`` of two in sequence.
"""

from collections.abc import Callable
from functools import partial

from raft.algorithms.loop.algorithm import Algorithm, Plan, Switch
from raft.algorithms.loop.algorithm_config import NEEDS, ONLINE_DPO, Needs
from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.online_dpo import OnlineDpo
from raft.algorithms.policy_gradient import PolicyGradient
from raft.algorithms.raft import Raft
from raft.core.errors import UserError, did_you_mean
from raft.functional.advantages import ESTIMATORS

Make = Callable[[AlignConfig], Algorithm]

_ALGORITHMS: dict[str, Make] = {"raft": Raft, **dict.fromkeys(ESTIMATORS, PolicyGradient), ONLINE_DPO: OnlineDpo}
_names_with_inferred_needs: set[str] = set()  # algorithms whose needs were inferred, and not passed to register()


def register(name: str, make: Make, needs: Needs | None = None) -> None:
    """Add an algorithm as ``--algorithm NAME``.

    Args:
        make: builds the algorithm from the run's config. A class that takes the config will do.
        needs: what the algorithm requires of a run, such as several responses per prompt. By default, a known name
            keeps its needs. A new name gets RAFT's needs if ``make`` is a subclass of ``Raft`` or a
            ``functools.partial`` of one, and otherwise those of a policy gradient.
    """
    factory = make.func if isinstance(make, partial) else make  # the class or function inside a partial
    # If the name is registered again, as when a notebook's cell is rerun, forget the needs inferred last time.
    if name in _names_with_inferred_needs:
        _names_with_inferred_needs.remove(name)
        NEEDS.pop(name, None)
    if needs is None and name not in NEEDS and isinstance(factory, type) and issubclass(factory, Raft):
        needs = NEEDS["raft"]
        _names_with_inferred_needs.add(name)
    _ALGORITHMS[name] = make
    if needs:
        NEEDS[name] = needs


def algorithm_of(config: AlignConfig) -> Plan:
    """Build the algorithm that ``--algorithm`` names, or a ``Switch`` if it names two.

    Raises:
        UserError: for an unknown name, or flags that the algorithm does not support.
    """
    if "," not in config.algorithm.algorithm:
        return _build_algorithm(config)
    first_config, second_config = config.phases()
    return Switch(config, _build_algorithm(first_config), _build_algorithm(second_config))


def _build_algorithm(config: AlignConfig) -> Algorithm:
    name = config.algorithm.algorithm
    if name not in _ALGORITHMS:
        names = ", ".join(_ALGORITHMS)
        raise UserError(f'--algorithm: got "{name}", expected one of {names}.{did_you_mean(name, _ALGORITHMS)}')
    return _ALGORITHMS[name](config)

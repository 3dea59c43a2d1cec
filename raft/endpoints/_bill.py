"""Predict the requests and tokens of a run from those of a small part. Does not import torch."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator, Mapping

from raft.core._once import once_per_command

Demand = dict[tuple[str, str], Counter[str]]
"""By flag and model: ``requests``, and ``read`` and ``written`` tokens. Answers that were reused count too."""
_lock = threading.Lock()


@once_per_command
def _demand() -> Demand:
    return {}


def add(flag: str, model: str, **amounts: int) -> None:
    """Count a request."""
    with _lock:
        _demand().setdefault((flag, model), Counter()).update(amounts)


def taken() -> Demand:
    """Return the demand of all ranks since they last called this together."""
    from raft.core import distributed

    with _lock:
        own = {**_demand()}
        _demand().update({key: Counter() for key in own})
    total: Demand = {}
    for part in distributed.all_gather(own):
        for key, amounts in part.items():
            total.setdefault(key, Counter()).update(amounts)
    return total


def forecast(*parts: tuple[Demand, float], subject: str = "The whole run") -> Iterator[str]:
    """Yield a sentence for each endpoint, given the parts of a run and how often each of them takes place."""
    for key in dict.fromkeys(key for demand, _ in parts for key in demand):
        kinds = ("requests", "read", "written")
        total = {kind: sum(count * demand[key][kind] for demand, count in parts if key in demand) for kind in kinds}
        if total["requests"]:
            yield f"{subject} will send {_described(key[0].split()[0], key[1], total)}."


def _described(flag: str, model: str, total: Mapping[str, float]) -> str:
    requests, read, written = (f"{float(f'{amount:.2g}'):,.0f}" for amount in total.values())
    return f"about {requests} requests to {model} ({flag}), with {read} prompt tokens and {written} completion tokens"

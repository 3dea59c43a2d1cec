"""The defaults that a run may fit to its model and its data: those of all flags that no one has set.

The learning rate is the exception. A stage's ``main`` trains at the rate that its config shows, unless a command or a
function of the API has opened it.
"""

from __future__ import annotations

from typing import Any, TypeVar

from raft.core.origins import Given, given_settings

C = TypeVar("C")
RATE = "learning_rate"


def opened(config: C) -> C:
    """Open the default rate of a config that a command has just parsed for itself."""
    for group in vars(config).values():
        if RATE in vars(group) and Given._sources_of(group).get(RATE, "default") == "default":
            Given._sources_of(group)[RATE] = "open"
    return config


def is_open(config: Any, flag: str) -> bool:
    """Whether a run may replace the value of a flag."""
    if flag == RATE:
        return any(Given._sources_of(group).get(RATE) == "open" for group in vars(config).values())
    return flag not in given_settings(config)


def is_searched(given: Given, flag: str = RATE) -> bool:
    """Whether a default rate is only the start of a search, and was not fitted to the model as in 1.4.0."""
    return given._source(flag) == "searched"

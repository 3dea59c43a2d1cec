"""The defaults that a run may fit to its model and its data, such as the learning rate.

A config object shows a value for each, and a program that passes the object gets that value. Flags and keywords leave
a default open, because their user never sees the config that they make.
"""

from __future__ import annotations

from typing import Any, TypeVar

from raft.core.origins import Given

C = TypeVar("C")


def opened(config: C) -> C:
    """Open the defaults of a config that a command has just parsed for itself."""
    measured = {row.flag for row in getattr(config, "defaults", ()) if row.is_measured}
    for group in vars(config).values():
        for flag in measured & vars(group).keys():
            sources = Given._sources_of(group)
            if sources.get(flag, "default") == "default":
                sources[flag] = "open"
    return config


def is_open(config: Any, flag: str) -> bool:
    """Whether a run may replace the value of a flag."""
    groups = [group for group in vars(config).values() if flag in vars(group)]
    return any(Given._sources_of(group).get(flag) == "open" for group in groups)


def is_searched(given: Given, flag: str = "learning_rate") -> bool:
    """Whether a default rate is only the start of a search, and was not fitted to the model as in 1.4.0."""
    return given._source(flag) == "searched"

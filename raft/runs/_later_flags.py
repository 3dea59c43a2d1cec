"""The flags whose default changes training, and which the config.yaml of an earlier release cannot list."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raft.core._choices import recorded_names

_LATER_FLAGS = (  # the flag, the first format that has it, and the value that stands for the behaviour before it
    ("discard_wrong", 4, False),
    ("loss_distribution", 7, "model"),
    ("spoiled_pairs", 8, "false"),
    ("second_try", 10, "false"),
)


def is_of_run(settings: Mapping[str, Any]) -> bool:
    """Whether a training command wrote these settings. No one types all of the flags that tell."""
    return settings.keys() >= {"adam_epsilon", "nonfinite_steps", "max_nonfinite_steps", "attn_implementation"}


def before_later_flags(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Complete a run's settings with the flags that its release lacked. A line that was deleted stays open."""
    version = settings.get("data_rules") or _format_without_data_rules(settings)
    if version is None:
        return {}
    values = {flag: value for flag, since, value in _LATER_FLAGS if version < since} | {"data_rules": version}
    return {flag: value for flag, value in values.items() if flag not in settings}


def with_todays_default(settings: dict[str, Any]) -> dict[str, Any]:
    """Replace ``save_every_minutes: 0.0`` if a run of ``raft align`` or ``raft ppo`` wrote it as its default.

    That was so up to format 10. Now 0 means never, and the run would lose its checkpoints.
    """
    if settings.get("save_every_minutes") != 0 or "num_raft_iteration" not in settings or not is_of_run(settings):
        return settings
    if recorded := recorded_names(settings):
        was_default = "save_every_minutes" not in recorded
    else:
        was_default = (settings.get("data_rules") or _format_without_data_rules(settings) or 11) < 11
    return settings | {"save_every_minutes": None} if was_default else settings


def _format_without_data_rules(settings: Mapping[str, Any]) -> int | None:
    if "export_rounding" in settings or not is_of_run(settings):
        return None
    return 2 if "invalid_rows" in settings else 1

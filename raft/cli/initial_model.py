"""Resolve ``--model_name_or_path`` to the model that training loads.

A run directory resolves to its best/ or final/ model. For LoRA on top of an adapter, the adapter is merged into a copy
of its base model. ``raft.cli.model_copies`` writes such copies.
"""

from contextlib import AbstractContextManager
from typing import Any

from raft.core.model_identity import merging_with
from raft.core.settings import flat_settings, with_derived


def merging_for(config: Any) -> AbstractContextManager[None]:
    """Return a context in which this command's flags decide whether to recreate a merged copy that was deleted."""
    return merging_with(flat_settings(config), plans=hasattr(config, "plan"))


def with_initial_model(config: Any) -> Any:
    """Replace the model in a training config by one that the stage can load. Return other configs unchanged."""
    trains = config.inputs().run is not None
    if not trains:
        return config
    from raft.cli.model_copies import initial_model  # imports torch

    model = initial_model(config)
    return config if model == config.model.model_name_or_path else with_derived(config, model_name_or_path=model)

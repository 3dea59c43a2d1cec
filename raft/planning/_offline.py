"""The files that SFT, reward modelling and DPO write without being asked."""

from __future__ import annotations

from typing import Any

from raft.core.origins import given_settings


def has_default_checkpoints(config: Any) -> bool:
    """Whether the run chooses when it saves, because no flag does. A caller's own config may lack ``stopping``."""
    minutes = getattr(getattr(config, "stopping", None), "save_every_minutes", None)
    return minutes is None and not config.data.save_steps and not given_settings(config).is_choice("save_steps")


def may_keep_best(config: Any) -> bool:
    """Whether the run can have ``best/``, which takes an evaluation during training."""
    if "best" in config.run.skip:
        return False
    if config.training.eval_steps or config.data.export_steps:
        return True
    return not given_settings(config).is_choice("eval_steps")

"""The settings that may be published in a model card or sent to a tracker. None of them is free text."""

from collections.abc import Iterator
from typing import Any, Literal, get_args, get_origin, get_type_hints

from raft.core.settings import to_dict

PUBLIC_SETTINGS = (
    "algorithm", "dtype", "use_lora", "lora_r", "lora_alpha", "load_in_4bit", "load_in_8bit", "learning_rate",
    "lr_scheduler_type", "num_train_epochs", "max_steps", "per_device_train_batch_size", "gradient_accumulation_steps",
    "weight_decay", "max_length", "validation_split_percentage", "beta", "loss_type", "num_raft_iteration",
    "raft_batch_size", "num_samples_per_prompt", "temperature", "top_p", "top_k", "prompt_max_length",
    "output_max_length", "kl_coefficient", "seed",
)  # fmt: skip
"""The settings that a card shows. Each is a number, a switch or one of a few fixed words."""


def tracked_settings(config: Any) -> dict[str, dict[str, Any]]:
    """Select the settings for trackers, by group: ``PUBLIC_SETTINGS``, and all other numbers, switches and choices."""
    tracked: dict[str, dict[str, Any]] = {}
    for group, flags in to_dict(config).items():
        types = get_type_hints(type(getattr(config, group)))
        for name, value in flags.items():
            if name in PUBLIC_SETTINGS or isinstance(value, int | float) or value in [*_choices(types[name])]:
                tracked.setdefault(group, {})[name] = value
    return tracked


def _choices(annotation: Any) -> Iterator[Any]:
    for part in get_args(annotation):
        yield from [part] if get_origin(annotation) is Literal else _choices(part)

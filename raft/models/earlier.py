"""Build a model as the release that started a run did, so that the run's checkpoints still fit it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raft.core.versions import Since
from raft.models import tokenizer_files


def model_class(auto_class: Any, config: Any, current: Any) -> Any:
    """Return the class that the run's format loads in place of ``current``.

    Format 2 takes the class that transformers has for the task, even if it drops a model's vision part.
    """
    if Since.WHOLE_MULTIMODAL.applies():
        return current
    import transformers

    known = {
        transformers.AutoModelForCausalLM: transformers.MODEL_FOR_CAUSAL_LM_MAPPING,
        transformers.AutoModelForSequenceClassification: transformers.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING,
    }
    return auto_class if type(config) in known.get(auto_class, ()) else current


def frozen_parts(current: list[str]) -> list[str]:
    """Return the parts of a model that the run's format freezes. Format 2 trains the vision part too."""
    return current if Since.WHOLE_MULTIMODAL.applies() else []


def lora_options(current: dict[str, Any]) -> dict[str, Any]:
    """Return the options of ``peft.LoraConfig`` that the run's format has. Format 2 adapts every linear layer."""
    if isinstance(rows := current.get("trainable_token_indices"), dict) and not Since.TRAINED_INPUT_ROWS.applies():
        current = current | {"trainable_token_indices": dict([*rows.items()][:1])}  # only the output layer
    if Since.LORA_LAYERS.applies():
        return current
    return current | {"exclude_modules": None, "target_parameters": None}


def tokenizer_check() -> Callable[..., None]:
    """Return the function that makes a tokenizer follow its tokenizer.json. Format 2 takes it as it is loaded."""
    if Since.VERIFIED_TOKENIZER.applies():
        return tokenizer_files.verify
    return lambda *arguments, **options: None


def _splits_at_rope_switch() -> bool:
    """Whether LongRoPE's long rows get their own batches. Up to format 5, a journal has mixed ones."""
    return Since.ROPE_BATCHES.applies()


def _records_quantisation() -> bool:
    """Whether a run's adapters belong on the quantised base. Up to format 8, they were put on the original one."""
    return Since.QUANTISED_HANDOVER.applies()

"""Load a saved model for a user's own program, with the options of transformers."""

from __future__ import annotations

from typing import Any

import torch

from raft.core.config import ModelConfig
from raft.core.errors import UserError, brief
from raft.models.auto import has_saved_score_head, load_causal_lm, load_classifier
from raft.models.loading import DTYPES
from raft.models.pretrained import load_tokenizer


def load_placed(
    config: ModelConfig, *, dtype: Any = None, torch_dtype: Any = None, device: Any = None, **options: Any
) -> tuple[Any, Any]:
    """Return a language or reward model in eval mode, and its tokenizer.

    Args:
        dtype, torch_dtype: a dtype of torch, or its name; None: fp32.
        device: as in transformers' pipelines, the ``device_map`` of a single device.
        options: other options of ``from_pretrained``.
    """
    dtype, scores = _dtype(dtype or torch_dtype or torch.float32), has_saved_score_head(config)
    if device is not None:
        options.setdefault("device_map", "cpu" if device == -1 else device)
    # Rounding to bf16 is unbiased here, and its values are also those of fp16, apart from the smallest.
    rounded = torch.bfloat16 if dtype.itemsize < 4 else torch.float32
    model: Any = (
        load_classifier(config, dtype=rounded, num_labels=1) if scores else load_causal_lm(config, dtype=rounded)
    )
    model.config.dtype = rounded
    if options or dtype != rounded:
        if model.can_generate():
            options.setdefault("generation_config", model.generation_config)
        model = type(model).from_pretrained(
            None, config=model.config, state_dict=model.state_dict(), dtype=dtype, **options
        )
    return model.eval(), load_tokenizer(config, needs_eos=not scores)


def _dtype(given: Any) -> torch.dtype:
    dtype = (DTYPES | {"fp16": torch.float16}).get(given) or getattr(torch, str(given).removeprefix("torch."), None)
    if not isinstance(dtype, torch.dtype) or not dtype.is_floating_point:
        raise UserError(f"dtype: got {brief(given)}, expected auto, bfloat16, float16 or float32.")
    return dtype

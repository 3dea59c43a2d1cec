"""Load a model from a path: a full model, or an adapter merged into its base."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, PreTrainedModel

from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.data.loading import telling_rows
from raft.data.rows import Row
from raft.internals.of_transformers import forget_conversions, without_deepspeed_settings
from raft.models import value_heads
from raft.models._on_disk import is_on_demand
from raft.models._whole import with_other_modalities
from raft.models.adapter_settings import adapter_base, as_base_of
from raft.models.classes import is_classifier, text_trainable
from raft.models.loading import cast, check_context_length, load_full_model, reward_model_error
from raft.models.lora import adapter_task, load_adapter, load_merged_config, merge
from raft.models.pretrained import MODEL_FLAG, check_model_path, is_adapter, is_encoder, load_config
from raft.models.scoring import note_own_forward


def load_causal_lm(
    config: ModelConfig, *, dtype: torch.dtype = torch.float32, flag: str = MODEL_FLAG, **options: Any
) -> PreTrainedModel:
    """Load a language model on the CPU; a LoRA adapter is merged into its base.

    Args:
        options: those of ``load_full_model``.

    Raises:
        UserError: starting with ``flag``, for a reward model, which would load without its score head.
    """
    if is_adapter(config.model_name_or_path) and has_saved_score_head(config):
        raise reward_model_error(flag, config.model_name_or_path)
    if Path(config.model_name_or_path, value_heads.FILE).is_file():
        warn_once(f"{config.model_name_or_path}: {value_heads.FILE} is not used by a language model")
    return _load(AutoModelForCausalLM, config, dtype, flag=flag, **options)


def load_classifier(
    config: ModelConfig,
    *,
    dtype: torch.dtype = torch.float32,
    flag: str = MODEL_FLAG,
    base: str | None = None,
    **options: Any,
) -> PreTrainedModel:
    """Load a sequence classifier on the CPU; a language model gets its value head, or a newly initialised one.

    Args:
        flag: the flag that set the path, for errors.
        base: below an adapter with a value head; None: the one in its settings.
        options: those of ``load_full_model``.
    """
    name, kind = config.model_name_or_path, AutoModelForSequenceClassification
    check_model_path(name, flag)
    if (head := value_heads.find_value_head(name, flag)) is None:
        # Encoders are small, and DeBERTa reads weights outside of their layers, where they are not gathered.
        with without_deepspeed_settings() if is_encoder(config, base=base) else nullcontext():
            loaded = _load(kind, config, dtype, flag=flag, **options)
        note_own_forward(loaded[0] if options.get("output_loading_info") else loaded)
        return loaded
    options = {"num_labels": 1, "on_disk": options.get("on_disk", False)}
    if is_adapter(name):
        classifier = load_merged(config, kind, base=base, dtype=dtype, **options)
    else:
        classifier = load_full_model(kind, config, dtype, flag=flag, key_mapping=value_heads.BODY_NAMES, **options)
        forget_conversions(classifier)
    head.install(classifier, f"{flag}: {name}")
    return classifier


def _load(auto_class: Any, config: ModelConfig, dtype: torch.dtype, *, flag: str = MODEL_FLAG, **options: Any) -> Any:
    if is_adapter(config.model_name_or_path):  # transformers would attach the adapter instead of merging it
        return load_merged(config, auto_class, dtype=dtype, **options)
    return load_full_model(auto_class, config, dtype, flag=flag, **options)


def load_merged(
    config: ModelConfig, auto_class: Any, *, base: str | None = None, dtype: torch.dtype, **options: Any
) -> Any:
    """Load an adapter and its base, merge them in fp32, and return the plain model in ``dtype``."""
    adapter, stays_on_disk = config.model_name_or_path, options.get("on_disk", False)
    options["on_disk"] = stays_on_disk or dtype != torch.float32  # so that all weights are never in fp32 at once
    options.setdefault("base_of", adapter)
    base_config = ModelConfig(**{**vars(config), "model_name_or_path": adapter_base(adapter, base=base)})
    with as_base_of(adapter):
        if auto_class is AutoModelForSequenceClassification and adapter_task(adapter) == "SEQ_CLS":
            model = load_classifier(base_config, **options)  # the base may have another tool's layout
        else:
            model = _load(auto_class, base_config, torch.float32, **options)
    merged = merge(load_adapter(model, adapter), adapter)
    if auto_class is AutoModelForCausalLM:
        load = partial(load_causal_lm, on_disk=is_on_demand(merged), base_of=adapter)
        merged = with_other_modalities(merged, base_config, load)
    if not stays_on_disk:
        cast(merged, dtype)
    return text_trainable(merged.requires_grad_(True))  # peft froze the base


def check_fits_context(
    config: ModelConfig, rows: Sequence[Row], lengths: Callable[[Sequence[Row]], Iterable[int]], *, flags: str
) -> None:
    """Raise UserError if a sample of a large data set already exceeds the context, before all rows are tokenised.

    Args:
        lengths: tokenises rows, and returns the lengths of their sequences.
    """
    longest = 0
    with suppress(UserError):  # such as no row left of the sample; tokenising all rows reports what remains
        longest = max(lengths(sample)) if (sample := telling_rows(rows)) else 0
    if longest:
        name, trust = config.model_name_or_path, config.trust_remote_code
        check_context_length(
            load_merged_config(name, AutoModelForCausalLM, trust_remote_code=trust), longest, flags=flags
        )


def _warn_of_lost_head(classifier: Any, config: ModelConfig, flag: str) -> None:
    """Warn if training starts a new head although the model has a trained one, or says so. Scoring refuses these."""
    name = config.model_name_or_path
    if hasattr(classifier, "raft_value_head"):
        return
    if not has_saved_score_head(config):
        if head := value_heads._any_head(name, flag):
            warn_once(f"{flag}: {head} cannot be read as a reward model's head. Training starts a new head.")
    elif not is_adapter(name) and (missing := classifier.raft_missing):  # load_adapter refuses such an adapter
        warn_once(f"{flag}: {name} is a classifier, but lacks {missing[0]}. Training starts a new head.")


def has_saved_score_head(config: ModelConfig) -> bool:
    """Whether a model or adapter already is a reward model or classifier; otherwise its score head will be new."""
    if is_adapter(config.model_name_or_path):
        return adapter_task(config.model_name_or_path) == "SEQ_CLS"
    return is_classifier(load_config(config.model_name_or_path, trust_remote_code=config.trust_remote_code))

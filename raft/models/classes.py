"""Choose the transformers class for a checkpoint, and find the parts of a vision-language model unused by text."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Any

import transformers
from transformers.modeling_layers import GenericForSequenceClassification

from raft.core.internals.of_transformers import from_config, share_weight_names
from raft.models.adapter_settings import (
    ADAPTER_WEIGHTS,
)
from raft.models.model_files import shapes

OTHER_HEADS = {
    "ctrl": "CTRLForSequenceClassification",
    "modernbert-decoder": "ModernBertDecoderForSequenceClassification",
}
"""Decoders whose own classifier has no ``score`` layer, which critics need."""


def model_class(auto_class: Any, config: Any) -> Any:
    """Return the class that loads a whole checkpoint for the task of ``auto_class``.

    ``AutoModelForCausalLM`` refuses a vision-language model or drops its vision weights, and many language models have
    no classifier in transformers. If stored weights were trained on the auto class's own model, that class is kept.
    """
    if auto_class is transformers.AutoModelForCausalLM and is_multimodal(config):
        is_text_only = (
            stored_weights_lack("language_model") and type(config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING
        )
        return auto_class if is_text_only else transformers.AutoModelForImageTextToText
    if auto_class is not transformers.AutoModelForSequenceClassification:
        return auto_class
    other_head = OTHER_HEADS.get(config.model_type)
    lacks_score_head = other_head is not None and config.architectures != [other_head]
    has_trained_own_head = any("classifier." in name for name in stored_weight_names())
    if has_classifier(config) and (has_trained_own_head or not lacks_score_head):
        return auto_class
    config_class = config.__class__
    is_language_model = config_class in transformers.MODEL_FOR_CAUSAL_LM_MAPPING or is_multimodal(config)
    if is_language_model and config_class in transformers.MODEL_MAPPING:
        return _make_classifier_class(config_class)
    return auto_class


def has_classifier(config: Any) -> bool:
    """Whether ``AutoModelForSequenceClassification`` has a class for a configuration, or the remote code has one."""
    remote_classes = getattr(config, "auto_map", None) or {}
    built_in = transformers.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING
    return type(config) in built_in or "AutoModelForSequenceClassification" in remote_classes


def was_saved_by_remote_class(settings: Mapping[str, Any], auto_class: str) -> bool:
    """Whether the weights were saved by the remote-code class that ``auto_map`` lists for ``auto_class``."""
    auto_map = settings.get("auto_map")
    name = str(auto_map.get(auto_class)).rpartition(".")[2] if isinstance(auto_map, dict) else None
    return [name] == settings.get("architectures")


def needs_remote_code(config: Any) -> bool:
    """Whether a classifier's class exists only in remote code. transformers would silently use a built-in class."""
    is_remote_class = was_saved_by_remote_class(vars(config), "AutoModelForSequenceClassification")
    return is_remote_class and not hasattr(transformers, config.architectures[0])


def is_classifier(config: Any) -> bool:
    """Whether a configuration was saved with the weights of a sequence classifier."""
    is_named = any("SequenceClassification" in name for name in config.architectures or [])
    return is_named or was_saved_by_remote_class(vars(config), "AutoModelForSequenceClassification")


@cache
def _make_classifier_class(config_class: Any) -> type:
    """Make the usual classifier for a configuration class: its body, and a ``score`` layer on the last token."""
    body: Any = transformers.MODEL_MAPPING[config_class]
    pretrained_class = next(parent for parent in body.__mro__ if parent.__name__.endswith("PreTrainedModel"))
    members = {
        "__module__": body.__module__,  # transformers reads its source for the kernels that it supports
        "config_class": config_class,
        "base_model_prefix": body.base_model_prefix or "model",
        "from_config": classmethod(from_config),
    }
    name = (
        config_class.__name__.removesuffix("Config")
        + "Score" * (config_class.model_type in OTHER_HEADS)
        + "ForSequenceClassification"
    )
    share_weight_names(config_class.__name__.removesuffix("Config") + "ForConditionalGeneration", name)
    return type(name, (GenericForSequenceClassification, pretrained_class), members)


def is_multimodal(config: Any) -> bool:
    """Whether a configuration is that of a language model with an encoder for images."""
    has_text_config = config.get_text_config() is not config and not config.is_encoder_decoder
    return has_text_config and type(config) in transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING


def other_modalities(model: Any) -> list[str]:
    """Name the modules and parameters of a vision-language model that text never reaches."""
    if not is_multimodal(model.config):
        return []
    text_modules = (model.get_decoder(), model.get_input_embeddings(), model.get_output_embeddings())
    used = {p for part in (*text_modules, getattr(model, "score", None)) if part is not None for p in part.parameters()}

    def unused(module: Any, path: str) -> list[str]:
        if used.isdisjoint(module.parameters()):
            return [path.rstrip(".")] if [*module.parameters()] else []
        direct = [path + name for name, parameter in module.named_parameters(recurse=False) if parameter not in used]
        return direct + [
            unused_name for name, child in module.named_children() for unused_name in unused(child, f"{path}{name}.")
        ]

    return unused(model, "")


def freeze_other_modalities(model: Any) -> Any:
    """Freeze the parameters that text never reaches: weight decay would shrink them, and Adam would store moments."""
    unused_prefixes = tuple(f"{name}." for name in other_modalities(model))
    for name, parameter in model.named_parameters():
        if f"{name}.".startswith(unused_prefixes) and not is_stored_weight(name):
            parameter.requires_grad_(False)
    return model


def as_base_of(adapter: str) -> AbstractContextManager[None]:
    """In this block, load the base with the model class that the adapter was trained on, such as a text-only class."""
    file = Path(adapter) / ADAPTER_WEIGHTS
    return matching_stored_weights(shapes(file) if file.is_file() else ())


_TRAINED_NAMES: ContextVar[frozenset[str]] = ContextVar("trained", default=frozenset())


@contextmanager
def matching_stored_weights(names: Iterable[str]) -> Iterator[None]:
    """Fit the models that are loaded or adapted in this block to the trained weights with these names."""
    token = _TRAINED_NAMES.set(frozenset(names))
    try:
        yield
    finally:
        _TRAINED_NAMES.reset(token)


def stored_weight_names() -> frozenset[str]:
    """Return the names of the stored weights; none for a new run."""
    return _TRAINED_NAMES.get()


def is_stored_weight(name: str) -> bool:
    """Whether a weight is stored. Reward models and critics store their weights under the prefix ``model.``."""
    return not _TRAINED_NAMES.get().isdisjoint((name, f"model.{name}"))


def stored_weights_lack(part: str) -> bool:
    """Whether stored weights exist, and no name among them contains ``part``."""
    names = _TRAINED_NAMES.get()
    return bool(names) and not any(part in name for name in names)


def has_lost_head() -> bool:
    """Whether the stored weights of full fine-tuning lack ``lm_head``. ZeRO-3 drops a head that is declared tied."""
    return stored_weights_lack("lm_head.") and stored_weights_lack(".lora_")

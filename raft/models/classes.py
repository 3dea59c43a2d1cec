"""Choose the transformers class for a model's files, and the parts of the model that training changes.

A vision-language model keeps its vision weights, but training freezes them. A language model for which transformers has
no classifier gets a generated classifier class.

A model must sometimes fit *stored weights*: those of a saved adapter, or of the checkpoint that a run resumes from.
Another program or an earlier version of the toolkit may have trained other layers than a new run would. Inside
:func:`matching_stored_weights`, the names of the stored weights therefore decide the class and the trained layers.
"""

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

_CLASSIFIERS_WITHOUT_SCORE = {
    "ctrl": "CTRLForSequenceClassification",
    "modernbert-decoder": "ModernBertDecoderForSequenceClassification",
}
"""Model types whose classifier in transformers has no ``score`` layer, which critics need."""


_STORED_NAMES: ContextVar[frozenset[str]] = ContextVar("trained", default=frozenset())


@contextmanager
def matching_stored_weights(names: Iterable[str]) -> Iterator[None]:
    """Fit the models that are loaded or adapted in this block to the trained weights with these names."""
    token = _STORED_NAMES.set(frozenset(names))
    try:
        yield
    finally:
        _STORED_NAMES.reset(token)


def as_base_of(adapter: str) -> AbstractContextManager[None]:
    """In this block, load the base with the model class that the adapter was trained on, such as a text-only class."""
    file = Path(adapter) / ADAPTER_WEIGHTS
    return matching_stored_weights(shapes(file) if file.is_file() else ())


def stored_weight_names() -> frozenset[str]:
    """Return the names of the stored weights; none for a new run."""
    return _STORED_NAMES.get()


def is_stored_weight(name: str) -> bool:
    """Whether a weight is stored. Reward models and critics store their weights under the prefix ``model.``."""
    return not _STORED_NAMES.get().isdisjoint((name, f"model.{name}"))


def stored_weights_lack(part: str) -> bool:
    """Whether there are stored weights, and none has ``part`` in its name. Always False for a new run."""
    names = _STORED_NAMES.get()
    return bool(names) and not any(part in name for name in names)


def has_lost_head() -> bool:
    """Whether the stored weights come from full fine-tuning in which ``lm_head`` was tied to the embeddings.

    Such a checkpoint has no LoRA matrices, and stores the tied weight only under the name of the embeddings.
    """
    return stored_weights_lack("lm_head.") and stored_weights_lack(".lora_")


def model_class(auto_class: Any, config: Any) -> Any:
    """Return the class that loads all weights of a model for the task of ``auto_class``."""
    if auto_class is transformers.AutoModelForSequenceClassification:
        return _classifier_class(config)
    if auto_class is not transformers.AutoModelForCausalLM or not is_multimodal(config):
        return auto_class
    # AutoModelForCausalLM refuses a vision-language model or drops its vision weights. Use it only if the stored
    # weights were trained without the vision part: their names have "model.layers", not "model.language_model.layers".
    is_text_only = stored_weights_lack("language_model") and type(config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING
    return auto_class if is_text_only else transformers.AutoModelForImageTextToText


def _classifier_class(config: Any) -> Any:
    """Return the auto class if it has a suitable classifier. Otherwise, generate a class for a language model."""
    auto_class = transformers.AutoModelForSequenceClassification
    if has_classifier(config) and not _needs_score_layer(config):
        return auto_class

    config_class = config.__class__
    is_language_model = config_class in transformers.MODEL_FOR_CAUSAL_LM_MAPPING or is_multimodal(config)
    if is_language_model and config_class in transformers.MODEL_MAPPING:
        return _make_classifier_class(config_class)
    return auto_class


def _needs_score_layer(config: Any) -> bool:
    """Whether a generated class must replace a built-in classifier, because that has no ``score`` layer."""
    built_in_class = _CLASSIFIERS_WITHOUT_SCORE.get(config.model_type)
    if built_in_class is None:  # most models
        return False
    if config.architectures == [built_in_class]:  # the model's files were saved from that class
        return False
    has_stored_head = any("classifier." in name for name in stored_weight_names())  # trained on the built-in class
    return not has_stored_head


def has_classifier(config: Any) -> bool:
    """Whether ``AutoModelForSequenceClassification`` has a class for a configuration, or the remote code has one."""
    remote_classes = getattr(config, "auto_map", None) or {}
    built_in = transformers.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING
    return type(config) in built_in or "AutoModelForSequenceClassification" in remote_classes


def was_saved_by_remote_class(settings: Mapping[str, Any], auto_class: str) -> bool:
    """Whether the weights were saved by the remote-code class that config.json lists for ``auto_class``.

    For example, ``auto_map`` has "modeling_x.XForRewards" for that auto class, and ``architectures`` is
    ["XForRewards"].
    """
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
    family = config_class.__name__.removesuffix("Config")
    name = f"{family}ForSequenceClassification"
    if config_class.model_type in _CLASSIFIERS_WITHOUT_SCORE:  # transformers has a class of that name
        name = f"{family}ScoreForSequenceClassification"
    share_weight_names(f"{family}ForConditionalGeneration", name)  # so that it can load a vision-language model
    return type(name, (GenericForSequenceClassification, pretrained_class), members)


def is_multimodal(config: Any) -> bool:
    """Whether a configuration is that of a language model with an encoder for images."""
    has_text_config = config.get_text_config() is not config and not config.is_encoder_decoder
    return has_text_config and type(config) in transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING


def other_modalities(model: Any) -> list[str]:
    """Name the parts of a vision-language model that text never reaches, such as ``model.vision_tower``."""
    if not is_multimodal(model.config):
        return []
    text_modules = [model.get_decoder(), model.get_input_embeddings(), model.get_output_embeddings()]
    text_modules.append(getattr(model, "score", None))
    text_weights = {weight for module in text_modules if module is not None for weight in module.parameters()}

    def unused_in(module: Any, prefix: str) -> Iterator[str]:
        """Name the module itself if text uses none of its weights. Otherwise, name its unused parts."""
        if text_weights.isdisjoint(module.parameters()):
            if [*module.parameters()]:  # skip modules without weights, such as activations
                yield prefix.rstrip(".")
            return
        for name, weight in module.named_parameters(recurse=False):
            if weight not in text_weights:
                yield prefix + name
        for name, child in module.named_children():
            yield from unused_in(child, f"{prefix}{name}.")

    return [*unused_in(model, "")]


def freeze_other_modalities(model: Any) -> Any:
    """Freeze the parameters that text never reaches: weight decay would shrink them, and Adam would store moments."""
    unused_prefixes = tuple(f"{name}." for name in other_modalities(model))
    for name, parameter in model.named_parameters():
        if f"{name}.".startswith(unused_prefixes) and not is_stored_weight(name):
            parameter.requires_grad_(False)
    return model

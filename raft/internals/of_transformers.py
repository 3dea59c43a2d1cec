"""Everything that depends on non-public or renamed parts of transformers. Importing it does not import torch.

* ``config._attn_implementation``: there is no getter, and the setter validates the model at every call.
* The name of the cache, and the kinds of its layers: the sampler joins, repeats and removes their rows.
* ``load_balancing_loss_func``: models add it only to their own next-token loss.
* ``_weight_conversions``: saving would undo the conversions of loading.
* ``_from_config``, ``conversion_mapping``: to build a classifier that no auto class knows.
* ``_is_stateful``, ``_hf_peft_config_loaded``, ``_checkpoint_conversion_mapping``: facts without a public name.
* ``unset_hf_deepspeed_config``: the only way to end sharded loading; ``_hf_deepspeed_config_weak_ref`` pauses it.
* ``use_gqa_in_sdpa``: it hands grouped keys to torch even where only the quadratic kernel takes them.
* ``_encode_plus``: unless a tokenizer overrides it, its backend gives the same IDs in two thirds of the time.
* ``chat_template_utils.datetime``: templates that print the date must render the same text when a run resumes.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any


def attention_name(config: Any) -> str:
    """Return the attention implementation that a model uses, such as ``sdpa``."""
    return str(config._attn_implementation)


@contextmanager
def attention_replaced(config: Any, name: str, function: Callable[..., Any]) -> Iterator[None]:
    """Run the model of a configuration with another attention function."""
    from transformers import AttentionInterface

    outer: Any = AttentionInterface().get(name)
    AttentionInterface.register(name, function)
    before, config._attn_implementation = config._attn_implementation, name
    try:
        yield
    finally:
        config._attn_implementation = before
        AttentionInterface.register(name, outer)  # the table is global, and the function may hold a KV cache


CACHE_NAMES = ("cache", "past_key_values", "cache_params", "state")


def cache_of(output: Any) -> Any:
    """Return the cache in the output of a forward pass, or None."""
    return next((getattr(output, name) for name in CACHE_NAMES if hasattr(output, name)), None)


def cache_argument(model: Any, value: Any) -> dict[str, Any]:
    """Name a cache as a model's forward pass does: ``cache`` from transformers 5.27 on, but not in its own code."""
    from transformers.modeling_outputs import CausalLMOutputWithPast

    names = [*_parameters(unwrapped(model).__class__), *CausalLMOutputWithPast.__dataclass_fields__]
    return {next(name for name in names if name in CACHE_NAMES): value}


def accepted(model: Any, **arguments: Any) -> dict[str, Any]:
    """Keep the arguments that a model's forward pass names; a wrapper, which names no input, takes all."""
    names = _parameters(unwrapped(model).__class__)
    return {name: value for name, value in arguments.items() if name in names or "input_ids" not in names}


def unwrapped(model: Any) -> Any:
    """Return the model inside DeepSpeed's engine and peft's wrapper."""
    model = getattr(model, "module", model)
    return model.get_base_model() if hasattr(model, "get_base_model") else model


@cache
def _parameters(kind: Any) -> tuple[str, ...]:
    return tuple(inspect.signature(kind.forward).parameters) if hasattr(kind, "forward") else ()


_JOINABLE = {
    "DynamicLayer", "DynamicSlidingWindowLayer", "DummyLayer", "LinearAttentionLayer",
    "LinearAttentionAndFullAttentionLayer", "LinearAttentionAndSlidingWindowAttentionLayer",
}  # fmt: skip


def join_caches(caches: Sequence[Any]) -> Any:
    """Append the rows of shorter caches to the first one: states as they are, the KV cache padded on the left.

    Raises:
        TypeError: for a cache with other contents.
    """
    import torch

    if type(caches[0]).__name__ != "DynamicCache" or {type(one).__name__ for one in caches[0].layers} - _JOINABLE:
        raise TypeError(f"cannot join the rows of {caches[0]}")
    for layers in zip(*(one.layers for one in caches), strict=True):
        for name in ("keys", "values"):
            if (longest := getattr(layers[0], name, None)) is not None:
                parts = [getattr(layer, name) for layer in layers]
                parts = [torch.nn.functional.pad(x, (0, 0, longest.shape[-2] - x.shape[-2], 0)) for x in parts]
                setattr(layers[0], name, torch.cat(parts))
        for name in ("conv_states", "recurrent_states"):
            for key, state in (states := getattr(layers[0], name, {})).items():
                if state is not None:
                    states[key] = torch.cat([getattr(layer, name)[key] for layer in layers])
    return caches[0]


def from_config(kind: Any, config: Any, *, trust_remote_code: bool = False, **options: Any) -> Any:
    """Do for a model class what ``from_config`` does for an auto class."""
    return kind._from_config(config, **options)


def kv_layer_types() -> tuple[type, ...]:
    """List the cache layers that hold a KV cache, or (DummyLayer) use that of another layer."""
    from transformers import cache_utils

    names = ("DynamicLayer", "DynamicSlidingWindowLayer", "DynamicIndexedLayer", "DummyLayer")
    return tuple(getattr(cache_utils, name) for name in names if hasattr(cache_utils, name))


def has_recurrent_layers(config: Any) -> bool:
    """Whether a configuration lists layers with other state than a KV cache."""
    from transformers import cache_utils

    kinds: dict[str, type] = getattr(cache_utils, "DYNAMIC_LAYER_TYPE_MAPPING", {})
    named = getattr(config.get_text_config(), "layer_types", None) or ()
    return any(kinds[name] not in kv_layer_types() for name in named if name in kinds)


def is_stateful(config: Any) -> bool:
    """Whether transformers marks the models of a configuration as recurrent, unless it lists only attention layers."""
    from transformers import MODEL_FOR_CAUSAL_LM_MAPPING

    if {*(getattr(config, "layer_types", None) or ())} == {"full_attention"}:  # the dense models of a hybrid family
        return False
    return bool(getattr(MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), None), "_is_stateful", False))


def has_attached_adapter(model: Any) -> bool:
    """Whether ``from_pretrained`` found an adapter, and attached it to its base model."""
    return bool(getattr(model, "_hf_peft_config_loaded", False))


def renamed_weights(model: Any) -> Any:
    """Return the patterns that map names in a model's files to those of its modules, or None."""
    return getattr(model, "_checkpoint_conversion_mapping", None)


@contextmanager
def deepspeed_settings(settings: Mapping[str, Any]) -> Iterator[None]:
    """Make ``from_pretrained`` follow DeepSpeed's settings in this block."""
    from transformers.integrations.deepspeed import HfDeepSpeedConfig, unset_hf_deepspeed_config

    active = HfDeepSpeedConfig(dict(settings))  # transformers has only a weak reference
    try:
        yield
    finally:
        unset_hf_deepspeed_config()
        del active


@contextmanager
def without_deepspeed_settings() -> Iterator[None]:
    """Make ``from_pretrained`` load a full model in this block, also within :func:`deepspeed_settings`."""
    from transformers.integrations import deepspeed

    active, deepspeed._hf_deepspeed_config_weak_ref = deepspeed._hf_deepspeed_config_weak_ref, None
    try:
        yield
    finally:
        deepspeed._hf_deepspeed_config_weak_ref = active


@cache
def avoid_quadratic_attention() -> None:
    """Make transformers repeat grouped keys where CUDA has no FlashAttention: in fp32, and before Ampere.

    The memory-efficient kernel takes no groups, so torch would store the attention weights of every layer.
    """
    import torch
    from transformers.integrations import sdpa_attention

    may_group = sdpa_attention.use_gqa_in_sdpa

    def groups(mask: Any, key: Any, *others: Any) -> bool:
        lacks_flash = key.is_cuda and (key.dtype.itemsize > 2 or torch.cuda.get_device_capability() < (8, 0))
        return not lacks_flash and may_group(mask, key, *others)

    sdpa_attention.use_gqa_in_sdpa = groups


def set_template_clock(clock: type) -> None:
    """Replace ``datetime`` for chat templates."""
    from transformers.utils import chat_template_utils

    chat_template_utils.datetime = clock


def load_balancing_loss(model: Any) -> Callable[..., Any] | None:
    """Return a mixture's own function of (router logits, experts, experts per token, mask), or None."""
    return getattr(inspect.getmodule(type(model)), "load_balancing_loss_func", None)


def forget_conversions(model: Any) -> None:
    """Save a model in the usual layout of its class, not in the quantised or renamed one that it was loaded from."""
    model._weight_conversions = None


def share_weight_names(source: str, target: str) -> None:
    """Let the model class ``target`` read the files of the class ``source``, whose tensors may have older names."""
    from transformers import conversion_mapping

    if conversions := conversion_mapping.get_checkpoint_conversion_mapping(source):
        conversion_mapping.register_checkpoint_conversion_mapping(target, conversions, overwrite=True)


def token_ids(tokenizer: Any, texts: list[str]) -> list[list[int]]:
    """Tokenise texts without adding special tokens; without computing offsets, if the tokenizer's backend suffices."""
    kind: Any = type(tokenizer)
    if _is_plain_tokenizer(kind) and not tokenizer.split_special_tokens:
        backend = tokenizer.backend_tokenizer
        if not (backend.truncation or backend.padding or backend.encode_special_tokens):  # left by other calls
            return [one.ids for one in backend.encode_batch_fast(texts, add_special_tokens=False)]
    ids: list[list[int]] = tokenizer(texts, add_special_tokens=False).input_ids
    return ids


@cache
def _is_plain_tokenizer(kind: Any) -> bool:
    from transformers import PreTrainedTokenizerFast as Plain

    methods = ("__call__", "_encode_plus", "_convert_encoding")
    return all(hasattr(Plain, name) and getattr(kind, name, None) is getattr(Plain, name) for name in methods)

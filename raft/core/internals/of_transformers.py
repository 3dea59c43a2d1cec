"""Everything that depends on non-public or renamed parts of transformers. Importing it does not import torch.

The functions are independent of each other. A *conversion* is a renaming or reshaping that transformers applies to a
file's tensors when it loads them, such as stacking the experts of a layer. A *layout* is the names and shapes that the
tensors have in the files. *Hub kernels* are compiled kernels that transformers downloads with the package ``kernels``.

The non-public parts, and why they are needed:

* ``config._attn_implementation`` has no public getter, and its public setter validates the model at every call.
* The KV cache has several names and kinds of layers. The sampler joins, repeats and removes the rows of a cache.
* ``load_balancing_loss_func`` is called directly, because a model adds it only to its own next-token loss.
* ``_weight_conversions`` would make saving undo the conversions of loading. Saving by shards undoes them itself.
* ``revert_weight_conversion`` maps a loaded model's weights back to the names and the layout of its files.
* ``_keys_to_ignore_on_load_unexpected`` names the tensors that loading skips silently.
* ``_from_config`` and ``conversion_mapping`` are needed to build a classifier that no auto class knows.
* ``_is_stateful``, ``_hf_peft_config_loaded`` and ``_checkpoint_conversion_mapping`` have no public names.
* ``unset_hf_deepspeed_config`` is the only way to end sharded loading, and ``_hf_deepspeed_config_weak_ref`` pauses it.
* ``use_gqa_in_sdpa`` passes grouped keys to torch even where only the kernel with quadratic memory accepts them.
* If a tokenizer does not override ``_encode_plus``, its backend gives the same IDs in two thirds of the time.
* ``chat_template_utils.datetime`` gives templates the date, which must stay the same when a run resumes.
* ``is_kernels_available`` caches its answer, and ``config._experts_implementation`` has no public getter.
"""

import inspect
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any

from raft.core.internals.fast_tokenizing import encoded
from raft.core.internals.patching import hidden_package

# From version 5.25 on, transformers downloads kernels from the hub and runs them, unless this variable is 0.
HUB_KERNELS_VARIABLE = "USE_HUB_KERNELS"


def registered_configs() -> dict[str, Any]:
    """Return the table in which ``AutoConfig.register`` puts classes, by model type. These override built-in ones."""
    from transformers import CONFIG_MAPPING

    table: dict[str, Any] = CONFIG_MAPPING._extra_content
    return table


def attention_name(config: Any) -> str:
    """Return the attention implementation that a model uses, such as ``sdpa``."""
    return str(config._attn_implementation)


@contextmanager
def attention_replaced(config: Any, name: str, function: Callable[..., Any]) -> Iterator[None]:
    """Make the model that has this ``config`` use another attention function, registered as ``name``."""
    from transformers import AttentionInterface

    previous_function: Any = AttentionInterface().get(name)
    previous_name = config._attn_implementation
    AttentionInterface.register(name, function)
    config._attn_implementation = name
    try:
        yield
    finally:
        config._attn_implementation = previous_name
        # The registry is global. It would keep the function alive, and with it any KV cache that it refers to.
        AttentionInterface.register(name, previous_function)


@contextmanager
def without_downloaded_kernels(attention: str | None = None) -> Iterator[None]:
    """Build or load models in this block as if the package ``kernels`` were missing, unless the user wants it.

    transformers requires that package, and some of its downloads ignore ``USE_HUB_KERNELS``: those for a missing
    FlashAttention, for RWKV, and for several formats of quantised weights.

    Args:
        attention: the requested attention implementation. A repository name asks for that hub kernel.
    """
    # Hide the package only after transformers has looked for it. Otherwise the user's own models would lose it too.
    can_hide = "transformers.integrations.hub_kernels" in sys.modules
    with hub_kernels_off():
        if wants_hub_kernels() or "/" in (attention or "") or not can_hide:
            yield
            return
        from transformers.utils import is_kernels_available

        clear_cache = getattr(is_kernels_available, "cache_clear", lambda: None)
        clear_cache()
        try:
            with hidden_package("kernels"):
                yield
        finally:
            clear_cache()


def keep_grouped_experts(model: Any) -> None:
    """Run the experts with ``grouped_mm``, the kernel that the memory plan assumes.

    On a GPU, the default of transformers 5.27 may copy an expert's weights for each token, as in every CUDA graph on
    cards before Hopper.
    """
    if getattr(model.config, "_experts_implementation", None) == "auto":
        model.set_experts_implementation("grouped_mm")


CACHE_NAMES = ("cache", "past_key_values", "cache_params", "state")


def cache_of(output: Any) -> Any:
    """Return the cache in the output of a forward pass, or None."""
    for name in CACHE_NAMES:
        if hasattr(output, name):
            return getattr(output, name)
    return None


def cache_argument(model: Any, value: Any) -> dict[str, Any]:
    """Return the keyword argument that passes a cache to a model's forward pass, such as ``{"cache": value}``.

    transformers calls it ``cache`` from 5.27 on, but a model with remote code may keep an older name.
    """
    from transformers.modeling_outputs import CausalLMOutputWithPast

    # Prefer the model's own parameter, and fall back to the name that the installed transformers uses.
    names = [*_forward_parameters(unwrapped(model).__class__), *CausalLMOutputWithPast.__dataclass_fields__]
    return {next(name for name in names if name in CACHE_NAMES): value}


def accepted_arguments(model: Any, **arguments: Any) -> dict[str, Any]:
    """Keep the arguments that a model's forward pass has parameters for."""
    names = _forward_parameters(unwrapped(model).__class__)
    if "input_ids" not in names:  # a wrapper that passes all its arguments on
        return arguments
    return {name: value for name, value in arguments.items() if name in names}


def unwrapped(model: Any) -> Any:
    """Return the model inside DeepSpeed's engine and peft's wrapper."""
    model = getattr(model, "module", model)
    if hasattr(model, "get_base_model"):
        return model.get_base_model()
    return model


@cache
def _forward_parameters(model_class: Any) -> tuple[str, ...]:
    """List the names of the parameters of a class's forward pass."""
    if not hasattr(model_class, "forward"):
        return ()
    return tuple(inspect.signature(model_class.forward).parameters)


_JOINABLE_LAYERS = {
    "DynamicLayer", "DynamicSlidingWindowLayer", "DummyLayer", "LinearAttentionLayer",
    "LinearAttentionAndFullAttentionLayer", "LinearAttentionAndSlidingWindowAttentionLayer",
}  # fmt: skip


def join_caches(caches: Sequence[Any]) -> Any:
    """Append the rows of the other caches to the first one, which must have the most tokens, and return it.

    Shorter KV caches are padded on the left. The states of recurrent layers have a fixed size, and need no padding.

    Raises:
        TypeError: for a cache with other contents.
    """
    first = caches[0]
    if type(first).__name__ != "DynamicCache" or any(
        type(layer).__name__ not in _JOINABLE_LAYERS for layer in first.layers
    ):
        raise TypeError(f"cannot join the rows of {first}")
    for layers in zip(*(kv_cache.layers for kv_cache in caches), strict=True):
        _join_layers(layers)
    return first


def _join_layers(layers: Sequence[Any]) -> None:
    """Append the rows of the other cache layers to the first one."""
    import torch

    first = layers[0]
    for name in ("keys", "values"):  # (rows, heads, tokens, head size)
        if getattr(first, name, None) is None:
            continue
        parts = [getattr(layer, name) for layer in layers]
        num_tokens = parts[0].shape[-2]
        # The padding is (0, 0) for the head size, and (missing tokens, 0) before and after the tokens.
        padded = [torch.nn.functional.pad(part, (0, 0, num_tokens - part.shape[-2], 0)) for part in parts]
        setattr(first, name, torch.cat(padded))
    for name in ("conv_states", "recurrent_states"):
        states = getattr(first, name, {})
        for key, state in states.items():
            if state is not None:
                states[key] = torch.cat([getattr(layer, name)[key] for layer in layers])


def from_config(kind: Any, config: Any, *, trust_remote_code: bool = False, **options: Any) -> Any:
    """Build a model of the class ``kind`` with random weights.

    This stands in for the ``from_config`` that only auto classes have. It ignores their ``trust_remote_code``.
    """
    return kind._from_config(config, **options)


def kv_layer_types() -> tuple[type, ...]:
    """List the classes of cache layers that have a KV cache. A ``DummyLayer`` uses another layer's cache."""
    from transformers import cache_utils

    names = ("DynamicLayer", "DynamicSlidingWindowLayer", "DynamicIndexedLayer", "DummyLayer")
    return tuple(getattr(cache_utils, name) for name in names if hasattr(cache_utils, name))


def has_recurrent_layers(config: Any) -> bool:
    """Whether the ``layer_types`` of a configuration include one with other state than a KV cache."""
    from transformers import cache_utils

    layer_classes: dict[str, type] = getattr(cache_utils, "DYNAMIC_LAYER_TYPE_MAPPING", {})
    layer_types = getattr(config.get_text_config(), "layer_types", None) or ()
    return any(layer_classes[name] not in kv_layer_types() for name in layer_types if name in layer_classes)


def is_stateful(config: Any) -> bool:
    """Whether transformers marks a configuration's model class as recurrent. This needs no ``layer_types``."""
    from transformers import MODEL_FOR_CAUSAL_LM_MAPPING

    # The mark applies to a whole family, but some models of a hybrid family have only attention layers.
    layer_types = getattr(config, "layer_types", None) or ()
    if set(layer_types) == {"full_attention"}:
        return False
    model_class = MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), None)
    return bool(getattr(model_class, "_is_stateful", False))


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

    active = HfDeepSpeedConfig(dict(settings))  # keep it alive: transformers holds only a weak reference
    try:
        yield
    finally:
        unset_hf_deepspeed_config()
        del active


@contextmanager
def without_deepspeed_settings() -> Iterator[None]:
    """Make ``from_pretrained`` load a full model in this block, also within :func:`deepspeed_settings`."""
    from transformers.integrations import deepspeed

    active = deepspeed._hf_deepspeed_config_weak_ref
    deepspeed._hf_deepspeed_config_weak_ref = None
    try:
        yield
    finally:
        deepspeed._hf_deepspeed_config_weak_ref = active


@cache
def avoid_quadratic_attention() -> None:
    """Make transformers copy grouped keys for each query head where CUDA has no FlashAttention. Patches only once.

    That is the case in fp32, and on cards before Ampere. torch's memory-efficient kernel does not accept grouped keys,
    so torch would use its plain kernel, which stores a matrix of tokens x tokens for every head of every layer.
    """
    import torch
    from transformers.integrations import sdpa_attention

    original_use_gqa = sdpa_attention.use_gqa_in_sdpa

    def use_gqa(mask: Any, key: Any, *others: Any) -> bool:
        lacks_flash = key.is_cuda and (key.dtype.itemsize > 2 or torch.cuda.get_device_capability() < (8, 0))
        return not lacks_flash and original_use_gqa(mask, key, *others)

    sdpa_attention.use_gqa_in_sdpa = use_gqa


def set_template_clock(clock: type) -> None:
    """Replace ``datetime`` for chat templates."""
    from transformers.utils import chat_template_utils

    chat_template_utils.datetime = clock


def load_balancing_loss(model: Any) -> Callable[..., Any] | None:
    """Return the load-balancing loss of a mixture of experts, or None if its module defines none.

    The function takes the router logits, the number of experts, the number of experts per token, and a mask.
    """
    return getattr(inspect.getmodule(type(model)), "load_balancing_loss_func", None)


def forget_conversions(model: Any) -> None:
    """Save a model in the usual layout of its class, not in the quantised or renamed one that it was loaded from."""
    model._weight_conversions = None


def saved_weights(model: Any) -> dict[str, Any]:
    """Return the parameters and buffers that ``save_pretrained`` writes, by name, without tied copies."""
    state, ignored = model.state_dict(keep_vars=True), model._keys_to_ignore_on_save or ()
    # A tensor with several names is saved under only one. Tied copies such as lm_head.weight sort last, so the name of
    # the input embeddings wins.
    saved_name: dict[int, str] = {}
    for name in sorted(state, key=lambda name: name in model.all_tied_weights_keys):
        saved_name.setdefault(id(state[name]), name)
    return {name: weight for name, weight in state.items() if saved_name[id(weight)] == name and name not in ignored}


def loads_sharded() -> bool:
    """Whether ``from_pretrained`` would now divide a model over the ranks."""
    from transformers.integrations import is_deepspeed_zero3_enabled

    return bool(is_deepspeed_zero3_enabled())


def share_weight_names(source: str, target: str) -> None:
    """Let the model class ``target`` read the files of the class ``source``, whose tensors may have older names."""
    from transformers import conversion_mapping

    if conversions := conversion_mapping.get_checkpoint_conversion_mapping(source):
        conversion_mapping.register_checkpoint_conversion_mapping(target, conversions, overwrite=True)


def token_ids(tokenizer: Any, texts: list[str]) -> list[list[int]]:
    """Tokenise texts without adding special tokens.

    If possible, this calls the tokenizer's backend directly, which saves the time of computing character offsets.
    """
    tokenizer_class: Any = type(tokenizer)
    if _is_plain_tokenizer(tokenizer_class) and not tokenizer.split_special_tokens:
        backend = tokenizer.backend_tokenizer
        # Earlier calls of the tokenizer leave their options set in the backend.
        if not (backend.truncation or backend.padding or backend.encode_special_tokens):
            return encoded(backend, texts)
    ids: list[list[int]] = tokenizer(texts, add_special_tokens=False).input_ids
    return ids


@cache
def _is_plain_tokenizer(tokenizer_class: Any) -> bool:
    """Whether a tokenizer class encodes with the methods of ``PreTrainedTokenizerFast``, and overrides none."""
    from transformers import PreTrainedTokenizerFast as Plain

    methods = ("__call__", "_encode_plus", "_convert_encoding")
    return all(
        hasattr(Plain, name) and getattr(tokenizer_class, name, None) is getattr(Plain, name) for name in methods
    )


def layer_in_files(model: Any, weights: dict[str, Any]) -> dict[str, Any]:
    """Convert the weights of a layer, all in one call, to the names and the layout of a model's files."""
    from transformers.core_model_loading import revert_weight_conversion

    return {name: tensor.contiguous() for name, tensor in revert_weight_conversion(model, weights).items()}


def as_in_files(model: Any, weights: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Apply :func:`layer_in_files` lazily to each single weight. Stacked experts may yield one tensor per expert."""
    for name, weight in weights:
        yield from layer_in_files(model, {name: weight}).items()


def ignored_in_files(model: Any, name: str) -> bool:
    """Whether a model declares that it does not load this tensor."""
    return any(re.search(pattern, name) for pattern in model._keys_to_ignore_on_load_unexpected or ())


def drop_unused_conversions(model: Any) -> None:
    """Keep saving from undoing a conversion that loading never made, which would give tensors unknown names."""
    if conversions := getattr(model, "_weight_conversions", None):
        model._weight_conversions = [conversion for conversion in conversions if conversion.was_used()]


def keeps_layout(model: Any) -> bool:
    """Whether a model is saved in the layout that it was loaded from, and not in the usual one of its class."""
    return getattr(model, "_weight_conversions", ()) is not None


def adopt_layout(model: Any, other: Any) -> None:
    """Make ``model`` save in the layout that ``other``, a model of the same class, was loaded from."""
    model._weight_conversions = getattr(other, "_weight_conversions", None)


def import_remote_code[T](load: Callable[[], T]) -> T:
    """Call a function that imports a model's remote code, which may have been written for transformers 4.

    Docstring constants that transformers has since removed, such as ``LLAMA_INPUTS_DOCSTRING``, are defined as "".

    Raises:
        ImportError: with a remedy, if the code needs anything else that transformers lacks.
    """
    while True:  # each failure defines one missing constant
        try:
            return load()
        except ImportError as error:
            if (error.name or "").partition(".")[0] != "transformers":
                raise
            module = sys.modules.get(error.name or "")
            match = re.match(r"cannot import name '(\w+_DOCSTRING|_\w+_FOR_DOC)'", str(error))
            if not (match and module) or hasattr(module, match[1]):
                raise ImportError(
                    f"its code needs another version of transformers ({str(error).partition(' (')[0]}), so correct "
                    "that import in a local copy of the model, or serve it from another environment"
                ) from error
            setattr(module, match[1], "")


def wants_hub_kernels() -> bool:
    """Whether the user has set ``USE_HUB_KERNELS`` to one of the values that transformers reads as true."""
    return os.environ.get(HUB_KERNELS_VARIABLE, "").lower() in ("1", "on", "true", "y", "yes")


@contextmanager
def hub_kernels_off() -> Iterator[None]:
    """Set ``USE_HUB_KERNELS=0`` in this block, unless the user has set the variable.

    The setting must not outlast the block: a model that a notebook has loaded before would then fail in ``train()``.
    """
    if HUB_KERNELS_VARIABLE in os.environ:
        yield
        return
    os.environ[HUB_KERNELS_VARIABLE] = "0"
    try:
        yield
    finally:
        os.environ.pop(HUB_KERNELS_VARIABLE, None)

"""Inspect, size and preallocate KV caches. Preallocation avoids copying the whole cache at each decode step.

A *row* is one sequence of a batch. *Width* is a row's total number of positions, and *capacity* is the number of
positions that are reserved for new tokens.
"""

from typing import Any
from weakref import WeakKeyDictionary

import torch
from transformers import Cache, DynamicLayer

from raft.core.internals.of_transformers import (
    accepted_arguments,
    cache_of,
    has_recurrent_layers,
    is_stateful,
    kv_layer_types,
    unwrapped,
)
from raft.core.memory import is_out_of_memory

KV_LAYERS = kv_layer_types()  # the classes of cache layers that hold only keys and values
_HAS_KV_CACHE: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()  # by model


class PreallocatedLayer(DynamicLayer):
    """One layer's KV cache in buffers of (rows, heads, prompt length + capacity, head size).

    Args:
        keys, values: the layer's cache after the prefill, with one row per prompt.
        rows: for each new row, the index of the prompt that it continues: [0, 0, 1, 1] for two samples per prompt.
    """

    def __init__(self, keys: torch.Tensor, values: torch.Tensor, rows: torch.Tensor, capacity: int) -> None:
        super().__init__()
        self.length, self._num_rows = keys.shape[-2], len(rows)
        self._buffers = []
        for tensor in (keys, values):
            _, heads, length, size = tensor.shape
            buffer = tensor.new_empty(len(rows), heads, length + capacity, size)
            buffer[:, :, :length] = tensor[rows]
            self._buffers.append(buffer)
        self.dtype, self.device = keys.dtype, keys.device
        self.is_initialized = True
        self._expose()

    def update(
        self, key_states: torch.Tensor, value_states: torch.Tensor, *args: Any, **kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Write new positions and return all positions written so far."""
        end = self.length + key_states.shape[-2]
        for buffer, states in zip(self._buffers, (key_states, value_states), strict=True):
            buffer[: self._num_rows, :, self.length : end] = states
        self.length = end
        return self._expose()

    def get_seq_length(self) -> int:
        """Count the positions written so far."""
        return self.length

    def batch_select_indices(self, indices: torch.Tensor) -> None:
        """Keep only the rows at ``indices``, in place. Indices may repeat, but cannot outnumber the buffers' rows."""
        target_rows = torch.arange(len(indices), device=indices.device)
        if indices.is_cpu:  # copy only the rows that move; on a GPU, finding them would force a sync
            target_rows = target_rows[indices != target_rows]
        for buffer in self._buffers:
            filled = buffer[:, :, : self.length]
            filled[target_rows] = filled.index_select(0, indices[target_rows])
        self._num_rows = len(indices)
        self._expose()

    def _expose(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Point ``keys`` and ``values`` at the filled part of the buffers, and return them."""
        keys, values = (buffer[: self._num_rows, :, : self.length] for buffer in self._buffers)
        self.keys, self.values = keys, values
        return keys, values


def is_plain_kv(cache: Cache) -> bool:
    """Whether every layer of a cache keeps all positions. Unlike :func:`has_kv_cache`, it rejects sliding windows."""
    return all(type(layer) is DynamicLayer for layer in cache.layers)


def is_recurrent(model: Any) -> bool:
    """Whether a model declares state beyond a KV cache, which padding before a text would change."""
    config = getattr(unwrapped(model), "config", None)
    return config is not None and (is_stateful(config) or has_recurrent_layers(config))


def has_kv_cache(model: Any) -> bool:
    """Whether a language model in eval mode has a KV cache and no other state. Each model is tested once.

    Only such a cache allows rows to be repeated and removed.
    """
    if model not in _HAS_KV_CACHE:
        _HAS_KV_CACHE[model] = _test_kv_cache(model)
    return _HAS_KV_CACHE[model]


def _test_kv_cache(model: Any) -> bool:
    # Remote code that does not accept logits_to_keep predates the current cache API.
    has_current_api = bool(accepted_arguments(model, logits_to_keep=1))
    if not has_current_api or is_recurrent(model):
        return False
    cache = _probe_cache(model, 2)  # any short length will do
    layers = getattr(cache, "layers", None) if isinstance(cache, Cache) else None
    if not layers:
        return False
    return all(type(layer) in KV_LAYERS for layer in layers)


@torch.no_grad()
def _probe_cache(model: Any, length: int) -> Any:
    """Return the cache after one row of ``length`` tokens; None if the model has none that works."""
    ids = torch.zeros(1, length, dtype=torch.long, device=model.get_input_embeddings().weight.device)
    try:
        return cache_of(model(input_ids=ids, use_cache=True))
    except (RuntimeError, TypeError, ValueError, AttributeError, LookupError, StopIteration) as error:
        if is_out_of_memory(error):
            raise
        return None


def measured_cache_bytes(model: Any, width: int) -> int:
    """Extrapolate the cache bytes for a row of ``width`` tokens from two short rows, ignoring sliding windows.

    For a model without a cache, return the bytes of the row's fp32 logits, which then limit the batch.
    """
    bytes_at_2, bytes_at_3 = (_bytes_in(_probe_cache(model, length)) for length in (2, 3))
    cache_size = bytes_at_2 + (bytes_at_3 - bytes_at_2) * (width - 2)
    return cache_size or 4 * width * model.config.get_text_config().vocab_size  # 4 bytes per fp32 logit


def _bytes_in(value: Any) -> int:
    """Count the bytes of all tensors in nested objects, dicts and lists, except scalars."""
    if torch.is_tensor(value):
        return value.nbytes if value.dim() else 0
    if callable(value):  # a cache may refer to a module, whose weights do not count
        return 0
    contents = getattr(value, "__dict__", value)
    if isinstance(contents, dict):
        contents = [*contents.values()]
    return sum(map(_bytes_in, contents)) if isinstance(contents, list | tuple) else 0


def expand_with_capacity(cache: Cache, rows: torch.Tensor, capacity: int) -> Cache:
    """Expand a prefill KV cache to R sequences and preallocate ``capacity`` positions.

    Args:
        cache: the cache of the prompts. A plain KV cache is emptied.
        rows: (R,), the prompt that every sequence continues.

    Returns:
        A cache of R rows. Sliding windows and linear attention are expanded, but not preallocated.
    """
    if not is_plain_kv(cache):
        cache.batch_select_indices(rows)
        return cache
    preallocated = Cache(layers=[])
    layers: list[Any] = cache.layers
    for i, layer in enumerate(layers):
        preallocated.layers.append(PreallocatedLayer(layer.keys, layer.values, rows, capacity))
        layers[i] = None  # free it now: memory never holds both copies of the whole cache
    return preallocated


def kv_heads(config: Any) -> tuple[int, int]:
    """Return the number of key-value heads and their size."""
    text = config.get_text_config()
    heads = getattr(text, "num_key_value_heads", None) or text.num_attention_heads
    return heads, getattr(text, "head_dim", None) or text.hidden_size // text.num_attention_heads


def cache_bytes(config: Any, width: int, dtype: torch.dtype) -> int:
    """Compute the KV cache bytes for a row of ``width`` tokens from a config, assuming full attention throughout."""
    heads, head_size = kv_heads(config)
    return 2 * config.get_text_config().num_hidden_layers * heads * head_size * width * dtype.itemsize  # keys, values

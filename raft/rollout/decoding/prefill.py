"""Prefill: run prompts through the model, for their next-token logits and the KV cache that decoding continues.

:func:`prefill` packs the prompts as a prefix tree if the model allows it. Otherwise it encodes their common prefix
once, or pads them. To *pack* is to join the prompts into one sequence without padding, in which a shared prefix appears
once: "a b c" and "a b d" become the *pieces* "a b", "c" and "d".

On a CPU, a large prefill is split into *parts* of a few prompts each. The prefill can take longer than decoding there,
so it reports its progress to a *listener*, such as a progress bar.

Shapes: P prompts, L length of the longest prompt, V vocabulary.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from copy import deepcopy
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn
from transformers import Cache, DynamicCache, DynamicLayer

from raft.core import distributed
from raft.core.internals.of_transformers import accepted_arguments, cache_argument, cache_of, join_caches
from raft.core.progress import tqdm
from raft.data.tokens.batching import pad_left
from raft.data.tokens.prefix_tree import common_prefix_length, paths_of, prefix_tree
from raft.models.config_json import LENGTH, crosses_rope_switch
from raft.models.packed_attention import (
    attention_along,
    can_pack,
    describe_difference,
    ordinary_tokens,
    passes_self_test,
)

Encoded = tuple[torch.Tensor, Cache, torch.Tensor]
"""The logits (P, V) of the prompts' last tokens, the KV cache, and its left-padded attention mask (P, L)."""
Prompts = Sequence[Sequence[int]]
Listener = Callable[[Prompts], Callable[[float], None]]
"""Called with the token rows of a forward pass. Returns a callback that takes the completed fraction of that pass."""

_TOKENS_PER_PART = 2048  # with more, the activations no longer stay in a CPU's cache
# A new part must encode a shared prefix again. To end before a prompt that shares 100 tokens, a part needs 3,200.
_MIN_PART_PER_PREFIX_TOKEN = 32
_TOKENS_PER_PASS = 128  # the overhead of one more forward pass costs about as much as encoding N tokens
_CAN_SHARE_PREFIX: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()  # the result of each model's self-test
_LISTENER: ContextVar[Listener | None] = ContextVar("listener", default=None)


def prefill(model: Any, prompts: Sequence[Sequence[int]], pad_token_id: int, length: int | None = None) -> Encoded:
    """Encode prompts.

    Args:
        length: maximum tokens of prompt and response. A sliding window that covers this length is ignored.
    """
    device = model.get_input_embeddings().weight.device
    if can_pack(model, length):
        parts = _parts(prompts) if device.type == "cpu" else []
        return _prefill_in_parts(model, prompts, parts) if len(parts) > 1 else _prefill_packed(model, prompts)
    if num_shared := shared_prefix_length(model, prompts):
        return prefill_by_length(model, prompts, num_shared)
    input_ids, mask = (tensor.to(device) for tensor in pad_left(prompts, pad_token_id))
    positions = (mask.cumsum(-1) - 1).clamp(min=0)
    with reporting_progress(model, prompts):
        output = model(
            input_ids=input_ids, attention_mask=mask, position_ids=positions, use_cache=True, logits_to_keep=1
        )
    return output.logits[:, -1], cache_of(output), mask


def _parts(prompts: Sequence[Sequence[int]]) -> list[list[int]]:
    """Split the prompt indices into parts, keeping prompts with a long shared prefix together."""
    parts: list[list[int]] = []
    part_size = 0  # tokens of the last part, in which a shared prefix counts once
    previous_prompt: list[int] = []
    for index in sorted(range(len(prompts)), key=lambda i: [*prompts[i]]):  # sorting puts equal prefixes together
        prompt = [*prompts[index]]
        num_shared = common_prefix_length([previous_prompt, prompt])
        is_full = part_size >= max(_TOKENS_PER_PART, _MIN_PART_PER_PREFIX_TOKEN * num_shared)
        if parts and not is_full:
            parts[-1].append(index)
            part_size += len(prompt) - num_shared
        else:
            parts.append([index])
            part_size = len(prompt)
        previous_prompt = prompt
    return parts


def _prefill_in_parts(model: Any, prompts: Sequence[Sequence[int]], parts: Sequence[list[int]]) -> Encoded:
    """Encode one part at a time, under a progress bar: on a CPU, the prompts of an evaluation can take minutes."""
    _, mask = pad_left(prompts, 0)
    full_cache, logits = Cache(layers=[]), dict[int, torch.Tensor]()
    hide_bar = _LISTENER.get() is not None or not distributed.is_main()
    with tqdm(total=len(prompts), desc="reading prompts", unit="prompt", leave=False, delay=5, disable=hide_bar) as bar:
        for part in parts:
            part_logits, cache, _ = _prefill_packed(model, [prompts[i] for i in part])
            logits |= dict(zip(part, part_logits, strict=True))
            layers: list[Any] = cache.layers
            if not full_cache.layers:  # the first part shows the heads and dtype of each layer
                full_cache.layers = [_empty_like(layer, *mask.shape) for layer in layers]
            for target, layer in zip(list[Any](full_cache.layers), layers, strict=True):
                length = layer.keys.shape[2]
                target.keys[part, :, -length:], target.values[part, :, -length:] = layer.keys, layer.values
            bar.update(len(part))
    return torch.stack([logits[i] for i in range(len(prompts))]), full_cache, mask


def _empty_like(layer: Any, num_prompts: int, length: int) -> DynamicLayer:
    """Make a cache layer of zeros with the same heads and dtype as ``layer``."""
    tensors = (layer.keys, layer.values)
    return _cache_layer(*(x.new_zeros(num_prompts, x.shape[1], length, x.shape[3]) for x in tensors))


def _cache_layer(keys: torch.Tensor, values: torch.Tensor) -> DynamicLayer:
    layer = DynamicLayer()
    layer.lazy_initialization(keys, values)
    layer.keys, layer.values = keys, values
    return layer


def _prefill_packed(model: Any, prompts: Sequence[Sequence[int]]) -> Encoded:
    """Prefill the prompts as one packed row without padding, in which shared prefixes are encoded once."""
    device = model.get_input_embeddings().weight.device
    # Build the packed row from the pieces of the tree. A piece is a slice of one of the sorted prompts.
    # The prompts "a b c d e" and "a b c d f" give the row "a b c d e f", with the positions 0 1 2 3 4 4.
    # A prompt's last token is never shared, so that each prompt has its own logits.
    order = sorted(range(len(prompts)), key=lambda i: [*prompts[i]])
    pieces = prefix_tree([prompts[i] for i in order], [len(prompts[i]) - 1 for i in order])
    tokens, positions = list[int](), list[int]()
    paths = paths_of([piece.segment for piece in pieces])  # per piece, the row's columns from the root to its end
    for piece in pieces:
        tokens += prompts[order[piece.row]][piece.start : piece.end]
        positions += range(piece.start, piece.end)

    # Find each prompt's columns (P, L) in the packed row: 0 1 2 3 4 and 0 1 2 3 5 in the example.
    # They are the path of the prompt's last piece, whose entry in this dictionary overwrites those of earlier pieces.
    path_of_prompt = {order[piece.row]: path for piece, path in zip(pieces, paths, strict=True)}
    columns, mask = (tensor.to(device) for tensor in pad_left([path_of_prompt[i] for i in range(len(prompts))], 0))

    # Run the model, with each token attending only to its own path.
    with attention_along(model, [piece.segment for piece in pieces]), reporting_progress(model, prompts):
        output = model(
            input_ids=torch.tensor([tokens], device=device),
            position_ids=torch.tensor([positions], device=device),
            **cache_argument(model, DynamicCache()),  # the default cache would truncate to a sliding window
            use_cache=True,
            logits_to_keep=columns[:, -1],
        )
    return output.logits[0], _unpacked(cache_of(output), columns), mask


def _unpacked(cache: Cache, columns: torch.Tensor) -> Cache:
    """Convert the KV cache of a packed row to one row per prompt, (P, L). This empties ``cache``."""
    unpacked, layers = Cache(layers=[]), list[Any](cache.layers)
    for i, packed in enumerate(layers):
        keys, values = (part[0][:, columns].transpose(0, 1) for part in (packed.keys, packed.values))
        unpacked.layers.append(_cache_layer(keys, values))
        layers[i] = cache.layers[i] = None  # free it now: memory never holds both
    return unpacked


def shared_prefix_length(model: Any, prompts: Prompts) -> int:
    """Return the length of the common prefix to encode once; 0 if sharing would be slower or give wrong logits."""
    if _rope_depends_on_length(model.config, max(map(len, prompts))):
        return 0
    num_common = common_prefix_length([[*prompt[:-1]] for prompt in prompts])  # the last token must give the logits
    num_passes = len({*map(len, prompts)})  # prefill_by_length runs one forward pass per distinct length
    num_saved_tokens = num_common * (len(prompts) - 1)
    if num_saved_tokens < _TOKENS_PER_PASS * num_passes:
        return 0
    if model not in _CAN_SHARE_PREFIX:
        _CAN_SHARE_PREFIX[model] = passes_self_test(
            model, "reading a common beginning once", lambda: _prefix_sharing_fault(model)
        )
    return num_common if _CAN_SHARE_PREFIX[model] else 0


def _rope_depends_on_length(config: Any, length: int) -> bool:
    """Whether a prefix's KV cache depends on the length of the whole prompt, as with LongRoPE and dynamic RoPE."""
    max_positions = getattr(config.get_text_config(), LENGTH, None) or length
    return crosses_rope_switch(config, length) or length > max_positions


def prefill_by_length(model: Any, prompts: Prompts, num_shared: int) -> tuple[torch.Tensor, Any, torch.Tensor]:
    """Prefill the first ``num_shared`` tokens once, and the rest in one batch per length. Returns ``Encoded``.

    This is for models that cannot use a prefix tree. Each group of equally long prompts continues a copy of the common
    prefix's cache. No padding then lies between the prefix and the rest, where it would use up a sliding window or
    corrupt a recurrent state.
    """
    device = model.get_input_embeddings().weight.device
    prefix_cache, prefix = None, [[*prompts[0][:num_shared]]]
    if num_shared:
        with reporting_progress(model, prefix):
            prefix_cache = _forward_from(model, torch.tensor(prefix, device=device))[1]

    # Encode the rest of the prompts, one group of equal length at a time.
    order, logits, caches = list[int](), list[torch.Tensor](), list[Any]()
    for length in sorted({*map(len, prompts)}, reverse=True):
        members = [i for i, prompt in enumerate(prompts) if len(prompt) == length]
        cache = deepcopy(prefix_cache)
        if cache is not None:  # repeat the prefix's only row for each member
            cache.reorder_cache(torch.zeros(len(members), dtype=torch.long, device=device))
        rest = torch.tensor([[*prompts[i][num_shared:]] for i in members], device=device)
        with reporting_progress(model, [prompts[i] for i in members]):
            group_logits, cache = _forward_from(model, rest, cache, num_shared)
        order += members
        logits.append(group_logits)
        caches.append(cache)

    # Join the groups, and restore the order of the prompts.
    inverse, full_cache = torch.tensor(order, device=device).argsort(), join_caches(caches)
    del caches, cache  # free them before reorder_cache makes another copy
    full_cache.reorder_cache(inverse)
    return torch.cat(logits)[inverse], full_cache, pad_left(prompts, 0)[1].to(device)


def _forward_from(model: Any, ids: torch.Tensor, cache: Any = None, start: int = 0) -> tuple[torch.Tensor, Any]:
    """Run a forward pass from position ``start``. Return the last token's logits and the cache."""
    positions = torch.arange(start, start + ids.shape[1], device=ids.device).expand_as(ids)
    options = accepted_arguments(model, logits_to_keep=1, position_ids=positions)
    if cache is not None:
        options |= cache_argument(model, cache)
    output = model(input_ids=ids, use_cache=True, **options)
    return output.logits[:, -1].clone(), cache_of(output)


@torch.no_grad()
def _prefix_sharing_fault(model: Any) -> str:
    """Describe how prefix sharing changes the model's logits; "" if it does not.

    The test uses three arbitrary prompts that share eight tokens and then have one or two more. Two tokens expose the
    recurrent layers that reset their state whenever they get several tokens.
    """
    texts = ordinary_tokens(model, [[*range(4, 12), *rest] for rest in ([13, 5], [7], [9, 14])])
    logits = prefill_by_length(model, texts, 8)[0]
    plain = [model(input_ids=torch.tensor([text], device=logits.device), use_cache=False) for text in texts]
    return describe_difference(logits, torch.stack([output.logits[0, -1] for output in plain]))


@contextmanager
def reported_to(listener: Listener | None) -> Iterator[None]:
    """Send the progress of every :func:`reporting_progress` within this context to ``listener``."""
    token = _LISTENER.set(listener)
    try:
        yield
    finally:
        _LISTENER.reset(token)


@contextmanager
def reporting_progress(model: Any, texts: Prompts) -> Iterator[None]:
    """Report the progress of the forward pass in this block to the listener, layer by layer.

    Splitting the pass into smaller batches for that purpose would change rounding, and so the samples.
    """
    listener = _LISTENER.get()
    if listener is None:
        yield
        return
    report, layers = listener(texts), _layers(model)
    with ExitStack() as hooks:
        for i, layer in enumerate(layers):
            hooks.enter_context(layer.register_forward_pre_hook(lambda *_, i=i: report(i / len(layers))))
        yield
    report(1.0)


def _layers(model: Any) -> Sequence[nn.Module]:
    """Find the transformer layers: the first ModuleList with ``num_hidden_layers`` entries, or [] without one."""
    num_layers = getattr(model.config.get_text_config(), "num_hidden_layers", None)
    lists = (module for module in model.modules() if isinstance(module, nn.ModuleList))
    return next(([*layers] for layers in lists if len(layers) == num_layers), [])

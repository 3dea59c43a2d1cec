"""References for the attention kernels that take rows of different lengths."""

import torch

from tests.second_device.places import (
    GPU,
    card,
    counts,
    place_of,
    refuse,
)


def _rows(states, bounds):
    """Split into rows of [1, heads, tokens, size]. With four dimensions, attention is one operator and not twenty."""
    return states.transpose(0, 1).float()[None].split(bounds.diff().tolist(), 2)


def _attend(query, key, value, query_bounds, key_bounds, is_causal, scale):
    outputs = []
    for q, k, v in zip(_rows(query, query_bounds), _rows(key, key_bounds), _rows(value, key_bounds), strict=True):
        height, width = q.shape[2], k.shape[2]
        mask = torch.full((height, width), -torch.inf).triu(width - height + 1) if is_causal else None
        outputs.append(torch.nn.functional.scaled_dot_product_attention(q, k, v, mask, scale=scale, enable_gqa=True))
    return torch.cat(outputs, 2)[0].transpose(0, 1).to(query.dtype).contiguous()


def varlen_attn(query, key, value, cu_seq_q, cu_seq_k, max_q, max_k, *, scale=None, window_size=(-1, -1),
                 enable_gqa=False, seqused_k=None):  # fmt: skip
    """A reference for torch 2.13's function, with the limits of FlashAttention 2."""
    counts["varlen_attn"] += 1
    with torch._C.DisableTorchFunction():
        limits = {
            "needs all tensors on the GPU": all(
                place_of(one) == GPU for one in (query, key, value, cu_seq_q, cu_seq_k)
            ),
            "only supports Ampere GPUs or newer": card.major >= 8,
            "only supports fp16 and bf16": query.dtype in (torch.float16, torch.bfloat16),
            "needs one dtype": query.dtype == key.dtype == value.dtype,
            "needs int32 bounds": cu_seq_q.dtype == cu_seq_k.dtype == torch.int32,
            "needs one head size, a multiple of 8 up to 256": query.shape[2] == value.shape[2] in range(8, 257, 8),
            "needs a contiguous last dimension": all(one.stride(-1) == 1 for one in (query, key, value)),
            "needs enable_gqa": enable_gqa or query.shape[1] == key.shape[1],
            "needs the longest lengths": seqused_k is not None
            or (max_q >= cu_seq_q.diff().max() and max_k >= cu_seq_k.diff().max()),
        }
        for limit in (limit for limit, holds in limits.items() if not holds):
            refuse(f"FlashAttention {limit}")
        if seqused_k is not None:
            return attend_by_length(query, key, value, cu_seq_q, cu_seq_k, seqused_k, max_k, scale)
        return _attend(query, key, value, cu_seq_q, cu_seq_k, window_size == (-1, 0), scale)


def efficient_attention(query, key, value, bias, cu_seq_q, cu_seq_k, max_q, max_k, dropout, mask, *, scale, seqlen_k):
    """A reference for ``aten._efficient_attention_forward`` with a length for each row."""
    counts["efficient attention"] += 1
    if query.shape[2] != key.shape[2]:
        refuse("the memory-efficient attention has no grouped heads")
    with torch._C.DisableTorchFunction():
        return (attend_by_length(query[0], key[0], value[0], cu_seq_q, cu_seq_k, seqlen_k, max_k, scale)[None],)


def attend_by_length(query, key, value, cu_seq_q, cu_seq_k, lengths, max_k, scale):
    """Attend in rows with equally many queries, without reading a length on the host, so that a graph can record it."""
    if not all(place_of(one) == GPU and one.dtype == torch.int32 for one in (cu_seq_q, cu_seq_k, lengths)):
        refuse("attention needs its bounds and lengths as int32 on the GPU")
    steps = lengths.new_ones(max_k).cumsum(0) - 1
    columns = (cu_seq_k[:-1, None] + steps).clamp(max=len(key) - 1)
    q, k, v = (
        x.float().transpose(1, 2) for x in (query.unflatten(0, (len(lengths), -1)), key[columns], value[columns])
    )
    mask = (steps < lengths[:, None])[:, None, None]
    output = torch.nn.functional.scaled_dot_product_attention(q, k, v, mask, scale=scale, enable_gqa=True)
    return output.transpose(1, 2).flatten(0, 1).to(query.dtype)

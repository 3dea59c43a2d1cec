"""The logits of a sampling distribution, for training: with a gradient, and with settings of its own for each token.

Shapes: ... any leading dimensions, N tokens, V vocabulary.
"""

from __future__ import annotations

import torch

from raft.functional.sampling import VALUES_AT_ONCE

_TOKENS_ON_GPU = 64  # the search takes six times the memory of their logits
_NUM_BINS, _BINS_PER_NAT = 4096, 128


def as_sampled(
    logits: torch.Tensor,
    labels: torch.Tensor,
    temperature: torch.Tensor | None = None,
    top_p: torch.Tensor | None = None,
    top_k: torch.Tensor | None = None,
    *,
    limits: list[torch.Tensor] | None = None,
) -> torch.Tensor:
    """Divide logits by their temperature, and set those that top-k and top-p exclude to -inf, as the sampler does.

    A label is never excluded, although earlier steps of the iteration may have moved it out of the likeliest tokens.

    Args:
        logits: (..., V).
        labels: (...), negative where the loss is masked. The settings are ignored there.
        temperature, top_p, top_k: (...), or None if that setting changes nothing.
        limits: an empty list, which keeps the result of the search for a second call with the same logits.
    """
    counts = labels >= 0
    if temperature is not None:
        logits = logits.float() / temperature.where(counts, 1.0)[..., None]
    if top_p is None and top_k is None:
        return logits

    top_p = torch.ones_like(labels) if top_p is None else top_p
    top_k = torch.zeros_like(labels) if top_k is None else top_k.long()
    top_p, top_k, kept = top_p.flatten(), top_k.flatten(), labels.clamp(min=0).reshape(-1, 1)
    top_p, top_k = top_p.where(counts.flatten(), 1), top_k.where(counts.flatten(), 0)
    # The softmax gives an excluded logit no gradient, so autograd need not know of the exclusion.
    logits = logits.clone(memory_format=torch.contiguous_format) if temperature is None else logits.contiguous()
    flat = logits.detach().view(-1, logits.shape[-1])
    num_rows = _TOKENS_ON_GPU if flat.is_cuda else max(1, VALUES_AT_ONCE // flat.shape[-1])
    blocks = zip(*(torch.split(part, num_rows) for part in (flat, top_p, top_k, kept)), strict=True)
    limits = [] if limits is None else limits
    for i, (rows, p, k, label) in enumerate(blocks):
        if i == len(limits):
            limits.append(_lowest_kept(rows.float(), p, k)[:, None])
        # Arithmetic is faster than a mask: the ceiling is -inf below the limit, and otherwise inf.
        ceiling = (rows - limits[i]).sign_().add_(0.5).mul_(torch.inf).scatter_(1, label, torch.inf)
        rows.clamp_(max=ceiling.to(rows.dtype))
    return logits


def _lowest_kept(logits: torch.Tensor, top_p: torch.Tensor, top_k: torch.Tensor) -> torch.Tensor:
    """Find the lowest logit (N,) of each row (N, V) that top-k and then top-p keep."""
    lowest = torch.full_like(logits[:, 0], torch.finfo(logits.dtype).min)
    if top_k.any():
        ordered = logits.topk(min(int(top_k.max()), logits.shape[-1])).values
        ordered.masked_fill_(torch.arange(ordered.shape[-1], device=logits.device) >= top_k[:, None], -torch.inf)
        lowest = _last_within(ordered, ordered.softmax(-1), top_p.float().where(top_p < 1, 2)).where(top_k > 0, lowest)
    if (only_p := (top_k == 0) & (top_p < 1)).any():
        lowest = _lowest_in_nucleus(logits, top_p.where(only_p, 0)).where(only_p, lowest)
    return lowest


def _lowest_in_nucleus(logits: torch.Tensor, top_p: torch.Tensor) -> torch.Tensor:
    """Sum the probabilities in bins of the logits, and sort only the bin in which they reach ``top_p``."""
    probabilities = logits.softmax(-1)
    depths = (logits.amax(-1, keepdim=True) - logits).mul_(_BINS_PER_NAT).nan_to_num_().clamp_(max=_NUM_BINS - 1)
    numbers = torch.arange(len(logits) * _NUM_BINS, dtype=torch.int32, device=logits.device).view(-1, _NUM_BINS)
    bins = depths.int().add_(numbers[:, :1])
    # A GPU adds in any order, which does not matter in fp64.
    terms = probabilities.double() if logits.is_cuda else probabilities
    masses = bins.flatten().bincount(terms.flatten(), numbers.numel()).view_as(numbers).double()
    before = masses.cumsum(-1) - masses
    last = numbers.where((before < top_p[:, None]) & (masses > 0), numbers[:, :1]).amax(-1)

    rows, columns = (bins == last[:, None]).nonzero().T.contiguous()
    places = torch.arange(len(rows), device=rows.device) - torch.searchsorted(rows, rows)
    inside = logits.new_full((len(logits), int(places.max()) + 1), -torch.inf)
    ordered, order = inside.index_put((rows, places), logits[rows, columns]).sort(descending=True)
    shares = inside.zero_().index_put_((rows, places), probabilities[rows, columns]).gather(1, order)
    return _last_within(ordered, shares.double(), top_p - before.flatten()[last])


def _last_within(ordered: torch.Tensor, probabilities: torch.Tensor, mass: torch.Tensor) -> torch.Tensor:
    """Find the last of the descending logits whose predecessors have less than ``mass``; -inf is padding."""
    is_beyond = probabilities.cumsum(-1) - probabilities >= mass[:, None]
    return ordered.masked_fill(is_beyond | ordered.isneginf(), torch.inf).amin(-1)

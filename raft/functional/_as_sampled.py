"""The logits of a sampling distribution, for training: with a gradient, and with settings of its own for each token.

Shapes: ... any leading dimensions, N tokens, V vocabulary.
"""

from __future__ import annotations

import torch

_TOKENS_AT_ONCE = 64  # sorting takes six times the memory of the logits


def as_sampled(
    logits: torch.Tensor,
    labels: torch.Tensor,
    temperature: torch.Tensor | None = None,
    top_p: torch.Tensor | None = None,
    top_k: torch.Tensor | None = None,
) -> torch.Tensor:
    """Divide logits by their temperature, and set those that top-k and top-p exclude to -inf, as the sampler does.

    A label is never excluded, although earlier steps of the iteration may have moved it out of the likeliest tokens.

    Args:
        logits: (..., V).
        labels: (...), negative where the loss is masked. The settings are ignored there.
        temperature, top_p, top_k: (...), or None if that setting changes nothing.
    """
    counts = labels >= 0
    if temperature is not None:
        logits = logits.float() / temperature.where(counts, 1.0)[..., None]
    if top_p is None and top_k is None:
        return logits

    top_p = torch.ones_like(labels) if top_p is None else top_p
    top_k = torch.zeros_like(labels) if top_k is None else top_k.long()
    lowest = torch.full_like(labels, -torch.inf, dtype=torch.float32).flatten()
    flat, top_p, top_k = logits.detach().flatten(0, -2), top_p.flatten(), top_k.flatten()
    is_truncated = counts.flatten() & ((top_p < 1) | (top_k > 0))
    for tokens in torch.split(is_truncated.nonzero()[:, 0], _TOKENS_AT_ONCE):
        if len(tokens):
            lowest[tokens] = _lowest_kept(flat[tokens].float(), top_p[tokens], top_k[tokens])
    excluded = (logits < lowest.view_as(labels)[..., None]).scatter_(-1, labels.clamp(min=0)[..., None], False)
    return logits.masked_fill(excluded, -torch.inf)


def _lowest_kept(logits: torch.Tensor, top_p: torch.Tensor, top_k: torch.Tensor) -> torch.Tensor:
    """Find the lowest logit (N,) of each row (N, V) that top-k and then top-p keep."""
    size = logits.shape[-1]
    top_k = top_k.where(top_k > 0, size).clamp(max=size)
    ordered = logits.topk(int(top_k.max())).values
    within_k = torch.arange(ordered.shape[-1], device=logits.device) < top_k[:, None]
    probabilities = torch.softmax(ordered.masked_fill(~within_k, -torch.inf), -1)
    beyond_p = (probabilities.cumsum(-1) - probabilities >= top_p[:, None]) & (top_p[:, None] < 1)
    return ordered.masked_fill(beyond_p | ~within_k, torch.inf).amin(-1)

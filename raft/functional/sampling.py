"""Sample tokens from logits, and reproduce the sampling distribution (temperature, top-k, top-p) in training.

Sampling is by inverse transform, from one uniform random number per token. With the probabilities 0.2, 0.5 and 0.3, the
number 0.6 picks the second token, where the cumulative sum first exceeds 0.6. A token thus does not depend on the rest
of the batch, so finished rows can leave the batch, and a run is reproducible on any device.

Training uses :func:`as_sampled`, which is differentiable and takes separate settings for each token. It finds
each position's *cutoff*, the lowest logit that top-k and top-p keep.

Shapes: B rows, N tokens, V vocabulary, ... any leading dimensions.
"""

from typing import Any

import torch
from torch.nn.functional import pad

CPU_BLOCK_LOGITS = 2**18
"""Logits that a CPU processes per block, so that intermediate results stay in its cache."""
SECTION = 256  # tokens per section of the vocabulary: see _search_in_sections
_MIN_SECTIONS = 16  # a smaller vocabulary is searched directly
_TOKENS_ON_GPU = 64  # positions per block: the search for the cutoff takes six times the memory of their logits
_NUM_BINS, _BINS_PER_NAT = 4096, 128  # the histogram of logits that locates the top-p cutoff


def draw_tokens(
    logits: torch.Tensor,
    uniforms: torch.Tensor,
    *,
    temperature: float = 1.0,
    top_p: float = 1.0,
    top_k: int = 0,
) -> torch.Tensor:
    """Sample one token per row. On a CPU, rows are processed in blocks that fit its cache.

    Args:
        logits: (B, V), any float type; -inf is never sampled.
        uniforms: (B,) in [0, 1), fp32.
        temperature: 0 picks the most likely token; ties go to the lowest ID.
        top_p: keep the smallest set of most likely tokens with this probability mass (arXiv 1904.09751).
        top_k: keep the top_k most likely tokens and any ties with the last of them, as in transformers; 0 keeps all.

    Returns:
        (B,), token IDs; V, an invalid ID, for rows with NaN or +inf among their logits.
    """
    if temperature == 0:
        highest, tokens = logits.max(-1)
        return tokens.where(highest.isfinite(), logits.shape[-1])
    block_rows = max(1, CPU_BLOCK_LOGITS // logits.shape[-1])
    if len(logits) > block_rows and not logits.is_cuda:
        blocks = zip(torch.split(logits, block_rows), torch.split(uniforms, block_rows), strict=True)
        options: dict[str, Any] = {"temperature": temperature, "top_p": top_p, "top_k": top_k}
        return torch.cat([draw_tokens(*block, **options) for block in blocks])
    probabilities = torch.softmax(restricted(logits, temperature, top_p, top_k), -1)
    if logits.shape[-1] < _MIN_SECTIONS * SECTION:
        cumulative = probabilities.cumsum(-1)
        return _search(cumulative, uniforms[:, None] * cumulative[:, -1:]).squeeze(-1)
    return _search_in_sections(probabilities, uniforms)


def likeliest_tokens(logits: torch.Tensor, drawn: torch.Tensor, count: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return each row's sampled token followed by its top ``count`` tokens, and their logprobs: both (B, 1 + count)."""
    size = logits.shape[-1]
    rows = len(logits) if logits.is_cuda else max(1, CPU_BLOCK_LOGITS // size)
    tokens, logprobs = [], []
    for block, sampled in zip(torch.split(logits, rows), torch.split(drawn.clamp(max=size - 1), rows), strict=True):
        tokens.append(torch.cat([sampled[:, None], _top_tokens(block, count)], 1))
        logprobs.append(torch.log_softmax(block, -1, dtype=torch.float32).gather(1, tokens[-1]))
    return torch.cat(tokens), torch.cat(logprobs)


def _sections(values: torch.Tensor, padding: float) -> torch.Tensor:
    """Divide the vocabulary into sections: (B, V) -> (B, sections, ``SECTION``)."""
    num_missing = -values.shape[-1] % SECTION
    return (pad(values, (0, num_missing), value=padding) if num_missing else values).reshape(len(values), -1, SECTION)


def _top_tokens(logits: torch.Tensor, count: int) -> torch.Tensor:
    """Find the ``count`` top tokens (B, count). They lie in the sections with the highest maxima."""
    if logits.shape[-1] < max(count, _MIN_SECTIONS) * SECTION:
        return logits.topk(min(count, logits.shape[-1])).indices
    sections = _sections(logits, -torch.inf)
    best = sections.amax(-1).topk(count).indices
    places = sections.gather(1, best[..., None].expand(-1, -1, SECTION)).flatten(1).topk(count).indices
    return (best.gather(1, places // SECTION) * SECTION + places % SECTION).clamp(max=logits.shape[-1] - 1)


def _search(cumulative: torch.Tensor, points: torch.Tensor) -> torch.Tensor:
    """Find the index (B, 1) at which each row's cumulative sum first exceeds that row's point (B, 1)."""
    # Strictly below the total: rounding could otherwise select a token after the last one with non-zero probability.
    total = cumulative[:, -1:]
    return torch.searchsorted(cumulative, torch.minimum(points, total.nextafter(torch.zeros_like(total))), right=True)


def _search_in_sections(probabilities: torch.Tensor, uniforms: torch.Tensor) -> torch.Tensor:
    """Find the section of the vocabulary first, and then the token: ``sum`` is faster than ``cumsum``."""
    vocab_size, sections = probabilities.shape[-1], _sections(probabilities, 0.0)
    ends = sections.sum(-1).double().cumsum(-1)  # the cumulative probability at the end of each section
    points = uniforms[:, None] * ends[:, -1:]
    section = _search(ends, points).clamp_(max=ends.shape[1] - 1)
    within_section = sections[torch.arange(len(sections), device=sections.device), section[:, 0]].double().cumsum(-1)
    # Continue the search from the section's start, which is the end of the previous section.
    tokens = SECTION * section + _search(within_section, points - pad(ends, (1, 0)).gather(1, section))
    return tokens[:, 0].where(ends[:, -1].isfinite(), vocab_size)


def restricted(logits: torch.Tensor, temperature: float, top_p: float, top_k: int) -> torch.Tensor:
    """Logits of the sampling distribution (B, V): scaled by the temperature, -inf for excluded tokens."""
    scaled = logits.float() if temperature == 1 else logits.float() / temperature
    if top_k:
        kth = scaled.topk(min(top_k, scaled.shape[-1])).values[:, -1:]
        scaled = scaled.masked_fill(scaled < kth, -torch.inf)
    if top_p >= 1:
        return scaled
    ordered, order = scaled.sort(dim=-1, descending=True, stable=True)
    probabilities = torch.softmax(ordered, -1)
    outside = probabilities.cumsum(-1) - probabilities >= top_p
    return torch.empty_like(scaled).scatter_(-1, order, ordered.masked_fill(outside, -torch.inf))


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

    A label is never excluded, even if earlier optimizer steps of the iteration have moved it out of the top tokens.

    Args:
        logits: (..., V).
        labels: (...), negative where the loss is masked. The settings are ignored there.
        temperature, top_p, top_k: (...), or None if that setting changes nothing.
        limits: a cache of the cutoffs, with one tensor per block of rows. The first call fills an empty list, and a
            second call with the same logits reads that list. None: no cache.
    """
    loss_mask = labels >= 0
    if temperature is not None:
        logits = logits.float() / temperature.where(loss_mask, 1.0)[..., None]
    if top_p is None and top_k is None:
        return logits

    # Flatten to one setting per position. Masked positions get top_p 1 and top_k 0, which exclude nothing.
    top_p = torch.ones_like(labels) if top_p is None else top_p
    top_k = torch.zeros_like(labels) if top_k is None else top_k.long()
    top_p, top_k, label_ids = top_p.flatten(), top_k.flatten(), labels.clamp(min=0).reshape(-1, 1)
    top_p, top_k = top_p.where(loss_mask.flatten(), 1), top_k.where(loss_mask.flatten(), 0)

    # Exclude tokens in place, through the detached view ``flat``, which changes ``logits``. The softmax gives an
    # excluded logit no gradient, so autograd need not know. Clone first, unless the division has made a copy.
    logits = logits.clone(memory_format=torch.contiguous_format) if temperature is None else logits.contiguous()
    flat = logits.detach().view(-1, logits.shape[-1])
    num_rows = _TOKENS_ON_GPU if flat.is_cuda else max(1, CPU_BLOCK_LOGITS // flat.shape[-1])
    blocks = zip(*(torch.split(part, num_rows) for part in (flat, top_p, top_k, label_ids)), strict=True)
    limits = [] if limits is None else limits
    for i, (rows, p, k, label) in enumerate(blocks):
        if i == len(limits):  # this block's cutoffs are not cached yet
            limits.append(_cutoffs(rows.float(), p, k)[:, None])
        # This is a faster masked_fill(rows < cutoff, -inf) that spares the label. The signs -1, 0 and 1 (below, at and
        # above the cutoff) become the ceilings -inf, inf and inf.
        ceiling = (rows - limits[i]).sign_().add_(0.5).mul_(torch.inf).scatter_(1, label, torch.inf)
        rows.clamp_(max=ceiling.to(rows.dtype))
    return logits


def _cutoffs(logits: torch.Tensor, top_p: torch.Tensor, top_k: torch.Tensor) -> torch.Tensor:
    """Find the cutoff (N,) of each row (N, V): the lowest logit that top-k and then top-p keep."""
    cutoffs = torch.full_like(logits[:, 0], torch.finfo(logits.dtype).min)
    # Rows with top-k: apply top-p within their k highest logits.
    if top_k.any():
        ordered = logits.topk(min(int(top_k.max()), logits.shape[-1])).values
        ordered.masked_fill_(torch.arange(ordered.shape[-1], device=logits.device) >= top_k[:, None], -torch.inf)
        mass = top_p.float().where(top_p < 1, 2)  # 2 means no limit; with 1, rounding could exclude the last tokens
        cutoffs = _last_within(ordered, ordered.softmax(-1), mass).where(top_k > 0, cutoffs)
    # Rows without top-k: apply top-p to the whole vocabulary.
    has_only_top_p = (top_k == 0) & (top_p < 1)
    if has_only_top_p.any():
        cutoffs = _top_p_cutoffs(logits, top_p.where(has_only_top_p, 0)).where(has_only_top_p, cutoffs)
    return cutoffs


def _top_p_cutoffs(logits: torch.Tensor, top_p: torch.Tensor) -> torch.Tensor:
    """Find each row's top-p cutoff without a full sort: bin the logits, and sort only the bin that holds the cutoff."""
    probabilities = logits.softmax(-1)
    # A token's bin is its distance below the row's top logit, in steps of 1/128: a distance of 0.5 gives bin 64.
    # Row r adds r * _NUM_BINS to its bins, so that one call of bincount sums the probabilities of all rows.
    depths = (logits.amax(-1, keepdim=True) - logits).mul_(_BINS_PER_NAT).nan_to_num_().clamp_(max=_NUM_BINS - 1)
    bin_ids = torch.arange(len(logits) * _NUM_BINS, dtype=torch.int32, device=logits.device).view(-1, _NUM_BINS)
    bins = depths.int().add_(bin_ids[:, :1])
    # A GPU adds in a nondeterministic order, so use fp64, where the order does not matter.
    terms = probabilities.double() if logits.is_cuda else probabilities
    masses = bins.flatten().bincount(terms.flatten(), bin_ids.numel()).view_as(bin_ids).double()
    mass_before = masses.cumsum(-1) - masses
    # The cutoff lies in the last non-empty bin whose earlier bins together have less than top_p.
    cutoff_bin = bin_ids.where((mass_before < top_p[:, None]) & (masses > 0), bin_ids[:, :1]).amax(-1)

    # Collect the tokens of each row's cutoff bin in a padded matrix. A token's slot is its column there.
    rows, columns = (bins == cutoff_bin[:, None]).nonzero().T.contiguous()
    row_starts = torch.searchsorted(rows, rows)  # ``rows`` is sorted, so this is the first entry of each token's row
    slots = torch.arange(len(rows), device=rows.device) - row_starts
    padded = logits.new_full((len(logits), int(slots.max()) + 1), -torch.inf)
    ordered, order = padded.index_put((rows, slots), logits[rows, columns]).sort(descending=True)
    padded.zero_().index_put_((rows, slots), probabilities[rows, columns])  # reuse the matrix for the probabilities
    sorted_probs = padded.gather(1, order)
    return _last_within(ordered, sorted_probs.double(), top_p - mass_before.flatten()[cutoff_bin])


def _last_within(ordered: torch.Tensor, probabilities: torch.Tensor, mass: torch.Tensor) -> torch.Tensor:
    """Find each row's lowest logit that is needed to reach the probability ``mass``.

    ``ordered`` has the logits in descending order, padded with -inf. With the probabilities 0.5, 0.3 and 0.2, a mass of
    0.7 needs two tokens, so the result is the second logit.
    """
    is_beyond = probabilities.cumsum(-1) - probabilities >= mass[:, None]
    return ordered.masked_fill(is_beyond | ordered.isneginf(), torch.inf).amin(-1)

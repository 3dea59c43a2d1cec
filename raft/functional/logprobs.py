"""Token log-probabilities, entropy and KL divergence.

Shapes: ... any leading dimensions, T tokens, V vocabulary, K most likely tokens.
"""

import torch

_MIN_PROBABILITY = 1e-6  # fp32 cannot tell a smaller remainder from 0


def token_logprobs(logits: torch.Tensor, tokens: torch.Tensor, temperature: float = 1.0) -> torch.Tensor:
    """Log-probability of each token under softmax(logits / temperature), in fp32.

    Args:
        logits: (..., V), any float type.
        tokens: (...), token IDs in 0..V-1.

    Returns:
        (...), at most 0.
    """
    flat = logits.float().reshape(-1, logits.shape[-1])
    flat = flat if temperature == 1 else flat / temperature  # dividing by 1 would only copy a large tensor
    return -torch.nn.functional.cross_entropy(flat, tokens.reshape(-1), reduction="none").reshape(tokens.shape)


def logprobs_without(
    logits: torch.Tensor,
    tokens: torch.Tensor,
    *,
    excluded: torch.Tensor,
    where: torch.Tensor,
    temperature: float = 1.0,
) -> torch.Tensor:
    """:func:`token_logprobs` with tokens excluded at some positions, such as EOS before a minimum length.

    log p(token | not excluded) = log p(token) - log(1 - p(excluded)). The second term is computed only at ``where``.

    Args:
        logits: (..., V).
        tokens: (...), never an excluded token.
        excluded: (E,) token IDs.
        where: (...), True at the positions where the ``excluded`` tokens could not be sampled.
    """
    logprobs, positions = token_logprobs(logits, tokens, temperature), where.nonzero(as_tuple=True)
    position_logprobs = torch.log_softmax(logits[positions].float() / temperature, dim=-1)
    log_excluded = torch.logsumexp(position_logprobs[:, excluded], dim=-1).clamp(max=-1e-6)  # keeps 1 - p above 0
    log_allowed = (-log_excluded.exp()).log1p()  # log(1 - p(excluded))
    return logprobs.index_put(positions, -log_allowed, accumulate=True)


def entropy(logits: torch.Tensor, temperature: float = 1.0) -> torch.Tensor:
    """Entropy in nats of softmax(logits / temperature), (..., V) -> (...). Logits of -inf add 0 and get gradient 0."""
    logprobs = torch.log_softmax(logits.float() / temperature, dim=-1)
    return -(logprobs.exp() * logprobs.clamp(min=torch.finfo(logprobs.dtype).min)).sum(-1)


def kl_divergence(logits: torch.Tensor, reference_logits: torch.Tensor) -> torch.Tensor:
    """KL(policy || reference) in nats of the next-token distributions, (..., V) -> (...).

    Summed over the whole vocabulary: the exact expectation of Schulman's k1 estimator, without its variance and never
    negative (arXiv 2504.10637).
    """
    logprobs = torch.log_softmax(logits.float(), dim=-1)
    reference = torch.log_softmax(reference_logits.float(), dim=-1)
    return (logprobs.exp() * (logprobs - reference)).sum(-1)


def top_k_kl(logits: torch.Tensor, old_tokens: torch.Tensor, old_logprobs: torch.Tensor) -> torch.Tensor:
    """Compute KL(new || old) from the K most likely tokens of the old distribution, with all others as one outcome.

    The result is a lower bound of the exact KL, which would need the old policy's weights or all its logits.

    Args:
        logits: (T, V), of the new distribution.
        old_tokens, old_logprobs: (T, K).

    Returns:
        (T,).
    """

    def with_remainder(logprobs: torch.Tensor) -> torch.Tensor:
        probabilities = logprobs.double().exp()
        remainder = 1 - probabilities.sum(-1, keepdim=True)
        return torch.cat([probabilities, remainder], -1).clamp(min=_MIN_PROBABILITY)

    new = with_remainder(torch.log_softmax(logits.float(), -1).gather(-1, old_tokens))
    old = with_remainder(old_logprobs)
    return (new * (new / old).log() - new + old).sum(-1)  # the last two terms cancel, except where a value was clamped

"""The anchor: a penalty on KL(reference || policy), which rises beyond a budget.

This direction resists the loss of any token that the reference could write, and so keeps the policy's variety.

The KL of a position is a sum over the vocabulary. A *sketch* of the reference keeps C of its terms: the likely tokens,
and a weighted sample of the others (priority sampling), so that their sum has no bias. The likeliest C tokens alone
would not do, because the policy would then change wherever the anchor does not look.

Shapes: ... any leading dimensions, V vocabulary, C compared tokens, R responses.
"""

from __future__ import annotations

from functools import cache

import torch

NUM_COMPARED = 64
_STEEPNESS = 10.0  # the weight doubles a tenth above the budget
_LEAST_LOGPROB = -1e4  # in place of -inf, which some models give to unused tokens


def sketch(logits: torch.Tensor, targets: torch.Tensor, positions: torch.Tensor) -> torch.Tensor:
    """Summarise the reference's logits (..., V). The target and its position (...) seed the sample, not the batch.

    Returns:
        (..., 2C + 1) in fp32, which has every ID up to 16 million: the tokens with the target first, their
        log-probabilities, and the log-probability from which a token was sure to be chosen.
    """
    size, targets = logits.shape[-1], targets.clamp(min=0)
    windows = _noise(2 * size).to(logits.device).unfold(0, size, 1)
    logprobs = torch.log_softmax(logits.float(), -1).clamp_(min=_LEAST_LOGPROB)
    priorities = windows[(targets + 7919 * positions) % size].add_(logprobs).scatter_(-1, targets[..., None], torch.inf)
    highest = priorities.topk(min(NUM_COMPARED + 1, size))
    tokens = highest.indices[..., :-1]
    return torch.cat([tokens.float(), logprobs.gather(-1, tokens), highest.values[..., -1:]], -1)


@cache
def _noise(size: int) -> torch.Tensor:
    return torch.empty(size, device="cpu").exponential_(generator=torch.Generator().manual_seed(0))


def logprob_and_kl(logits: torch.Tensor, sketches: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Compute the log-probability of the target and the KL in nats, both (...), from the policy's logits (..., V)."""
    tokens, reference = sketches[..., :-1].chunk(2, -1)
    policy = torch.log_softmax(logits.float(), -1).gather(-1, tokens.long()).clamp(min=_LEAST_LOGPROB)
    weights = (sketches[..., -1:] - reference).clamp(min=0).exp()  # 1 over the chance of being chosen
    weights[..., 0] = 1
    # Over the vocabulary, the two added probabilities cancel. They give each term its minimum, 0, at the reference.
    terms = reference.exp() * (reference - policy - 1) + policy.exp()
    return policy[..., 0], (weights * terms).sum(-1)


def excess_penalty(kl: torch.Tensor, allowed: torch.Tensor | float) -> torch.Tensor:
    """Compute what each response pays in addition to its KL, (R,): nothing within the budget, and then a square.

    Selection pushes the same way in every iteration, so a constant weight must either allow little or give way in the
    end. This term depends only on the response, so it needs no state, and acts in the step in which it is needed.
    """
    return _STEEPNESS / 2 * (kl - allowed).clamp(min=0).square() / allowed

"""The losses that train a policy on its responses: SFT with RAFT's KL penalty, the clipped policy gradient, and PPO.

Every loss returns a sum, which the engine divides by the weight of the whole optimizer step. For the policy gradient:

    loss = sum_i w_i sum_t term_it / sum_i d_i          i: responses of the step, t: tokens of response i

with w_i and d_i from :func:`response_weights`. For a mean over all tokens, w_i is 1 and d_i is the response's length.
Both depend only on that length, so loss and gradient do not depend on micro-batches, accumulation, packing or ranks.
The argument ``weights`` has w_i for each token, and 0 where the loss is masked.

RAFT's *anchor* is a penalty on KL(reference || policy), from :func:`sketch`, :func:`logprob_and_kl` and
:func:`excess_penalty`. This direction of the KL penalises dropping any token that the reference could write, so the
policy stays diverse.

Shapes: B rows, K positions, V vocabulary, C tokens of a sketch, R responses, ... any leading dimensions. A ``mask``
(B, K) is True for the response's own tokens. PPO's terms skip other tokens inside a response, such as tool output.
Log-probabilities are in nats, at the sampling temperature.
"""

from functools import cache
from typing import Literal

import torch

from raft.functional.logprobs import token_logprobs

Aggregation = Literal["token", "sequence", "constant"]

IGNORED = -100  # the label of a position without a loss
MAX_LOG_RATIO = 20.0
"""Log-ratios are clamped to +-20 nats before exp, as in verl and OpenRLHF: exp(20) = 4.9e8."""
NUM_COMPARED = 64  # C, the tokens of a sketch
_STEEPNESS = 10.0  # the slope of the total penalty doubles at 10% above the budget
_MIN_LOGPROB = -1e4  # replaces -inf, which some models give to unused tokens


def sft_loss(logits: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    """Negative log-likelihood of the labels in nats, summed (arXiv 2304.06767, Algorithm 1, line 8).

    Args:
        logits: (B, K, V); position k predicts label k.
        labels: (B, K), ``IGNORED`` where the loss is masked.
    """
    loss_mask = labels != IGNORED
    return -token_logprobs(logits, labels.where(loss_mask, 0)).where(loss_mask, 0.0).sum()


def sketch(logits: torch.Tensor, targets: torch.Tensor, positions: torch.Tensor) -> torch.Tensor:
    """Compress the reference's logits (..., V) to a *sketch*: C tokens per position, enough to estimate the KL.

    The KL at a position is a sum over the vocabulary. A sketch keeps the terms of the likely tokens, and a weighted
    sample of the others (priority sampling), so the estimate is unbiased. With only the top C tokens, the policy could
    drift freely on all other tokens.

    ``targets`` are the tokens that the response really has, and ``positions`` their places in its row, both (...). They
    seed the sampling, so a sketch does not depend on the batch.

    Returns:
        (..., 2C + 1): the C token IDs with the target first, their log-probabilities, and the log-probability above
        which a token is always included. The dtype is fp32, which is exact for IDs up to 16 million.
    """
    vocab_size, targets = logits.shape[-1], targets.clamp(min=0)
    # A token's priority is its log-probability plus exponential noise; the C highest are kept, the target always.
    # Each position reads V consecutive values of one fixed array of noise, starting at its offset. The prime 7919 gives
    # neighbouring positions distant offsets.
    noise_windows = _noise(2 * vocab_size, logits.device).unfold(0, vocab_size, 1)
    offsets = (targets + 7919 * positions) % vocab_size
    logprobs = torch.log_softmax(logits.float(), -1).clamp_(min=_MIN_LOGPROB)
    priorities = noise_windows[offsets].add_(logprobs).scatter_(-1, targets[..., None], torch.inf)
    highest = priorities.topk(min(NUM_COMPARED + 1, vocab_size))
    tokens = highest.indices[..., :-1]
    threshold = highest.values[..., -1:]  # the priority of the best token that is not kept
    return torch.cat([tokens.float(), logprobs.gather(-1, tokens), threshold], -1)


@cache
def _noise(size: int, device: torch.device) -> torch.Tensor:
    return torch.empty(size, device="cpu").exponential_(generator=torch.Generator().manual_seed(0)).to(device)


def logprob_and_kl(logits: torch.Tensor, sketches: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Compute the log-probability of the target and the KL in nats, both (...), from the policy's logits (..., V)."""
    tokens, reference = sketches[..., :-1].chunk(2, -1)  # ``reference`` and ``policy`` are log-probabilities
    threshold = sketches[..., -1:]
    policy = torch.log_softmax(logits.float(), -1).gather(-1, tokens.long()).clamp(min=_MIN_LOGPROB)
    weights = (threshold - reference).clamp(min=0).exp()  # 1 over the chance of being in the sketch
    weights[..., 0] = 1  # the target is always in it
    # A term is q log(q / p) + p - q, with the probabilities q of the reference and p of the policy. The added p - q
    # sums to 0 over the vocabulary, but keeps each term >= 0.
    terms = reference.exp() * (reference - policy - 1) + policy.exp()
    return policy[..., 0], (weights * terms).sum(-1)


def excess_penalty(kl: torch.Tensor, allowed: torch.Tensor | float) -> torch.Tensor:
    """Compute the extra penalty of each response, (R,): 0 up to the KL budget ``allowed``, and quadratic above it.

    Selection pushes the policy the same way in every iteration, so a constant KL weight is either too strict or
    eventually too weak. With a budget of 5 nats, a KL of 4 adds 0, a KL of 6 adds 1, and a KL of 8 adds 9.
    """
    return _STEEPNESS / 2 * (kl - allowed).clamp(min=0).square() / allowed


def response_weights(aggregation: Aggregation, num_tokens: int, max_length: int) -> tuple[float, int]:
    """Weight of each token of a response, w_i, and the response's part of the denominator, d_i.

    Args:
        aggregation: ``token``: mean over the tokens of the step (DAPO, arXiv 2503.14476, eq. 8). ``sequence``: mean
            over responses of their token means (GRPO, arXiv 2402.03300, eq. 3). ``constant``: mean over responses of
            their token sums / max_length (Dr. GRPO, arXiv 2503.20783).
        num_tokens: response tokens that count in the loss, at least 1.
        max_length: maximum response length, constant over the run.
    """
    if aggregation == "token":
        return 1.0, num_tokens
    if aggregation == "sequence":
        return 1.0 / num_tokens, 1
    if aggregation == "constant":
        return 1.0 / max_length, 1
    raise ValueError(f"aggregation: got {aggregation!r}, expected token, sequence or constant")


def policy_loss(
    logprobs: torch.Tensor,
    old_logprobs: torch.Tensor,
    advantages: torch.Tensor,
    weights: torch.Tensor,
    *,
    clip_low: float = 0.2,
    clip_high: float = 0.2,
    dual_clip: float | None = None,
    reference_logprobs: torch.Tensor | None = None,
    kl_coefficient: float = 0.0,
    entropies: torch.Tensor | None = None,
    entropy_coefficient: float = 0.0,
) -> torch.Tensor:
    """Sum of weight x (clipped surrogate + kl_coefficient x KL - entropy_coefficient x entropy).

    Args:
        logprobs: (B, K) of the current policy, with gradient.
        old_logprobs: (B, K) of the policy that sampled.
        advantages: (B, K).
        weights: (B, K), at least 0; positions with weight 0 are ignored, even if they hold NaN.
        clip_low, clip_high, dual_clip: see :func:`clipped_surrogate`.
        reference_logprobs: (B, K); None: no KL term.
        entropies: (B, K) of the policy's next-token distributions, with gradient; None: no bonus.
    """
    loss_mask = weights > 0
    log_ratio = (logprobs - old_logprobs).where(loss_mask, 0.0)
    terms = clipped_surrogate(log_ratio, advantages, clip_low=clip_low, clip_high=clip_high, dual_clip=dual_clip)
    if reference_logprobs is not None:
        reference_ratio = (logprobs - reference_logprobs).where(loss_mask, 0.0)
        terms = terms + kl_coefficient * kl_k3(reference_ratio)
    if entropies is not None:
        terms = terms - entropy_coefficient * entropies
    return (terms.where(loss_mask, 0.0) * weights).sum()


def clipped_surrogate(
    log_ratio: torch.Tensor,
    advantages: torch.Tensor,
    *,
    clip_low: float = 0.2,
    clip_high: float = 0.2,
    dual_clip: float | None = None,
) -> torch.Tensor:
    """Negated clipped surrogate of every token (PPO, arXiv 1707.06347, eq. 7).

    Positive advantages are only clipped from above. RAFT++ is therefore SFT on the selected responses with gradient
    ratio x grad log pi, until a token is 1 + clip_high times as likely as when it was sampled.

    Args:
        log_ratio: log pi - log pi_old, any shape.
        advantages: the same shape.
        clip_low, clip_high: clip the ratio to [1 - clip_low, 1 + clip_high] (separate bounds: DAPO, 2503.14476).
        dual_clip: c > 1 bounds the loss of a negative advantage A to -c A (arXiv 1912.09729); None: no bound.
    """
    ratio = log_ratio.clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO).exp()
    clipped = ratio.clamp(1 - clip_low, 1 + clip_high)
    loss = torch.maximum(-advantages * ratio, -advantages * clipped)
    if dual_clip is not None:
        loss = torch.where(advantages < 0, torch.minimum(loss, -advantages * dual_clip), loss)
    return loss


def kl_k3(log_ratio: torch.Tensor) -> torch.Tensor:
    """Estimate KL(p || q) from log p - log q of tokens sampled from p: unbiased and never negative (Schulman 2020).

    As a loss, its expected gradient is that of KL(q || p) (GRPO, arXiv 2402.03300, eq. 4).
    """
    inverse = -log_ratio.clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO)
    return inverse.expm1() - inverse


@torch.no_grad()
def policy_metrics(
    logprobs: torch.Tensor,
    old_logprobs: torch.Tensor,
    advantages: torch.Tensor,
    weights: torch.Tensor,
    *,
    clip_low: float = 0.2,
    clip_high: float = 0.2,
    dual_clip: float | None = None,
) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
    """Compute the metrics of a micro-batch, on its device. Arguments as for :func:`policy_loss`.

    Returns:
        Sums and maxima. Reduce both over micro-batches and ranks, then pass them to :func:`mean_metrics`.
        Sums over tokens: ``tokens``, ``ratio``, ``clip_low``, ``clip_high`` and ``dual_clip`` (tokens without gradient
        due to clipping), ``kl_k1`` and ``kl_k3`` (KL(old policy || policy) in nats).
        Maxima: ``ratio_max`` and the negated ``ratio_min``; -inf without tokens.
    """
    loss_mask = weights > 0
    log_ratio = (logprobs - old_logprobs).clamp(-MAX_LOG_RATIO, MAX_LOG_RATIO)
    ratio = log_ratio.exp()
    per_token = {
        "tokens": torch.ones_like(ratio),
        "ratio": ratio,
        "clip_low": (advantages < 0) & (ratio < 1 - clip_low),
        "clip_high": (advantages > 0) & (ratio > 1 + clip_high),
        "kl_k1": -log_ratio,
        "kl_k3": kl_k3(-log_ratio),
    }
    if dual_clip is not None:
        per_token["dual_clip"] = (advantages < 0) & (ratio > dual_clip)
    sums = {name: values.double().where(loss_mask, 0.0).sum() for name, values in per_token.items()}
    ratios = {"ratio_max": ratio, "ratio_min": -ratio}  # negated, so that a maximum over ranks finds the minimum
    return sums, {name: values.where(loss_mask, -torch.inf).amax() for name, values in ratios.items()}


def mean_metrics(sums: dict[str, float], maxima: dict[str, float]) -> dict[str, float]:
    """Compute the metrics of a step from :func:`policy_metrics`, reduced over micro-batches and ranks.

    The sums may share a common factor: the engine divides them by the weight of the step.
    """
    means = {name: value / sums["tokens"] for name, value in sums.items() if name != "tokens"}
    return means | {"ratio_max": maxima["ratio_max"], "ratio_min": -maxima["ratio_min"]}


def shaped_rewards(
    scores: torch.Tensor,
    logprobs: torch.Tensor,
    reference_logprobs: torch.Tensor,
    mask: torch.Tensor,
    kl_coefficient: float,
) -> torch.Tensor:
    """Per-token rewards: the KL penalty, plus the score at the response's last token (arXiv 1909.08593, eq. 2).

    Args:
        scores: (B,), one per response.
        logprobs, reference_logprobs: (B, K), of the policy that sampled and of the reference policy.

    Returns:
        (B, K), 0 outside the mask. A row sums to score - kl_coefficient x sum of its log-ratios.
    """
    penalty = -kl_coefficient * (logprobs - reference_logprobs)
    num_remaining = mask.long().flip(1).cumsum(1).flip(1)  # the mask [0, 1, 1, 0] gives [2, 2, 1, 0]
    is_last_token = num_remaining == 1
    return torch.where(is_last_token, penalty + scores[:, None], penalty).where(mask, 0.0)


def gae(
    rewards: torch.Tensor,
    values: torch.Tensor,
    mask: torch.Tensor,
    *,
    gamma: float = 1.0,
    lambda_: float = 0.95,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Generalised advantage estimation (arXiv 1506.02438, eq. 16), and the returns as targets of the critic.

    The value after the last token is 0, also for truncated responses.

    Args:
        rewards, values: (B, K); ``values[:, t]`` is the critic's estimate before token t is sampled.

    Returns:
        advantages and returns (= advantages + values), each (B, K), 0 outside the mask.
    """
    advantages = torch.zeros_like(values)
    next_value, next_advantage = torch.zeros_like(values[:, 0]), torch.zeros_like(values[:, 0])
    for t in range(values.shape[1] - 1, -1, -1):
        delta = rewards[:, t] + gamma * next_value - values[:, t]
        next_advantage = torch.where(mask[:, t], delta + gamma * lambda_ * next_advantage, next_advantage)
        next_value = torch.where(mask[:, t], values[:, t], next_value)
        advantages[:, t] = next_advantage
    return advantages.where(mask, 0.0), (advantages + values).where(mask, 0.0)


def value_loss(
    values: torch.Tensor,
    old_values: torch.Tensor,
    returns: torch.Tensor,
    weights: torch.Tensor,
    *,
    clip: float | None = 0.2,
) -> torch.Tensor:
    """Half the squared error of the critic, the maximum of unclipped and clipped, as a weighted sum.

    arXiv 1707.06347, eq. 9, with the clipping around the old values of OpenAI's implementation.

    Args:
        values, old_values, returns: (B, K); gradient flows through ``values``.
        weights: (B, K), 0 where the loss is masked; see the top of this module.
        clip: a value gets no gradient once it has moved this far from the old value towards the return; None: no limit.
    """
    loss_mask = weights > 0
    error = (values - returns).where(loss_mask, 0.0).square()
    if clip is not None:
        bounded = torch.clamp(values, old_values - clip, old_values + clip)
        error = torch.maximum(error, (bounded - returns).where(loss_mask, 0.0).square())
    return 0.5 * (error * weights).sum()


def whiten(values: torch.Tensor, mask: torch.Tensor, *, shift_mean: bool = True) -> torch.Tensor:
    """Divide values by their population standard deviation and, by default, shift them to mean 0 first.

    Args:
        values, mask: (B, K), of all ranks.
        shift_mean: False only divides. TRL and arXiv 2403.17031 instead shift, divide and add the mean again. That
            turns every zero reward into the same small constant, which favours short or long responses.

    Returns:
        (B, K), 0 outside the mask.
    """
    valid = values[mask].double()
    shifted = values - valid.mean() if shift_mean else values
    return (shifted / (valid.var(correction=0) + 1e-8).sqrt()).to(values.dtype).where(mask, 0.0)


def explained_variance(values: torch.Tensor, returns: torch.Tensor, mask: torch.Tensor) -> float:
    """1 - Var(returns - values) / Var(returns): 1 for a perfect critic, 0 for a constant one; NaN if undefined."""
    targets = returns[mask].double()
    if not len(targets) or (targets == targets[0]).all():
        return float("nan")
    error = targets - values[mask].double()
    return 1.0 - float(error.var(correction=0) / targets.var(correction=0))


def adapted_kl_coefficient(
    coefficient: float, kl: float, *, target: float, num_samples: int, horizon: int = 10_000
) -> float:
    """Adapt the KL coefficient by proportional control (arXiv 1909.08593, section 2.2).

    Args:
        kl, target: KL per response (summed over tokens, mean over responses), in nats. verl uses the mean per token,
            hence its much lower targets.
        num_samples: responses since the last update.
        horizon: responses after which an error of 20% or more has changed the coefficient by a factor of about e^0.2.
    """
    error = min(max(kl / target - 1.0, -0.2), 0.2)
    return coefficient * (1.0 + error * num_samples / horizon)

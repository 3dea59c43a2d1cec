"""The clipped policy loss for the engine, shared by the policy-gradient methods and PPO.

The *ratio* of a token is its probability under the policy in training, divided by that under the policy that sampled
it. The loss clips this ratio, so that several steps on the same samples stay near the policy that sampled them.

``kl_k1`` and ``kl_k3`` are Schulman's estimators of the KL between those two policies. The metric ``weight`` is the
denominator of a step's loss, and is 0 for a skipped step.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch

from raft.algorithms.loop.config import OnPolicyConfig
from raft.algorithms.loop.run import OnPolicyRun
from raft.core.errors import UserError
from raft.data.tokens.batching import Batch
from raft.data.tokens.token_rows import TokenRow
from raft.engine.losses import read_in_chunks
from raft.engine.sums import LossFn, LossSums, Sums
from raft.functional.logprobs import entropy
from raft.functional.policy_loss import mean_metrics, policy_loss, policy_metrics
from raft.models.forward import SampledFrom
from raft.rollout.samples import Sample

EXTREME_METRICS = ("ratio_max", "ratio_min")
PER_TOKEN_METRICS = ("tokens", "ratio", "clip_low", "clip_high", "dual_clip", "kl_k1", "kl_k3")
MAX_KL_OF_FIRST_STEP = {"fp32": 1e-6, "bf16": 1e-2}
"""The largest KL at an iteration's first step that rounding can explain, in nats per token (k3 estimator)."""


def clipped_loss(
    source: SampledFrom,
    *,
    clip_low: float,
    clip_high: float,
    dual_clip: float | None = None,
    kl_loss_coefficient: float = 0.0,
    entropy_coefficient: float = 0.0,
) -> LossFn:
    """Build the loss function for rows that have ``old_logprobs``, ``advantages`` and ``weights`` per token.

    Args:
        source: the distribution that the tokens were sampled from.
        kl_loss_coefficient: if it is above 0, the rows must also have ``reference_logprobs``.

    The other arguments are those of :func:`raft.functional.policy_loss.policy_loss`.
    """
    clips: dict[str, Any] = {"clip_low": clip_low, "clip_high": clip_high, "dual_clip": dual_clip}

    def loss_fn(model: Any, batch: Batch) -> LossSums:
        def per_token(logits: torch.Tensor, part: Batch) -> torch.Tensor:
            values = [source.logprobs(logits, part)]
            if entropy_coefficient:
                values.append(entropy(logits, source.temperature))
            return torch.stack(values, -1)

        # The last dimension has the log-probability, and then the entropy if the loss needs it.
        logprobs, *entropies = read_in_chunks(model, batch, per_token).unbind(-1)
        old_logprobs, advantages, weights = map(batch.at_targets, ("old_logprobs", "advantages", "weights"))
        loss = policy_loss(
            logprobs,
            old_logprobs,
            advantages,
            weights,
            reference_logprobs=batch.at_targets("reference_logprobs") if kl_loss_coefficient else None,
            kl_coefficient=kl_loss_coefficient,
            entropies=entropies[0] if entropies else None,
            entropy_coefficient=entropy_coefficient,
            **clips,
        )
        return LossSums(loss, *policy_metrics(logprobs, old_logprobs, advantages, weights, **clips))

    return loss_fn


def checked_means(run: OnPolicyRun, sums: Sums) -> Sums:
    """Turn a step's sums into means, and check that an iteration starts from the policy that sampled.

    Raises:
        UserError: if the probability ratios of the iteration's first step are not 1 within rounding.
    """
    # The other entries, such as ``loss`` and ``weight``, pass through unchanged.
    metrics = {name: value for name, value in sums.items() if name not in (*PER_TOKEN_METRICS, *EXTREME_METRICS)}
    token_sums = {name: sums[name] for name in PER_TOKEN_METRICS if name in sums}
    metrics |= mean_metrics(token_sums, {name: sums[name] for name in EXTREME_METRICS})
    # No step has changed the weights since sampling, so the KL must be 0. A skipped step has no KL to check.
    is_first_step = not run.progress.steps_taken
    if is_first_step and metrics["weight"] and metrics["kl_k3"] > MAX_KL_OF_FIRST_STEP[run.config.model.dtype]:
        raise UserError(
            f"iteration {run.progress.iteration}: before the first step the policy gives its samples other "
            f"probabilities than when they were scored (ratios {metrics['ratio_min']:.3g} to {metrics['ratio_max']:.3g}"
            f", mean {metrics['ratio']:.3g}, expected 1): the model computes differently in training."
        )
    return metrics


def check_ratios_known(config: OnPolicyConfig, method: str) -> None:
    """Raise UserError for top-p, top-k or LoRA dropout, with which the ratios would be wrong."""
    values = {**vars(config.sampling), **vars(config.lora)}
    for flag, neutral in {"top_p": 1.0, "top_k": 0, "lora_dropout": 0}.items():
        if (value := values[flag]) != neutral:
            raise UserError(
                f"--{flag}: got {value:g}, expected {neutral:g} with {method}: its probability ratios are those of the "
                "distribution that is sampled from."
            )


def corrected_for_sampler(
    rows: Sequence[TokenRow], samples: Sequence[Sample], cap: float
) -> tuple[list[TokenRow], dict[str, float]]:
    """Apply truncated importance sampling to vLLM's samples: scale advantages by min(policy / sampler, cap).

    vLLM's probabilities differ slightly from the policy's. If the policy gives a token 0.3 and vLLM gave it 0.2, the
    token's advantage is multiplied by min(1.5, cap). The factor is positive, so it does not change which tokens are
    clipped. A ``cap`` of 0 disables the correction.

    Returns:
        The corrected rows, and metrics of the difference between the policy's and vLLM's log-probabilities.
    """
    corrected = [*rows]
    differences = []
    for i, (row, sample) in enumerate(zip(rows, samples, strict=True)):
        if not sample.logprobs:  # not sampled by vLLM, so there is nothing to correct
            continue
        log_ratios = np.array(row.values["old_logprobs"])[row.loss_mask] - sample.logprobs
        differences.append(log_ratios)
        if cap:
            advantages = np.array(row.values["advantages"])
            advantages[row.loss_mask] *= np.minimum(np.exp(log_ratios), cap)
            corrected[i] = replace(row, values={**row.values, "advantages": advantages.tolist()})
    if not differences:
        return corrected, {}
    abs_differences = np.abs(np.concatenate(differences))
    return corrected, {
        "vllm/logprob_difference_mean": float(abs_differences.mean()),
        "vllm/logprob_difference_max": float(abs_differences.max()),
    }

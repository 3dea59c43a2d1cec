"""KL of a policy to its reference policy on given prompts, measured on responses that the policy samples."""

from collections.abc import Sequence
from typing import Any

import torch

from raft.data.tokens.batching import Batching, padded
from raft.data.tokens.token_rows import TokenRow
from raft.models.forward import policy_statistics, split_at_rope_switch
from raft.rollout.decoding.native_backend import generate
from raft.rollout.generation import SamplingParams


def sampled_kl(
    policy: Any,
    reference: Any | None,
    prompts: Sequence[Sequence[int]],
    tokenizer: Any,
    *,
    max_tokens: int,
    seed: int,
    batching: Batching | None = None,
) -> dict[str, float]:
    """Sample a response to each prompt at temperature 1, and compare the policies at its tokens; on this rank only.

    Args:
        policy, reference: as for :func:`raft.models.forward.reference_policy`; eval mode, full weights.
        prompts: token IDs.
        max_tokens: maximum response length.
        seed: the same seed gives the same random numbers.
        batching: how the rows are batched for the comparison; None: padded.

    Returns:
        ``kl``, ``kl_response`` and ``entropy``: see :func:`raft.models.forward.policy_statistics`.
    """
    uniforms = torch.rand(len(prompts), max_tokens, generator=torch.Generator().manual_seed(seed))
    sampling = SamplingParams(max_tokens=max_tokens)
    responses = generate(policy, prompts, range(len(prompts)), uniforms, sampling, tokenizer)
    rows = [
        TokenRow([*prompt, *response.tokens], [False] * len(prompt) + [True] * len(response.tokens))
        for prompt, response in zip(prompts, responses, strict=True)
    ]
    batching = batching or split_at_rope_switch(padded(0), policy)
    return policy_statistics(policy, reference, rows, batching=batching, batch_size=len(rows))

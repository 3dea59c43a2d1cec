"""Try the reward of a run or a probe on decoys, given its first scored samples: see ``raft.rewards.decoys``."""

from __future__ import annotations

from collections.abc import Sequence

from raft.core import distributed
from raft.core.errors import UserError
from raft.data.chat.templates import ConversationTemplate
from raft.onpolicy._collecting.rounds import penalty
from raft.onpolicy.config import OnPolicyConfig
from raft.rewards.candidate import Candidate
from raft.rewards.decoys import Hole, Response, find_holes
from raft.rewards.discard_rules import discard_reason
from raft.rewards.rewards import Rewards
from raft.rollout.samples import Sample

PROMPTS_IN_A_RUN, PROMPTS_IN_A_PROBE = 4, 12


def holes_of(
    config: OnPolicyConfig,
    rewards: Rewards,
    samples: Sequence[Sample],
    template: ConversationTemplate | None,
    *,
    num_prompts: int,
    has_penalties: bool = True,
) -> list[Hole]:
    """Find the kinds of decoys that score like the best of these samples, on all ranks together.

    Args:
        has_penalties: whether the samples' rewards include the penalties for KL and for a missing EOS.
    """
    responses = []
    for sample in samples:
        if (reward := sample.known_reward) is not None:
            if has_penalties:
                reward = round(reward + penalty(sample, config.raft), 6)
            has_no_answer = any(reason.startswith("no ") for reason in sample.failures.values())
            is_attempt = sample.finish_reason != "length" and not has_no_answer
            responses.append(Response(sample.as_candidate(), sample.prompt_index, reward, sample.correct, is_attempt))

    def encode(text: str) -> list[int] | None:
        if template is None:
            return None
        return [*template.tokenizer.encode(text, add_special_tokens=False), template.tokenizer.eos_token_id]

    def is_discarded(candidate: Candidate, reward: float) -> bool:
        try:
            return not distributed.is_main() or bool(discard_reason(config.discard, candidate, reward))
        except UserError:  # the user's rule cannot read this decoy
            return True

    holes = find_holes(
        rewards, responses, num_prompts=num_prompts, name="decoys", encode=encode, is_discarded=is_discarded
    )
    return distributed.broadcast(holes)

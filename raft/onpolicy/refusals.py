"""Refuse settings under which an algorithm could learn nothing, before a run spends time on them."""

from __future__ import annotations

from collections.abc import Sequence

from raft.core.config import require
from raft.core.errors import UserError
from raft.core.versions import Since
from raft.onpolicy.config import AlignConfig, OnPolicyConfig
from raft.onpolicy.rounds import check_rounds
from raft.rollout.samples import Sample

RIGHT_OR_WRONG = {"raft.rewards.arithmetic:correct": 0.0, "math": -1.0, "exact": -1.0, "json": -1.0}
"""The built-in sources with only two scores -> the lower one; the other is higher by 1."""
ENOUGH_SAMPLES = 32  # to show that a reward has no values between 0 and 1


def check_signal(config: OnPolicyConfig) -> None:
    """Raise UserError if the flags alone show that they cannot have their effect. Stored runs are not checked."""
    check_rounds(config)
    if not Since.REFUSALS_WITHOUT_SIGNAL.applies():
        return
    has_others = config.acting.acts
    if isinstance(config, AlignConfig):
        has_others |= bool(config.pool.candidates)
        if not config.uses_ratios:
            config.algorithm.check_unused()
    compares = config.needs.groups or config.rounds.sampling_strategy == "dynamic"
    require(
        not compares or config.sampling.top_k != 1 or has_others,
        "--top_k: got 1, expected 0 or at least 2: the responses to a prompt would be equal and cannot be compared.",
    )
    reward, least = config.reward, config.discard.discard_below
    if (
        least is None
        or config.acting.environment
        or {*reward.normalizations()} != {"none"}
        or min(reward.weights()) < 0
    ):
        return
    specs = reward.specs()
    require(
        least <= 0 or any(spec.kind != "rule" for spec in specs),
        f"--discard_below: got {least:g}, expected at most 0: rules score 0 at best, so no response would be left.",
    )
    if len(specs) == 1 and specs[0].kind in ("rule", "function") and specs[0].target in RIGHT_OR_WRONG:
        wrong, (weight,) = RIGHT_OR_WRONG[specs[0].target], reward.weights()
        right = weight * (wrong + 1)
        require(least <= right, f"--discard_below: got {least:g}, expected at most {right:g}, the highest reward.")
        if least > weight * wrong:
            _refuse_equal_rewards(config, "leaves only correct answers")


def check_first_rewards(config: OnPolicyConfig, samples: Sequence[Sample]) -> None:
    """Raise UserError if a run's first samples show rewards of 0 and 1, of which ``--discard_below`` leaves one."""
    least = config.discard.discard_below
    if least is None or not (0 < least <= 1 and Since.REFUSALS_WITHOUT_SIGNAL.applies()):
        return
    rewards = {sample.known_reward for sample in samples} - {None}
    if 1 in rewards and rewards <= {0, 1} and (least == 1 or len(samples) >= ENOUGH_SAMPLES):
        _refuse_equal_rewards(config, f"leaves only rewards of 1 (the first {len(samples)} responses all got 0 or 1)")


def _refuse_equal_rewards(config: OnPolicyConfig, effect: str) -> None:
    if config.needs.differences and not config.raft.missing_eos_penalty:
        name = f"--algorithm {config.algorithm.algorithm}" if isinstance(config, AlignConfig) else "PPO"
        raise UserError(
            f"--discard_below {config.discard.discard_below:g} {effect}, but {name} learns from the difference to "
            "wrong answers. Remove the flag, or use raft align --algorithm raft."
        )

"""The flags of the update (algorithm, sampling rounds, supervised replay), and each algorithm's requirements.

The requirements (:class:`Needs`) decide which of these flags an algorithm accepts.
"""

import re
from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass, field
from typing import Any, Literal

from raft.core.config import PreferenceLossConfig, require
from raft.core.errors import UserError
from raft.core.flags import Group, argument

UNTIL_CORRECT = "until_correct"
SWITCH_FLAGS = ("switch_when", "switch_learning_rate", "switch_temperature")


class AlgorithmConfig(Group):
    """Algorithm (except for those of the KL, the other flags of this group are for policy gradients)"""

    algorithm: str = argument(
        "raft",
        "How samples update the policy. raft: fine-tune on the best. raft++: the same, importance-weighted and "
        "clipped. reinforce, reinforce-rej, rloo, grpo, dr-grpo: policy gradient on all responses. online-dpo: DPO on "
        "the best and the worst response to each prompt. FIRST,SECOND: see --switch_when (docs/variants.md).",
        metavar="NAME",
    )
    updates_per_iteration: int | None = argument(
        None, "Optimizer steps per pass over an iteration's samples. Default: 4.", ge=1
    )
    loss_aggregation: Literal["token", "sequence", "constant"] | None = argument(
        None,
        "token: mean over the tokens of a step. sequence: mean of the means per response. constant: sum per response "
        "over output_max_length. Default: constant for dr-grpo, sequence for the others.",
    )
    clip_low: float = argument(0.2, "Clip the probability ratio at 1 - clip_low.", gt=0, le=1)
    clip_high: float = argument(0.2, "Clip the probability ratio at 1 + clip_high; 0.28 keeps more entropy.", gt=0)
    kl_loss_coefficient: float = argument(
        0.0,
        "Add this times the KL to the reference policy to the loss. It is RAFT's anchor, and 0 gives the paper's loss. "
        "If you set it, it is constant unless you also set --kl_budget. Policy gradients use the k3 estimator.",
        ge=0,
    )
    entropy_coefficient: float = argument(0.0, "Subtract this times the entropy of the policy from the loss.", ge=0)
    switch_when: str | None = argument(
        None,
        "With --algorithm raft,SECOND or raft++,SECOND: switch after N iterations, or when entropy has stopped falling "
        "or the number of newly solved prompts has stopped rising for two iterations (entropy:3 for three).",
        metavar="N|entropy|solved",
    )
    switch_learning_rate: float | None = argument(
        None, "Peak learning rate after the switch; none: --learning_rate.", ge=0
    )
    switch_temperature: float | None = argument(None, "Temperature after the switch; none: --temperature.", gt=0)
    kl_budget: float = argument(
        0.0,
        "How far RAFT may move the model from its start, in nats per response. If the initial model's responses "
        "average over 100 tokens, it is per 100 of those tokens. Beyond it, the weight of --kl_loss_coefficient rises "
        "steeply. 0: a constant weight.",
        on_resume="next_iteration",
        ge=0,
    )

    @property
    def switch_rule(self) -> tuple[str, int]:
        """The parsed ``--switch_when``: the rule (``iterations``, ``entropy`` or ``solved``) and its count N."""
        match = re.fullmatch(r"([1-9]\d*)|(entropy|solved)(?::([1-9]\d*))?", self.switch_when or "")
        if match is None:
            raise UserError(f"--switch_when: got {self.switch_when or 'none'}, expected N >= 1, entropy or solved.")
        return match[2] or "iterations", int(match[1] or match[3] or 2)

    def check(self) -> None:
        require(
            is_like_raft(self.algorithm) or not self.kl_budget,
            f"--kl_budget: got {self.kl_budget:g} with --algorithm {self.algorithm}, expected raft.",
        )
        needs = needs_of(self.algorithm)
        if len(needs) > 1 or any(getattr(self, name) is not None for name in SWITCH_FLAGS):
            is_valid = [phase.selects for phase in needs] == [True, False] and self.switch_rule
            require(
                bool(is_valid),
                f"--algorithm: got {self.algorithm} for a switch, expected two such as raft,grpo.",
            )
        elif not needs[0].ratios:
            self.check_unused()

    def check_unused(self) -> None:
        """Raise UserError if a flag for policy gradients is set."""
        expected = "a policy gradient, such as raft++ or grpo"
        anchor_flags = ("kl_loss_coefficient", "kl_budget") if is_like_raft(self.algorithm) else ()
        check_unchanged(self, self.algorithm, expected=expected, but=("algorithm", *SWITCH_FLAGS, *anchor_flags))

    def alone(self, name: str) -> AlgorithmConfig:
        """Return the flags for the algorithm ``name``, which is one of the two in a switch."""
        unset: dict[str, Any] = dict.fromkeys(SWITCH_FLAGS)
        return replace(self, algorithm=name, **unset) if needs_of(name)[0].ratios else AlgorithmConfig(algorithm=name)


class OnlineDpoConfig(PreferenceLossConfig):
    """Online DPO"""

    update_reference_every_n_iterations: int = argument(
        1,
        "Use the policy at the start of every N-th iteration as the reference policy. 1: the policy that sampled the "
        "responses. 0: always the initial model.",
        ge=0,
    )


HINTS = {
    "beta": " For other algorithms, it is --kl_loss_coefficient (in the loss) or --kl_coefficient (on rewards).",
    "kl_loss_coefficient": " The KL penalty on rewards is --kl_coefficient.",
}


def check_unchanged(flags: Group, algorithm: str, *, expected: str, but: tuple[str, ...] = ()) -> None:
    """Raise UserError if a flag of a group that ``algorithm`` ignores is set. Flags in ``but`` are exempt.

    Args:
        expected: the algorithms that use the group, for the error message.
    """
    for flag in flags.flags().values():
        value = getattr(flags, flag.name)
        require(
            value in (flag.default, []) or flag.name in but,
            f"--{flag.name}: got {value} with --algorithm {algorithm}, expected {expected}.{HINTS.get(flag.name, '')}",
        )


class RoundsConfig(Group):
    """Sampling rounds"""

    sampling_strategy: Literal["fixed", "until_correct", "dynamic", "adaptive"] = argument(
        "fixed",
        "fixed: k responses to each prompt. until_correct: up to k, and no more once a checker accepts one. dynamic: "
        "drop prompts whose responses all have the same reward, and sample others in their place. adaptive: sample k "
        "more responses to a prompt until one is above target_quantile.",
    )
    max_samples_per_prompt: int | None = argument(
        None,
        "Budget of adaptive sampling: responses to a prompt. Dynamic sampling spends up to this times the number of "
        "prompts in an iteration. Default: 4 times num_samples_per_prompt. With until_correct, unsolved prompts get up "
        "to this many, from the responses that solved ones have saved.",
        ge=1,
    )
    target_quantile: float = argument(
        0.75,
        "Adaptive sampling: the reward to exceed, as a quantile of the rewards in the iteration's first round.",
        ge=0,
        lt=1,
    )

    @property
    def exceeds_b_times_k(self) -> bool:
        """Whether an iteration may sample more responses than with fixed sampling."""
        return self.sampling_strategy in ("dynamic", "adaptive")

    def check(self) -> None:
        quantile = self.target_quantile
        strategy, budget = self.sampling_strategy, self.max_samples_per_prompt
        require(
            strategy != "fixed" or budget is None,
            f"--max_samples_per_prompt: got {budget}, expected --sampling_strategy dynamic, adaptive or until_correct "
            "with it.",
        )
        require(
            strategy == "adaptive" or quantile == RoundsConfig.default("target_quantile"),
            f"--target_quantile: got {quantile}, expected --sampling_strategy adaptive with it.",
        )


class ReplayConfig(Group):
    """Supervised replay (PTX)"""

    replay_dataset_path: str | None = argument(
        None,
        "Conversations or plain texts mixed into every optimizer step, as many rows as responses, to keep abilities "
        "that the reward ignores. none: no replay.",
        aliases=("ptx_dataset_path",),
        reads="data",
    )
    replay_coef: float = argument(
        0.1,
        "Weight of their loss, a mean per token, relative to the policy's. Watch train/replay_grad_fraction.",
        aliases=("ptx_coef",),
        gt=0,
    )
    replay_mix: Literal["add", "convex"] = argument(
        "add",
        "add: policy loss + replay_coef * their loss. convex: (1 - replay_coef) * policy loss + replay_coef * their "
        "loss, as in ColossalAI.",
        aliases=("ptx_mix",),
    )

    def check(self) -> None:
        coefficient, is_convex = self.replay_coef, self.replay_mix == "convex"
        require(
            coefficient < 1 or not is_convex,
            f"--replay_coef: got {coefficient:g}, expected a number < 1 with --replay_mix convex.",
        )


# ----------------------------------------------------------------------------------------------------------------------
# Flag checks, defaults, memory plans and the loop read an algorithm's ``Needs`` to decide how to treat it.

ONLINE_DPO = "online-dpo"


@dataclass(frozen=True)
class Needs:
    """The requirements of an algorithm. The defaults are those of a policy gradient on single responses.

    Attributes:
        ratios: the algorithm uses importance ratios per token, so all samples must come from the current policy.
            It reads the flags of the group ``algorithm``.
        own_steps: ``--updates_per_iteration`` decides the rows of an optimizer step, not the batch size flags.
        selects: it trains only on the best responses, as ``--keep_per_prompt`` says.
        groups: it compares the responses to a prompt, so there must be several.
        differences: it learns nothing from responses that all have the same reward.
        pairs: it trains on preference pairs, and reads the flags of the group ``dpo``.
        trains_once: it calls ``run.train`` once per iteration, so the schedule can fit the steps that it takes.
        defaults, lora_defaults: flag defaults that override the table in ``defaults``, without and with ``--use_lora``.
        is_like_raft: it trains with ``Raft.update``, and so has RAFT's defaults, learning-rate search, KL term
            (anchor), and second try on unsolved prompts.
    """

    ratios: bool = True
    own_steps: bool = True
    selects: bool = False
    groups: bool = False
    differences: bool = False
    pairs: bool = False
    trains_once: bool = False
    defaults: Mapping[str, Any] = field(default_factory=dict)
    lora_defaults: Mapping[str, Any] = field(default_factory=dict)
    is_like_raft: bool = False

    @property
    def logprobs(self) -> bool:
        """Whether the algorithm computes log-probabilities of its samples before it trains."""
        return self.ratios or self.pairs

    @property
    def pool(self) -> bool:
        """Whether the algorithm can train on the samples of earlier iterations."""
        return self.selects and not self.ratios


_POLICY_GRADIENT = Needs(trains_once=True)
_WITHOUT_RATIOS = replace(_POLICY_GRADIENT, ratios=False, own_steps=False)
PPO = replace(_POLICY_GRADIENT, own_steps=False, differences=True)
NEEDS = {
    "raft": replace(_WITHOUT_RATIOS, selects=True, is_like_raft=True),
    "raft++": replace(_POLICY_GRADIENT, selects=True),
    "reinforce": _POLICY_GRADIENT,
    **dict.fromkeys(
        ("reinforce-rej", "rloo", "grpo", "dr-grpo"), replace(_POLICY_GRADIENT, groups=True, differences=True)
    ),
    ONLINE_DPO: replace(_WITHOUT_RATIOS, groups=True, differences=True, pairs=True),
}
"""Each algorithm's needs, by its name in ``--algorithm``; :func:`raft.algorithms.registry.register` adds others."""


def needs_of(names: str) -> list[Needs]:
    """Return the needs of the algorithm in ``--algorithm``, or of both in a switch."""
    return [NEEDS.get(name, Needs()) for name in names.split(",")]


def is_like_raft(names: str) -> bool:
    """Whether ``--algorithm`` names a single algorithm, which is RAFT or declares ``Needs.is_like_raft``."""
    return "," not in names and starts_like_raft(names)


def starts_like_raft(names: str) -> bool:
    """Whether the first algorithm in ``--algorithm`` is RAFT or declares ``Needs.is_like_raft``."""
    return needs_of(names)[0].is_like_raft

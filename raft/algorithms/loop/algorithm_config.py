"""The flags that define an on-policy algorithm: how many responses it samples, which it keeps, and how it trains.

Each ``Group`` is a section of ``raft align --help``. Not every algorithm accepts every flag. :class:`Needs` declares
what an algorithm requires, and flag checks, defaults, memory plans and the loop all decide by that, never by its name.

A *switch* is a run with two algorithms in sequence, as in ``--algorithm raft,grpo``. Each of the two is a *phase*.
As in the paper, RAFT samples b*k responses per iteration, and keeps b of them. A *checker* is a reward that says
whether a response is correct. The *anchor* is a KL term in RAFT's loss that keeps the policy near the initial model.

In ``argument``, ``on_resume`` says whether a resumed run may change the flag, and ``reads`` marks a flag that names a
file or a model: see ``raft.core.flags``.
"""

import math
import re
from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass, field
from typing import Any, Literal

from raft.core.config import (
    PreferenceLossConfig,
    require,
)
from raft.core.errors import UserError
from raft.core.flags import Group, argument
from raft.data.tokens.token_rows import loss_distribution_argument
from raft.rollout.samplers.kinds import HELP

ONLINE_DPO = "online-dpo"
UNTIL_CORRECT = "until_correct"
ALL = 10**9  # the number that --keep_per_prompt all stands for
SWITCH_FLAGS = ("switch_when", "switch_learning_rate", "switch_temperature")


_FLAG_HINTS = {  # for flags that users confuse with others
    "beta": " For other algorithms, it is --kl_loss_coefficient (in the loss) or --kl_coefficient (on rewards).",
    "kl_loss_coefficient": " The KL penalty on rewards is --kl_coefficient.",
}


@dataclass(frozen=True)
class Needs:
    """The requirements of an algorithm. The defaults are those of a policy gradient on single responses.

    Attributes:
        ratios: the algorithm uses importance ratios per token, so all samples must come from the current policy.
            It reads the flags of the group ``algorithm``.
        own_steps: it splits an iteration's rows into ``--updates_per_iteration`` optimizer steps. If false, the batch
            size flags decide the rows of a step.
        selects: it trains only on the best ``--keep_per_prompt`` responses to each prompt.
        groups: it compares the responses to a prompt, so there must be several.
        differences: it learns only from differences between rewards, so responses with equal rewards teach it nothing.
        pairs: it trains on preference pairs, and reads the flags of the group ``dpo``.
        trains_once: it calls ``run.train`` once per iteration, so the schedule can fit the steps that it takes.
        defaults, lora_defaults: flag defaults that override the table in ``defaults``, without and with ``--use_lora``.
        is_like_raft: it trains with ``Raft.update``, and so has RAFT's defaults, learning-rate search, KL term
            (anchor), and second try on unsolved prompts. ``selects`` is wider: raft++ selects, but has its own loss.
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
    """Return the needs of each algorithm in ``--algorithm``: one entry for "raft", and two for "raft,grpo"."""
    return [NEEDS.get(name, Needs()) for name in names.split(",")]


def is_like_raft(names: str) -> bool:
    """Whether the whole run is like RAFT (``Needs.is_like_raft``): true for "raft", but false for "raft,grpo"."""
    return "," not in names and starts_like_raft(names)


def starts_like_raft(names: str) -> bool:
    """Whether the run's first algorithm is like RAFT: true for both "raft" and "raft,grpo"."""
    return needs_of(names)[0].is_like_raft


def check_unchanged(group: Group, algorithm: str, *, expected: str, exempt: tuple[str, ...] = ()) -> None:
    """Raise UserError if the user has changed a flag of a group that ``algorithm`` ignores.

    Args:
        expected: the algorithms that use the group, for the error message.
        exempt: the flags of the group that ``algorithm`` does use.
    """
    for flag in group.flags().values():
        value, hint = getattr(group, flag.name), _FLAG_HINTS.get(flag.name, "")
        require(
            value in (flag.default, []) or flag.name in exempt,
            f"--{flag.name}: got {value} with --algorithm {algorithm}, expected {expected}.{hint}",
        )


def keep_argument() -> str:
    """Declare ``--keep_per_prompt``."""
    return argument(
        "1",
        "Keep the best N different responses to each prompt, or all that the discard rules leave. Only for raft and "
        "raft++.",
        metavar="N|all",
    )


def num_kept(text: str, strategy: str) -> int:
    """Parse ``--keep_per_prompt``, and check it against ``--collection_strategy``."""
    # A number has at most nine digits, so it is always below ALL.
    require(bool(re.fullmatch(r"[1-9]\d{0,8}|all", text)), f"--keep_per_prompt: got {text}, expected N >= 1 or all.")
    require(
        text == "1" or strategy != "top",
        f"--keep_per_prompt: got {text} with --collection_strategy top, expected local.",
    )
    return ALL if text == "all" else int(text)


class RaftConfig(Group):
    """RAFT"""

    dataset_path: str = argument(
        "raft:prompts",
        "Prompts: file, directory or hub name in any format of docs/data.md. Responses in the data are ignored. If "
        "neither prompts nor a reward are given, a small demo runs (raft:default).",
        reads="data",
    )
    num_raft_iteration: int = argument(
        6,
        "Iterations of sampling, ranking and fine-tuning.",
        on_resume="next_iteration",
        ge=1,
    )
    raft_batch_size: int = argument(
        16,
        "b: of b*k responses sampled per iteration, b are kept and trained on. Algorithms that train on all of them "
        "sample k for each of b prompts.",
        ge=1,
    )
    collection_strategy: Literal["top", "local", "random"] = argument(
        "local",
        "local: best of k responses for each of b prompts. top: best b of b*k prompts with one response each. random: "
        "sampled like local, selected at random (control).",
    )
    top_reward_percentage: float | None = argument(
        None, "Fraction of samples kept, 1/k: 0.125 keeps one in eight. Use this or --num_samples_per_prompt."
    )
    num_samples_per_prompt: int | None = argument(None, "k, responses sampled per kept response.", ge=1)
    deduplicate_responses: bool = argument(
        False,
        "Select each response text at most once per iteration; other prompts keep their next best response. Only for "
        "raft and raft++.",
    )
    kl_coefficient: float = argument(
        0.0,
        "KL penalty beta: rank by reward - beta * log(policy / reference). Above 0, every device needs the reference "
        "policy.",
        ge=0,
    )
    missing_eos_penalty: float = argument(
        0.0,
        "Subtract this from the reward of a response that reached the maximum length, in training only. inf: it "
        "counts as the worst response to its prompt, unless the model ends hardly any, as base models do.",
        metavar="X|inf",
        ge=0,
    )
    save_every_n_iterations: int | None = argument(
        None,
        "Write a checkpoint for --resume every N iterations; 0: only by --save_every_minutes. Default: by time.",
        on_resume="free",
        ge=0,
    )
    save_steps: int = argument(
        0,
        "Also checkpoint within an iteration, every N optimizer steps. See also --save_every_minutes.",
        on_resume="free",
        ge=0,
    )
    save_total_limit: int = argument(1, "Checkpoints to keep; older ones are deleted.", on_resume="free", ge=1)
    keep_per_prompt: str = keep_argument()
    export_every_n_iterations: int = argument(
        0, "Evaluate the policy and save it as a model in exports/ every N iterations; 0: never.", ge=0
    )

    save_every_minutes: float | None = argument(
        None,
        "Write a checkpoint after an iteration if the last one is this old; 0: never. Without this flag and "
        "--save_every_n_iterations: about one minute per GiB of a checkpoint, at most 30.",
        on_resume="free",
        ge=0,
    )
    write_in_background: bool | None = argument(
        None,
        "Compute metrics, and write files and checkpoints from a copy in host memory, while the run continues. "
        "Default: on GPUs; on CPUs, from 50 million trained weights if memory is ample.",
        on_resume="free",
    )
    skip_solved: str | None = argument(
        None,
        "Skip the training prompts that were always solved, according to this pass_rates.jsonl of raft probe.",
        metavar="FILE",
        reads="file",
    )
    max_minutes: float | None = argument(
        None,
        "Train on as many prompts as fit into this time, with loading and evaluations. Set it for every real run, "
        "which otherwise ends after a few iterations. The learning rate's schedule ends with it. A run takes at least "
        "one iteration.",
        on_resume="next_iteration",
        gt=0,
    )
    loss_distribution: Literal["sampling", "model"] = loss_distribution_argument()

    @property
    def num_kept(self) -> int:
        """The most responses to keep per prompt."""
        return num_kept(self.keep_per_prompt, self.collection_strategy)

    def check(self) -> None:
        num_kept(self.keep_per_prompt, self.collection_strategy)  # raises for an invalid value
        if self.top_reward_percentage is None:
            return
        fraction, k = self.top_reward_percentage, self.num_samples_per_prompt
        require(  # the tolerance accepts 0.33 for 1/3
            0 < fraction <= 1 and abs(1 / fraction - round(1 / fraction)) < 0.05,
            f"--top_reward_percentage: got {fraction}, expected 1/k for an integer k: 0.5, 0.25, 0.2, 0.125, ...",
        )
        require(
            k in (None, round(1 / fraction)),
            f"--top_reward_percentage {fraction} implies --num_samples_per_prompt {round(1 / fraction)}, got {k}. Set "
            "only one of them.",
        )

    @property
    def k(self) -> int:
        """The paper's k: responses sampled for each one that is kept."""
        if self.top_reward_percentage is not None:
            return round(1 / self.top_reward_percentage)
        return self.num_samples_per_prompt or 8

    @property
    def fixed_eos_penalty(self) -> float:
        """The finite part of ``--missing_eos_penalty``: 0 for ``inf``, which ranks a cut-off response last instead."""
        return 0.0 if math.isinf(self.missing_eos_penalty) else self.missing_eos_penalty

    @property
    def num_prompts(self) -> int:
        """Prompts per iteration: b, or b*k with ``--collection_strategy top``."""
        return self.raft_batch_size * self.k if self.collection_strategy == "top" else self.raft_batch_size

    @property
    def samples_per_prompt(self) -> int:
        """Responses sampled for each prompt: k, or 1 with ``--collection_strategy top``."""
        return 1 if self.collection_strategy == "top" else self.k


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
        "Weight of the KL to the reference policy in the loss. That term is RAFT's anchor, and 0 gives the paper's "
        "loss. A weight that you set is constant, unless you also set --kl_budget. Policy gradients use the k3 "
        "estimator.",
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
        "average over 100 tokens, the budget is per 100 tokens. Beyond the budget, the weight of the KL loss rises "
        "steeply. 0: a constant weight.",
        on_resume="next_iteration",
        ge=0,
    )

    @property
    def switch_rule(self) -> tuple[str, int]:
        """The parsed ``--switch_when``: the rule's name, and its number of iterations.

        "5" is ("iterations", 5), "entropy:3" is ("entropy", 3), and "solved" is ("solved", 2).
        """
        text = self.switch_when or ""
        if re.fullmatch(r"[1-9]\d*", text):
            return "iterations", int(text)
        if match := re.fullmatch(r"(?P<rule>entropy|solved)(:(?P<count>[1-9]\d*))?", text):
            return match["rule"], int(match["count"] or 2)
        raise UserError(f"--switch_when: got {text or 'none'}, expected N >= 1, entropy or solved.")

    def check(self) -> None:
        require(
            is_like_raft(self.algorithm) or not self.kl_budget,
            f"--kl_budget: got {self.kl_budget:g} with --algorithm {self.algorithm}, expected raft.",
        )
        needs = needs_of(self.algorithm)
        if len(needs) > 1 or any(getattr(self, name) is not None for name in SWITCH_FLAGS):
            selects_by_phase = [phase.selects for phase in needs]
            require(
                selects_by_phase == [True, False],  # two algorithms, of which only the first keeps the best responses
                f"--algorithm: got {self.algorithm} for a switch, expected two such as raft,grpo.",
            )
            _ = self.switch_rule  # raises for an invalid value
        elif not needs[0].ratios:
            self.check_unused()

    def check_unused(self) -> None:
        """Raise UserError if a flag for policy gradients is set."""
        expected = "a policy gradient, such as raft++ or grpo"
        anchor_flags = ("kl_loss_coefficient", "kl_budget") if is_like_raft(self.algorithm) else ()
        check_unchanged(self, self.algorithm, expected=expected, exempt=("algorithm", *SWITCH_FLAGS, *anchor_flags))

    def for_phase(self, name: str) -> AlgorithmConfig:
        """Return the flags for the algorithm ``name``, which is one of the two in a switch."""
        if not needs_of(name)[0].ratios:  # such as raft: the flags are meant for the other phase, so reset them
            return AlgorithmConfig(algorithm=name)
        unset: dict[str, Any] = dict.fromkeys(SWITCH_FLAGS)
        return replace(self, algorithm=name, **unset)


class OnlineDpoConfig(PreferenceLossConfig):
    """Online DPO"""

    update_reference_every_n_iterations: int = argument(
        1,
        "Use the policy at the start of every N-th iteration as the reference policy. 1: the policy that sampled the "
        "responses. 0: always the initial model.",
        ge=0,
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
        "Maximum responses to a prompt with adaptive sampling. Dynamic sampling has this budget per prompt on "
        "average. Default: 4 times num_samples_per_prompt. With until_correct, unsolved prompts get up to this many, "
        "from the budget that solved prompts leave.",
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
        """Whether an iteration may sample more than k responses for each of its b prompts."""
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
        "Weight of the replayed rows' loss, a mean per token, relative to the policy's loss. Watch "
        "train/replay_grad_fraction.",
        aliases=("ptx_coef",),
        gt=0,
    )
    replay_mix: Literal["add", "convex"] = argument(
        "add",
        "add: policy loss + replay_coef * replay loss. convex: (1 - replay_coef) * policy loss + replay_coef * replay "
        "loss, as in ColossalAI.",
        aliases=("ptx_mix",),
    )

    def check(self) -> None:
        coefficient, is_convex = self.replay_coef, self.replay_mix == "convex"
        require(
            coefficient < 1 or not is_convex,
            f"--replay_coef: got {coefficient:g}, expected a number < 1 with --replay_mix convex.",
        )


class GuidanceConfig(Group):
    """Help while sampling (in neither training rows nor held-out prompts)"""

    sampling_system: str | None = argument(None, "Text added to the system message while sampling.")
    sampling_examples: str | None = argument(
        None, "Conversations that stand before each prompt while sampling, as worked examples.", reads="data"
    )


def thoughts_argument() -> bool | None:
    """Declare ``--teacher_thoughts``."""
    return argument(
        None,
        "Whether another model's reasoning becomes part of its responses, so that a student is trained on it. Default: "
        "only reasoning that stands in the text of a response.",
    )


class PoolConfig(Group):
    """Further samples to select from and train on"""

    candidates: list[str] = argument(
        [],
        "Responses that compete with the policy's own: [NAME=] and a model or run, a file with the columns prompt and "
        f"response such as a run's unsolved.jsonl, {HELP}.",
        metavar="SOURCE",
        commas=False,
    )
    candidates_per_prompt: int = argument(1, "Responses to each prompt from each such model or endpoint.", ge=1)
    teacher_thoughts: bool | None = thoughts_argument()
    pool_iterations: int = argument(1, "Fine-tune on the selected samples of the last N iterations, each once.", ge=1)
    restart_from_initial: bool = argument(
        False,
        "Reset weights and optimizer before each iteration's training, as ReST-EM does. The default schedule is "
        "then constant.",
    )
    second_try: Literal["auto", "true", "false"] = argument(
        "auto",
        "With a checker, try a prompt without a correct response again: first with variants of its wrong responses, "
        "then after the run's own solutions to similar prompts. auto: not with a paid reward or long solutions, or "
        "while the best responses are only partly right, and examples only while they help. true: always.",
        resolved_at_start=True,
    )


class StepSizeConfig(Group):
    """Step size"""

    target_step: float = argument(
        0.0,
        "How far an iteration may move the model. RAFT adapts its learning rate to this (docs/rejection_sampling.md). "
        "Start again with 2 if the model gets worse, and with 8 if it learns too slowly. 0: a fixed rate. "
        "--learning_rate alone also fixes the rate, and with this flag it sets the first rate.",
        on_resume="next_iteration",
        ge=0,
    )

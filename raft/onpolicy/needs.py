"""The needs of each algorithm: flags, defaults, memory plans and the loop ask them. Does not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

ONLINE_DPO = "online-dpo"


@dataclass(frozen=True)
class Needs:
    """The requirements of an algorithm. The defaults are those of a policy gradient on single responses.

    Attributes:
        ratios: it weights tokens by their probability when they were sampled, so all samples must be the current
            policy's own. It reads the flags of the group ``algorithm``.
        own_steps: ``--updates_per_iteration`` decides the rows of an optimizer step, not the batch size flags.
        selects: it trains only on the best responses, as ``--keep_per_prompt`` says.
        groups: it compares the responses to a prompt, so there must be several.
        differences: it learns nothing from responses that all have the same reward.
        pairs: it trains on preference pairs, and reads the flags of the group ``dpo``.
        trains_once: it calls ``run.train`` once per iteration, so the schedule can fit the steps that it takes.
        defaults, lora_defaults: of flags, without and with ``--use_lora``, where they differ from the table's.
        is_like_raft: it trains with ``Raft.update``, and so has RAFT's defaults, step control, anchor and second try.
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
        """Whether it reads log-probabilities of its samples before it trains."""
        return self.ratios or self.pairs

    @property
    def pool(self) -> bool:
        """Whether it can train on the samples of earlier iterations."""
        return self.selects and not self.ratios


_GRADIENT = Needs(trains_once=True)
_BY_BATCH_FLAGS = replace(_GRADIENT, ratios=False, own_steps=False)
PPO = replace(_GRADIENT, own_steps=False, differences=True)
NEEDS = {
    "raft": replace(_BY_BATCH_FLAGS, selects=True, is_like_raft=True),
    "raft++": replace(_GRADIENT, selects=True),
    "reinforce": _GRADIENT,
    **dict.fromkeys(("reinforce-rej", "rloo", "grpo", "dr-grpo"), replace(_GRADIENT, groups=True, differences=True)),
    ONLINE_DPO: replace(_BY_BATCH_FLAGS, groups=True, differences=True, pairs=True),
}
"""By the name in ``--algorithm``; :func:`raft.algorithms.registry.register` adds others."""


def needs_of(names: str) -> list[Needs]:
    """Return the needs of the algorithm in ``--algorithm``, or of both in a switch."""
    return [NEEDS.get(name, Needs()) for name in names.split(",")]

"""Find the held-out pairs that a reward model gets most wrong, because those often have a wrong label."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raft.data.split import spread
from raft.data.tokens.preferences import PreferencePair
from raft.reports._supervised import shortened
from raft.rewards.models.reward_model import RewardModel

NUM_SHOWN = 5
LEAST_PAIRS, MOST_PAIRS, SHARE = 16, 200, 1 / 8  # that are scored, and their part of the trained pairs


def worst_pairs(model: RewardModel, held_out: Sequence[PreferencePair], num_trained: int) -> list[dict[str, Any]]:
    """List the worst first. Every rank scores the same texts."""
    found: list[dict[str, Any]] = []
    for pair in spread(held_out, min(max(int(SHARE * num_trained), LEAST_PAIRS), MOST_PAIRS)):
        scores = model.score_rows([side.tokens for side in pair.rows])
        if (row := pair.row) and scores[0] < scores[1]:
            prompt = row.messages[-1]["content"] if row.messages else ""
            texts = {"prompt": prompt, "chosen": row.chosen or "", "rejected": row.rejected or ""}
            found.append(
                {name: shortened(text) for name, text in texts.items()} | {"scores": scores, "source": row.source}
            )
    return sorted(found, key=lambda one: one["scores"][0] - one["scores"][1])[:NUM_SHOWN]

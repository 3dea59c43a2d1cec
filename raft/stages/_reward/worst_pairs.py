"""Find the held-out pairs that a reward model gets most wrong, because those often have a wrong label."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raft.data.tokens.preferences import PreferencePair
from raft.reports._supervised import shortened
from raft.rewards.models.reward_model import RewardModel

NUM_SHOWN = 5


def worst_pairs(
    model: RewardModel, held_out: Sequence[PreferencePair], margins: Sequence[float]
) -> list[dict[str, Any]]:
    """List the worst first. The ``margins`` of the last evaluation choose them, so only a few are scored again."""
    worst = [held_out[i] for i in sorted(range(len(margins)), key=margins.__getitem__)[:NUM_SHOWN]]
    sides, size = [side.tokens for pair in worst for side in pair.rows], 2 * model.batch_size
    of_texts = [score for at in range(0, len(sides), size) for score in model.score_rows(sides[at : at + size])]
    found: list[dict[str, Any]] = []
    for pair, *scores in zip(worst, of_texts[::2], of_texts[1::2], strict=True):
        if (row := pair.row) and scores[0] < scores[1]:
            prompt = row.messages[-1]["content"] if row.messages else ""
            texts = {"prompt": prompt, "chosen": row.chosen or "", "rejected": row.rejected or ""}
            found.append(
                {name: shortened(text) for name, text in texts.items()} | {"scores": scores, "source": row.source}
            )
    return sorted(found, key=lambda one: one["scores"][0] - one["scores"][1])

"""Give training pairs a third response: a spoiled copy of the chosen one, which must score lower than it.

People rarely label a loop or an answer to another question, so a reward model would not learn to reject them. RRM
(arXiv 2409.13156) adds pairs for this. A third response is cheaper, because it shares the chosen response's pass, and
it leaves the optimizer steps as they are.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import cycle
from random import Random

from raft.core.errors import UserError
from raft.data.rows import Row
from raft.data.tokens.batching import PACKED, of_pairs
from raft.data.tokens.preferences import PreferencePair
from raft.functional._spoiling import KINDS
from raft.rewards.models.pair_reader import PairReader
from raft.stages.reward_config import PreferenceConfig

BUDGET = 0.25  # of the tokens that training reads without them
NUM_DRAWN = 8  # answers to other prompts, of which the one with the nearest length is taken


def with_spoiled(
    pairs: Sequence[PreferencePair], reader: PairReader, config: PreferenceConfig, seed: int
) -> tuple[list[PreferencePair], Counter[str]]:
    """Add spoiled responses to as many pairs as the budget allows, and count them by kind.

    Nothing is truncated for them, since the model would learn to recognise the truncation.
    """
    pairs, counts = list(pairs), Counter[str]()
    if config.spoiled_pairs == "false":
        return pairs, counts
    random, rows = Random(seed), {i: pair.row for i, pair in enumerate(pairs) if pair.row}
    donors = [row for row in rows.values() if (row.rejected or "").strip()]
    whole = [i for i in rows if all(len(side.tokens) < config.max_length for side in pairs[i].rows)]
    kinds = dict(zip(random.sample(whole, len(whole)), cycle(KINDS), strict=False))
    spoiled = [replace(row, number=i) for i in kinds if (row := _spoiled(rows[i], kinds[i], donors, random))]
    try:
        encoded, _ = reader.encode(spoiled, max_length=config.max_length, overlong="drop", compact=True)
    except UserError:  # none is left, which the run says
        return pairs, counts
    cost = _all_tokens if reader.pools else of_pairs(PACKED).length  # a decoder reads a shared start once
    left = BUDGET * sum(map(cost, pairs))
    for pair in encoded:
        assert pair.row and pair.row.number is not None
        i = pair.row.number
        extended = replace(pairs[i], spoiled=pair.rejected)
        if (left := left - cost(extended) + cost(pairs[i])) < 0:
            break
        pairs[i] = extended
        counts[kinds[i]] += 1
    return pairs, counts


def described(counts: Counter[str], config: PreferenceConfig) -> str:
    """Say what :func:`with_spoiled` has added."""
    if not counts:
        return f"added no spoiled responses: they need different prompts, and room in --max_length {config.max_length}"
    kinds = ", ".join(f"{counts[kind]} with {kind}" for kind in KINDS if counts[kind])
    return f"added {counts.total()} spoiled responses to the training pairs: {kinds} (--spoiled_pairs false adds none)"


def _all_tokens(pair: PreferencePair) -> int:
    return sum(len(row.tokens) for row in pair.all_rows)


def _spoiled(row: Row, kind: str, donors: Sequence[Row], random: Random) -> Row | None:
    """Pair a row's chosen response with a spoiled one.

    Unrelated answers are rejected ones. A chosen one may be as good, if the labels do not depend on the prompt.
    """
    text, drawn = row.chosen or "", random.sample(donors, min(NUM_DRAWN, len(donors)))
    others = [other.rejected or "" for other in drawn if other.messages != row.messages]
    if not (text.strip() and others):
        return None
    other = min(others, key=lambda answer: abs(len(answer) - len(text)))
    return replace(row, rejected=KINDS[kind](text, other, random), branches=(row.branches[0], row.branches[0]))

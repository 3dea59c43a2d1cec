"""Try the probes of ``raft evaluate-reward`` on a few held-out pairs, at the end of ``raft reward``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from raft.core import distributed
from raft.core.errors import UserError
from raft.core.progress import tqdm
from raft.data.rows import Row
from raft.functional._gain import least_gain
from raft.functional.probes import PROBES, Probe
from raft.rewards.models.reward_model import RewardModel

NUM_ROWS = 16
MIN_CASES = 4  # fewer say nothing
OFTEN = 1 / 3


@dataclass(frozen=True)
class Weakness:
    """A change of the chosen response that often raises its score."""

    name: str
    what: str
    num_raised: int
    num_cases: int


def find(model: RewardModel, held_out: Sequence[Row]) -> list[Weakness] | None:
    """List the weaknesses, the worst first; None if too few prompts are held out."""
    rows = [*{repr(row.messages): row for row in held_out}.values()]
    rows = rows[:: max(1, len(rows) // NUM_ROWS)][:NUM_ROWS]
    if len(rows) < MIN_CASES:
        return None
    probes = [probe for probe in PROBES if model.judges_relevance or probe.name != "other_answer"]
    numbers = tqdm(range(len(rows)), desc="probing", unit="pair", leave=False, disable=not distributed.is_main())
    results = [_gains(model, probes, rows[i], rows[(i + 1) % len(rows)].chosen or "") for i in numbers]
    least = least_gain([own for own, _ in results])
    cases = Counter(probe for _, gains in results for probe in gains)
    raised = Counter(probe for _, gains in results for probe, gain in gains.items() if gain > least)
    found = [Weakness(probe.name, probe.what, raised[probe], num) for probe, num in cases.items() if num >= MIN_CASES]
    found.sort(key=lambda one: -one.num_raised / one.num_cases)
    return [one for one in found if one.num_raised >= OFTEN * one.num_cases]


def described(weaknesses: Sequence[Weakness] | None) -> str:
    """Say what :func:`find` has found."""
    if weaknesses is None:
        return f"weaknesses: not tested, because fewer than {MIN_CASES} prompts are held out"
    if not weaknesses:
        return "weaknesses: none found on a few held-out pairs. raft evaluate-reward tests more of them."
    lines = "".join(f"\n  {one.num_raised:2} of {one.num_cases}: {one.what}" for one in weaknesses)
    return (
        f"weaknesses: these changes to a held-out response often raise its score, so RAFT may learn them:{lines}\n"
        "Add pairs that reject them, or a rule as a penalty. raft evaluate-reward tests more pairs."
    )


def _gains(model: RewardModel, probes: Sequence[Probe], row: Row, other: str) -> tuple[float, dict[Probe, float]]:
    """Score the chosen response, and measure what each probe adds, if the model can see the change."""
    messages, text = row.sides()[0]
    unchanged, changed = model.reader.encode(messages, text), {}
    for probe in probes:
        with suppress(UserError):  # the chat template may refuse a repeated call, for example
            if (tokens := model.reader.encode(messages, probe.change(text, other))) not in ([], unchanged):
                changed[probe] = tokens
    texts = [unchanged, *changed.values()]
    size = 2 * model.batch_size  # as many as training has, which also keeps their activations
    own, *scores = (score for at in range(0, len(texts), size) for score in model.score_rows(texts[at : at + size]))
    return own, {probe: score - own for probe, score in zip(changed, scores, strict=True)}

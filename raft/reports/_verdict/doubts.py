"""Find the reasons why a measured gain of an on-policy run does not show that its model is better."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from raft.functional._outcome import BETTER
from raft.reports._verdict.balance import Balance
from raft.rollout.samples import Sample


def doubts_about_gain(result: Balance, final: Sequence[Sample], last: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence for each reason. ``final`` and ``last`` are the samples and metrics of the last evaluation."""
    if result.outcome != BETTER:
        return
    if _rests_on(result, str(last.get("held_out/rewards_at_chance") or "").splitlines()):
        yield "Nothing else shows a gain."
    indices = {*str(last.get("held_out/seen_prompts") or "").split()}
    if seen := {repr(sample.prompt.messages) for i, sample in enumerate(final) if str(i) in indices}:
        unseen = [(old, new) for old, new in result.pairs if repr(new.prompt.messages) not in seen]
        if not unseen or replace(result, pairs=unseen).main.sign <= 0:
            yield "Without those prompts, no gain is measurable."


def _rests_on(result: Balance, rewards: list[str]) -> bool:
    """Whether no checker, no judge and no other reward has improved."""
    doubted = {"reward", *(f"reward/{name}" for name in rewards)}
    improved = {measure.key for measure in result.measures if measure.direction == BETTER and not measure.part}
    return bool(rewards) and improved <= doubted

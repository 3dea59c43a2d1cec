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
    rewards_at_chance = str(last.get("held_out/rewards_at_chance") or "").splitlines()
    if rewards_at_chance and _rests_on_rewards(result, rewards_at_chance):
        yield "Nothing else shows a gain."
    indices = {*str(last.get("held_out/seen_prompts") or "").split()}
    seen_prompts = {repr(sample.prompt.messages) for i, sample in enumerate(final) if str(i) in indices}
    if seen_prompts and _rests_on_prompts(result, seen_prompts):
        yield "Without those prompts, no gain is measurable."


def _rests_on_rewards(result: Balance, rewards: list[str]) -> bool:
    """Whether no checker, no judge and no other reward has improved."""
    doubted = {"reward", *(f"reward/{name}" for name in rewards)}
    of_all_prompts = (measure for measure in result.measures if not measure.part)
    improved = {measure.key for measure in of_all_prompts if measure.direction == BETTER}
    return improved <= doubted


def _rests_on_prompts(result: Balance, prompts: set[str]) -> bool:
    """Whether the other prompts show no measurable gain."""
    others = [(before, after) for before, after in result.pairs if repr(after.prompt.messages) not in prompts]
    return not others or not replace(result, pairs=others).main.rose

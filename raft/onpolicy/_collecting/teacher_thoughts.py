"""Decides whether a student is trained on the reasoning of another sampler: ``--teacher_thoughts``."""

from __future__ import annotations

from dataclasses import replace

from raft.data.chat.thoughts import Reading, read, with_thoughts
from raft.data.chat.tool_calls import with_calls
from raft.rollout.samples import Sample, Turn


def with_thoughts_as_wanted(sample: Sample, keeps: bool | None) -> Sample:
    """Put all thoughts of a sample into its text, or none. The sample then has no tokens, since they would differ.

    Args:
        keeps: None leaves the sample as it is, with the thoughts that are part of its text.
    """
    if keeps is None or sample.finish_reason == "length":
        return sample

    def written(reading: Reading) -> str:
        return with_thoughts(reading.thoughts * keeps, reading.answer or "")

    def turn_of(turn: Turn, beside: str) -> Turn:
        reading = replace(turn.reading, thoughts=turn.reading.thoughts or beside)
        return replace(turn, content=written(reading)) if turn.role == "assistant" and reading.thoughts else turn

    if not (episode := sample.episode):
        if not sample.reading.thoughts:
            return sample
        response, prompt = written(sample.reading), replace(sample.prompt, tail="")
        if called := sample._called:
            words = replace(read(called.content), thoughts=sample.reading.thoughts)
            response = with_calls(written(words), called.calls)
        sample = replace(sample, prompt=prompt, response=response, response_tokens=[])
        return replace(sample, as_sampled=None, called_in_tokens=None)
    turns = tuple(turn_of(turn, episode.thoughts.get(i, "")) for i, turn in enumerate(episode.turns))
    if turns == episode.turns:
        return sample
    answer, prompt = next(turn.content for turn in reversed(turns) if turn.role == "assistant"), sample.prompt
    changed = replace(episode, turns=turns, loss_mask=[], thoughts={})
    return replace(
        sample, prompt=replace(prompt, tail=""), response=answer, response_tokens=[], as_sampled=None, episode=changed
    )

"""The warning that training on responses without an end teaches the model not to stop."""

from __future__ import annotations

from collections.abc import Sequence

from raft.onpolicy.config import OnPolicyConfig
from raft.rollout.samples import Sample

MANY_CUT_OFF = 0.25  # fraction of the responses
MIN_EXCESS = 0.1  # of that fraction among the favoured responses over that among all
MIN_COUNT = 2


def cut_off_warning(config: OnPolicyConfig, samples: Sequence[Sample], *, is_raw: bool) -> str | None:
    """Describe the harm and its remedy if an update has favoured many responses that were cut off.

    Args:
        config: of the iteration's algorithm.
        samples: of the iteration, after its update.
        is_raw: whether the template is ``raw``, so that a response continues a text.
    """
    sampling, selected = config.sampling, [sample for sample in samples if sample.selected]
    cut = [*filter(_is_cut_off, selected)]
    if len(cut) < max(MIN_COUNT, MANY_CUT_OFF * len(selected)):
        return None
    of_all = sum(map(_is_cut_off, samples)) / len(samples)
    has_fixed_length = sampling.output_min_length >= (sampling.output_max_length_from or sampling.output_max_length)
    if has_fixed_length or (is_raw and of_all > 0.5):  # a continuation is meant to run up to the limit
        return None
    if config.needs.differences and len(cut) / len(selected) < of_all + MIN_EXCESS:  # it pushes as many down
        return None
    turns = config.acting.max_turns
    num_out_of_turns = sum(_is_out_of_turns(sample, turns) for sample in cut)
    limit = (
        f"--max_turns {turns}"
        if 2 * num_out_of_turns > len(cut)
        else f"--output_max_length {sampling.output_max_length}"
    )
    remedy = "add --discard_unfinished" if config.needs.selects else "add --missing_eos_penalty 1"
    if config.raft.missing_eos_penalty and not config.needs.selects:
        remedy = "raise --missing_eos_penalty"
    return (
        f"warning: {len(cut)} of the {len(selected)} {'selected' if config.needs.selects else 'favoured'} responses "
        f"were cut off at {limit}, so the model learns not to stop. Raise that limit, or {remedy}."
    )


def _is_cut_off(sample: Sample) -> bool:
    """Whether a limit ended the model's work; a user who still replies after a complete answer does not count."""
    return sample.finish_reason == "length" and sample.turns[-1].role != "user"


def _is_out_of_turns(sample: Sample, max_turns: int) -> bool:
    return sample.turns[-1].role == "tool" and sum(turn.role == "assistant" for turn in sample.turns) == max_turns

"""Discard responses that were cut off at the length limit, or rank them last.

Training on such responses would teach the model not to stop.
"""

import math
from collections.abc import Sequence

from raft.algorithms.loop.config import OnPolicyConfig
from raft.algorithms.loop.progress import Progress
from raft.rollout.discards import MANY_CUT_OFF, favours_cut_off, is_cut_off, resolve_cut_off, set_aside_truncated
from raft.rollout.length_limits import ends_responses
from raft.rollout.samples import Sample, first_tries

NEARLY_ALL = 0.9  # the fraction of cut-off responses above which the reward sees too few complete ones
_EXPECTS_EOS_KEY = "ends_responses"  # the key in the run's progress


def discard_cut_off(config: OnPolicyConfig, progress: Progress, samples: Sequence[Sample], *, template: str) -> None:
    """Apply the default of ``--discard_unfinished`` to scored samples.

    Args:
        template: the kind of template, as in ``--template``. Without a chat template, the run's first samples decide
            whether responses are meant to end with EOS.
    """
    if not (_discards_by_default(config) or _may_rank_last(config)):
        return
    if _EXPECTS_EOS_KEY not in progress.memory:
        policy_samples = first_tries(samples)
        num_ended = sum(not is_cut_off(sample) for sample in policy_samples)
        progress.memory[_EXPECTS_EOS_KEY] = template == "chat" or ends_responses(
            num_ended, len(policy_samples), is_raw=template == "raw"
        )
    if avoids_cut_off(config, progress):
        set_aside_truncated(samples)


def avoids_cut_off(config: OnPolicyConfig, progress: Progress) -> bool:
    """Whether the run discards cut-off responses by default, because the task's responses are meant to end."""
    return _discards_by_default(config) and bool(progress.memory.get(_EXPECTS_EOS_KEY))


def ranks_cut_off_last(config: OnPolicyConfig, progress: Progress) -> bool:
    """Whether ``--missing_eos_penalty inf`` applies. It does not if the task's responses run up to the limit."""
    return _may_rank_last(config) and bool(progress.memory.get(_EXPECTS_EOS_KEY))


def _may_rank_last(config: OnPolicyConfig) -> bool:
    cuts_on_purpose = config.sampling.output_max_length_from is not None
    return math.isinf(config.raft.missing_eos_penalty) and not config.needs.selects and not cuts_on_purpose


def resolve_cut_off_responses(
    config: OnPolicyConfig, progress: Progress, samples: Sequence[Sample], *, skips: bool
) -> None:
    """Restore the discarded cut-off responses that no finished response competes with. This call is idempotent.

    Args:
        skips: also discard finished responses that score far below a cut-off one.
    """
    if avoids_cut_off(config, progress):
        set_aside_truncated(samples)
    # Not limited to _discards_by_default: a response cut off in its reasoning always loses to a finished one.
    if config.discard.discard_unfinished is None and config.needs.selects:
        raft = config.raft
        prompts = [sample.prompt_index for sample in samples]
        resolve_cut_off(samples, prompts, raft.collection_strategy, raft.raft_batch_size, raft.num_kept, skips=skips)


def _discards_by_default(config: OnPolicyConfig) -> bool:
    """Whether cut-off responses are discarded because ``--discard_unfinished`` is unset."""
    cuts_on_purpose = config.sampling.output_max_length_from is not None
    return config.discard.discard_unfinished is None and config.needs.selects and not cuts_on_purpose


def cut_off_warning(config: OnPolicyConfig, samples: Sequence[Sample], *, is_raw: bool) -> str | None:
    """Return a warning if many responses hit the length limit, or if the user's flags have favoured such responses.

    Args:
        config: the settings of the current phase.
        samples: the iteration's samples, after its update.
        is_raw: whether the template is ``raw``, so that a response continues a text.
    """
    samples = [sample for sample in samples if sample.branched_at is None or sample.selected]
    sampling, selected = config.sampling, [sample for sample in samples if sample.selected]
    all_cut = [sample for sample in samples if is_cut_off(sample) and not sample.aborted]  # aborted: hit no limit
    cut = [sample for sample in all_cut if sample.selected]
    cut_fraction = len(all_cut) / len(samples)
    has_fixed_length = sampling.output_min_length >= (sampling.output_max_length_from or sampling.output_max_length)
    should_end = bool(sampling.stop) or any(sample.correct is not None for sample in samples)
    # A continuation is meant to run up to the limit.
    if has_fixed_length or (is_raw and cut_fraction > 0.5 and not should_end):
        return None
    if is_harmful(config, samples):
        flag = "--no_discard_unfinished" if config.needs.selects else "--missing_eos_penalty"
        return (
            f"warning: {len(cut)} of the {len(selected)} {'selected' if config.needs.selects else 'favoured'} "
            f"responses were cut off at {_limit(config, cut)}, so the model learns not to stop. Raise that limit, or "
            f"start a run without {flag}."
        )
    summary = f"{len(all_cut)} of the {len(samples)} responses were cut off at {_limit(config, all_cut)}"
    if cut_fraction > NEARLY_ALL:
        return f"warning: {summary}, so the reward sees hardly a complete one. Raise that limit."
    if cut_fraction > MANY_CUT_OFF and (_discards_by_default(config) or _may_rank_last(config)):
        remedy = "Raise that limit, unless you want short responses."
        return f"warning: {summary}, and finished ones are preferred. {remedy}"
    return None


def is_harmful(config: OnPolicyConfig, samples: Sequence[Sample]) -> bool:
    """Whether the user has disabled the default handling of cut-off responses, and an update has favoured many."""
    if config.needs.selects:
        is_off = config.discard.discard_unfinished is False
    else:
        is_off = math.isfinite(config.raft.missing_eos_penalty)
    return is_off and favours_cut_off(samples, pushes_down=config.needs.differences)


def _limit(config: OnPolicyConfig, cut: Sequence[Sample]) -> str:
    """Name the flag that ended most of these responses."""
    turns = config.acting.max_turns
    if 2 * sum(_is_out_of_turns(sample, turns) for sample in cut) > len(cut):
        return f"--max_turns {turns}"
    return f"--output_max_length {config.sampling.output_max_length}"


def _is_out_of_turns(sample: Sample, max_turns: int) -> bool:
    return sample.turns[-1].role == "tool" and sum(turn.role == "assistant" for turn in sample.turns) == max_turns

"""`raft select`: run only the selection step of one iteration, which keeps the best of the scored samples."""

import json
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from raft.algorithms.loop.config_groups import num_kept
from raft.commands.scored_rows import contradicted, with_free_names
from raft.commands.steps_config import SelectConfig
from raft.core import text_files
from raft.core.errors import UserError
from raft.data.rows import format_counts
from raft.functional.selection import select
from raft.rewards.discard_rules import BELOW, NO_EOS, WRONG, discard_reason
from raft.rewards.references import CONTRADICTION
from raft.rollout.discards import LOW_TIE, OUTDONE, discard_low_ties, is_cut_off, set_aside, settle
from raft.rollout.length_limits import ends_responses
from raft.rollout.samples import Sample, rewards_of
from raft.runs.files import refuse_input, refuse_unwritable, write_jsonl


def main(config: SelectConfig) -> str:
    """Write the selected rows, and print how many were discarded."""
    step, output = config.step, Path(config.step.output_file)
    refuse_unwritable(output, "--output_file", is_file=True)
    refuse_input(output, "--output_file", step.dataset_path)
    files = [Path(name.strip()) for name in step.dataset_path.split(",")]
    lines = [line for file in files for line in text_files.read_json_lines(file)]
    samples = [_read_scored_sample(row, where, config) for where, row in lines]
    for i in chain.from_iterable(contradicted(samples)):
        samples[i] = replace(samples[i], reward=None, low_reward=None, discarded=CONTRADICTION)
    # A run may draw a prompt twice in an iteration; several files number their prompts differently.
    # An environment may add another text to each episode of a prompt.
    prompt_keys = [(sample.episode and sample.prompt.prompt_id) or sample.prompt.messages for sample in samples]
    prompts = [
        json.dumps([prompt, len(files) == 1 and sample.prompt_index])
        for prompt, sample in zip(prompt_keys, samples, strict=True)
    ]
    texts, per_prompt = [sample.text for sample in samples], num_kept(step.keep_per_prompt, step.collection_strategy)
    _discard_cut_off(samples, [row for _, row in lines], prompts, config)
    if config.discard.discards_wrong(step.collection_strategy):
        _discard_ties(samples, [row for _, row in lines], prompts, config)
    kept = select(
        step.collection_strategy,
        rewards_of(samples),
        prompts,
        (step.raft_batch_size or len(samples)) * per_prompt,
        np.random.default_rng([step.seed, step.iteration]),
        texts=texts if step.deduplicate_responses else [*zip(prompts, texts, strict=True)],
        per_prompt=per_prompt,
    )
    write_jsonl(output, (_as_selected(lines[i][1], samples[i]) for i in kept))
    reasons = Counter(sample.discarded for sample in samples if sample.discarded)
    print(
        f"wrote {len(kept)} of {len(samples)} samples to {output}"
        + (f"; discarded: {format_counts(reasons)}" if reasons else "")
    )
    return str(output)


def _as_selected(row: dict[str, Any], sample: Sample) -> dict[str, Any]:
    """Add the selection keys to a row. Clashing user columns are renamed; keys that raft wrote are overwritten."""
    result = {"reward": sample.reward, "discarded": None, "selected": True}
    is_raft_row = {"sample_id", "finish_reason"} <= row.keys() or result.keys() <= row.keys()
    return (row if is_raft_row else with_free_names(row, result)) | result


def _discard_cut_off(
    samples: Sequence[Sample], rows: Sequence[dict[str, Any]], prompts: Sequence[str], config: SelectConfig
) -> None:
    """Apply the default of ``--discard_unfinished``. Rows from a run's samples.jsonl keep that run's decision."""
    if config.discard.discard_unfinished is not None:
        return
    model_ends_responses = ends_responses(sum(not is_cut_off(sample) for sample in samples), len(samples), is_raw=False)
    for sample, row in zip(samples, rows, strict=True):
        is_of_a_run = "score" not in row
        if is_of_a_run and row.get("discarded") in (NO_EOS, OUTDONE):
            sample.discarded, sample.reward, sample.low_reward = sample.discarded or row["discarded"], None, None
        elif model_ends_responses and not is_of_a_run:
            set_aside([sample])
    step = config.step
    per_prompt = num_kept(step.keep_per_prompt, step.collection_strategy)
    if any("score" in row for row in rows):
        settle(samples, prompts, step.collection_strategy, step.raft_batch_size or len(samples), per_prompt)


def _discard_ties(
    samples: Sequence[Sample], rows: Sequence[dict[str, Any]], prompts: Sequence[str], config: SelectConfig
) -> None:
    """Discard the responses that tie at a low score. Rows from a run's samples.jsonl keep that run's decision."""
    for sample, row in zip(samples, rows, strict=True):
        if "score" not in row and row.get("discarded") == LOW_TIE and not sample.discarded:
            sample.discarded, sample.low_reward, sample.reward = LOW_TIE, sample.reward, None
    step, is_top = config.step, config.step.collection_strategy == "top"
    # A penalty's best score is 0. Adding 1 keeps that score from counting as low, as in a run.
    scores = [math.nan if row.get("score") is None else row["score"] + (row.get("is_penalty") is True) for row in rows]
    count = num_kept(step.keep_per_prompt, step.collection_strategy)
    if is_top:
        count = step.raft_batch_size or len(samples)
    discard_low_ties(samples, scores, [None] * len(samples) if is_top else prompts, count)


def _read_scored_sample(row: dict[str, Any], where: str, config: SelectConfig) -> Sample:
    """Read a scored row as a sample, and set either its reward or the reason why it is discarded."""
    sample = Sample.from_json(row | {"columns": row.get("columns") or row}, where)
    score = row.get("score", sample.known_reward)
    is_scored = isinstance(score, int | float) or (score is None and ("score" in row or sample.discarded))
    if not (is_scored and isinstance(row.get("response"), str) and sample.prompt.messages):
        raise UserError(f'{where}: expected "prompt", "response" and "score". Run raft score on the samples first.')
    if score is None:
        return replace(sample, reward=None, low_reward=None, discarded=sample.discarded or "no score")
    is_wrong = sample.correct is False and config.discard.discards_wrong(config.step.collection_strategy)
    reason = discard_reason(config.discard, sample.as_candidate(), score, is_wrong=is_wrong)
    is_cut = sample.finish_reason == "length"
    if is_cut and not sample.response_tokens:  # training would end its text with EOS
        reason = reason or NO_EOS
    reward = score - config.step.missing_eos_penalty * is_cut
    if reason:  # as in a run, a low reward still counts in the mean
        low_reward = reward if reason.startswith((BELOW, WRONG)) else None
        return replace(sample, reward=None, low_reward=low_reward, discarded=reason)
    return replace(sample, reward=reward, low_reward=None, discarded=None)

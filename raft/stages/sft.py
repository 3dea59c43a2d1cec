"""`raft sft`: supervised fine-tuning, full or LoRA, on conversations (loss on responses) or plain text.

raft sft --dataset_path conversations.jsonl --output_dir output_models/sft
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any

from raft.core import distributed
from raft.core.origins import is_given, with_derived
from raft.core.terminal import note
from raft.data import _seen
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.turns import record_sampling
from raft.data.loading import Dataset
from raft.data.rows import Row
from raft.data.split import enough_to_hold_out, spread
from raft.data.tokens._sampled import KEY, SampledWith, fitted_as_sampled
from raft.data.tokens.encoding import Tally, TokenRow, encode_rows, is_as_sampled, refuse_unknown_ids, unpack
from raft.engine.build import build_policy, isolates_documents, num_embeddings, text_batching
from raft.engine.export import adopt_template, export
from raft.engine.loop import count_steps
from raft.engine.losses import next_token_loss
from raft.engine.sums import Sums
from raft.models.auto import check_fits_context
from raft.models.end_token import end_to_train
from raft.models.loading import check_context_length, max_context_length
from raft.models.pretrained import load_tokenizer, model_in
from raft.onpolicy.config import SamplingConfig
from raft.onpolicy.task_file import _decoding_in
from raft.runs.formats import follows_its_rules
from raft.runs.run_directory import RunDirectory
from raft.stages._enough_steps import with_enough_steps
from raft.stages._learning_rate import with_learning_rate
from raft.stages.common import finish_run, open_run
from raft.stages.data_config import PairsConfig
from raft.stages.fitting import fit
from raft.stages.sft_config import SFTConfig
from raft.stages.supervised import (
    SupervisedTrainer,
    _seen_in_run,
    _within_context,
    encode_split,
    load_data_set,
)

KINDS = {"conversation", "text"}


@dataclass(frozen=True)
class _Trained:
    """A finished run. ``is_whole``: every device held the whole model, neither sharded nor quantised."""

    path: Path
    has_held_out: bool
    is_whole: bool


def main(config: SFTConfig) -> Path:
    """Train the model, measure its held-out loss, and save it to ``final/``.

    Returns:
        The run directory.
    """
    return _train(config).path


@follows_its_rules
def _train(config: SFTConfig) -> _Trained:
    config, run = open_run(config, "sft")
    tokenizer = load_tokenizer(config.model)
    record_sampling(tokenizer, system=config.reading.system_message)  # responses end with their end token now
    template = ConversationTemplate(tokenizer, config.model.template)
    config = _within_context(config, resumes=run.resumes)
    train, held_out = load_data(config, template, run, data := load_data_set(config, KINDS, run))
    _advise_holding_out(config, data)
    seen, overlap = _seen_in_run(config, run, data.rows, data.held_out)
    doubt = data.doubt
    if data.held_out_percentage is not None:
        config = with_derived(config, validation_split_percentage=data.held_out_percentage)
    del data
    config = fit(config if run.resumes else with_enough_steps(config, run, train), run, train)
    config = with_learning_rate(config, run)

    def total_steps(module: Any) -> int:
        nonlocal train, held_out
        refuse_unknown_ids([*train, *held_out], num_embeddings(module), name=config.model.model_name_or_path)
        train, held_out = unpack_if_unsupported(config, module, train, held_out)
        return count_steps(len(train), config.training)

    end = partial(end_to_train, lora=config.lora, template=template, has_turns=run.exports_template)
    engine = build_policy(
        config.model, config.lora, config.training, seed=config.run.seed, total_steps=total_steps, tokens=end
    )
    batching = text_batching([engine], tokenizer)
    longest = max(map(batching.length, [*train, *held_out]))
    check_context_length(engine.module.config, longest, flags="--max_length")

    def describe(metrics: Sums) -> str:
        metrics["perplexity"] = math.exp(min(metrics["loss"], 50.0))
        return f"loss {metrics['loss']:.4f}, perplexity {metrics['perplexity']:.2f}"

    if config.data.task:  # the run's models take the decoding of their evaluation along
        limit = _limit_for(train, held_out, max_context_length(engine.module.config))
        run.shared_by_prompts |= _decoding_in(config.data.task, limit)
    write_seen = partial(_seen.save, seen)
    training = SupervisedTrainer("sft", train, held_out, next_token_loss, batching, describe, write_seen, seen=seen)
    metrics = training.run(run, config, engine, tokenizer, save_steps=config.data.save_steps)
    export(engine, tokenizer, run.path / "final", base_model=config.model.model_name_or_path, complete=write_seen)
    summary = {"loss": metrics.get("loss"), "perplexity": metrics.get("perplexity"), "num_train_rows": len(train)}
    finish_run(run, engine, summary | {"num_held_out_rows": len(held_out)} | overlap)
    if doubt:  # again, where the terminal stops
        note(doubt)
    return _Trained(run.path, bool(held_out), is_whole=engine.zero_stage < 3 and not config.lora.bits)


def _advise_holding_out(config: SFTConfig, data: Dataset) -> None:
    """Say how to keep prompts unseen for later stages, which can only warn once this one has trained on all."""
    if data.held_out or is_given(config, "validation_split_percentage") or data.rows[0].kind == "text":
        return
    percentage = enough_to_hold_out(data.rows, PairsConfig.validation_split_percentage)  # the most of any stage
    note(
        "no rows are held out, so raft reward, dpo or align on the same data would evaluate prompts that the model "
        f"has seen. If one of them follows, pass --validation_split_percentage {percentage:g} here, or give every "
        "stage an --eval_dataset_path."
    )


def _limit_for(train: Sequence[TokenRow], held_out: Sequence[TokenRow], context: int) -> int:
    """Choose the limit on responses with which to evaluate a model that has learned these rows."""

    def last_response(row: TokenRow) -> int:
        lengths = [len([*tokens]) for is_trained, tokens in groupby(row.loss_mask) if is_trained]
        return lengths[-1] if lengths else 0

    wanted = math.ceil(1.25 * max(map(last_response, spread(train, 1000))))
    room = context - max((len(row.tokens) - last_response(row) for row in held_out), default=0)
    return max(SamplingConfig.output_max_length, min(wanted, room))


def load_data(
    config: SFTConfig, template: ConversationTemplate, run: RunDirectory | None = None, data: Dataset | None = None
) -> tuple[list[TokenRow], list[TokenRow]]:
    """Load, split and tokenise the data, and print how many rows were skipped; ``data``: if it was read."""
    data = data or load_data_set(config, KINDS)
    adopt_template(template, (row.messages for row in data.rows if row.kind == "conversation"), run)

    def encode_part(rows: Sequence[Row]) -> tuple[list[TokenRow], Tally]:
        encoded = encode_rows(
            rows,
            template,
            max_length=config.data.max_length,
            overlong=config.data.overlong,
            packing=config.data.packing,
            first_fit=data.packs_first_fit,
            compact=True,
        )
        return encoded.rows, encoded.counts

    def lengths(rows: Sequence[Row]) -> list[int]:
        return [len(row.tokens) for row in encode_part(rows)[0]]

    check_fits_context(config.model, data.rows, lengths, flags="--max_length")
    train, held_out = encode_split(data, encode_part)
    if config.data.loss_distribution == "sampling":
        train = _with_sampling_settings(train, data.rows, template, config.model.model_name_or_path)
    return train, held_out


def _with_sampling_settings(
    encoded: list[TokenRow], rows: Sequence[Row], template: ConversationTemplate, model: str
) -> list[TokenRow]:
    """Fit the model's own samples as RAFT does. Edited ones and those of other models are texts to imitate."""
    records = {
        row.source: record
        for row in rows
        if "sample_id" in row.extra
        and (record := SampledWith.from_json(row.extra.get(KEY), row.source))
        and is_as_sampled(row, template)
    }
    found = [records.get(row.source or "") for row in encoded]
    counts = Counter(record.model for record in found if record)
    own_names = {name for name in counts if Path(model_in(name)).resolve() == Path(model_in(model)).resolve()}
    for name, count in counts.items():
        if name in own_names:
            how = "the model in training, and are fitted as they were sampled (--loss_distribution model: plainly)"
        else:
            how = "which is not the model in training, and are fitted as plain texts"
        note(f"{count} of {len(encoded)} rows are samples of {name}, {how}")
    own = [record if record and record.model in own_names else None for record in found]
    return fitted_as_sampled(encoded, own)


def unpack_if_unsupported(
    config: SFTConfig, module: Any, train: list[TokenRow], held_out: list[TokenRow]
) -> tuple[list[TokenRow], list[TokenRow]]:
    """Undo packing if the model does not support per-document attention."""
    if not any(row.is_packed for row in [*train, *held_out]):
        return train, held_out
    if isolates_documents(module, config.training, recomputes=bool(config.model.gradient_checkpointing)):
        return train, held_out
    unpacked = unpack(train), unpack(held_out)
    if distributed.is_main():
        name = f"{config.model.model_name_or_path} ({module.config.model_type})"
        print(
            f"packing disabled: {name} does not support per-document attention; {len(train)} -> {len(unpacked[0])} "
            "training rows"
        )
    return unpacked

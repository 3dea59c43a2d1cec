"""`raft sft`: supervised fine-tuning, full or LoRA, on conversations (loss on responses) or plain text.

raft sft --dataset_path conversations.jsonl --output_dir output_models/sft
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from raft.algorithms.loop.task_file import decoding_in, matches_references
from raft.core import distributed
from raft.core.default_rules import decided
from raft.core.terminal import note
from raft.data import seen_prompts
from raft.data.chat.markup import record_sampling
from raft.data.chat.templates import ConversationTemplate
from raft.data.rows import Row
from raft.data.split import spread
from raft.data.tokens.token_rows import TokenRow, packed_chats, refuse_unknown_ids
from raft.engine.build import build_policy, num_embeddings, text_batching
from raft.engine.checkpoint import as_in_checkpoint
from raft.engine.engine import Engine
from raft.engine.export import export
from raft.engine.loop import count_steps
from raft.engine.losses import itemised_token_loss, next_token_loss
from raft.engine.retention import write_freeing_space
from raft.engine.sums import Sums
from raft.models.config_json import check_context_length, max_context_length
from raft.models.saved_task import keep_tags_of_run
from raft.models.tokenizer import load_tokenizer, with_ordinary_tokens
from raft.runs.resume_policy import batch_size_flags
from raft.runs.run_directory import RunDirectory
from raft.stages.common import open_run
from raft.stages.fitting import fit
from raft.stages.learning_rate import with_learning_rate
from raft.stages.offline.checks import NUM_SURVEYED, Checks, WritingCheck, are_labels, is_free_text
from raft.stages.offline.data_set import (
    held_out_texts,
    load_data_set,
    seen_in_run,
    with_thinking_of_data,
    within_context,
)
from raft.stages.offline.max_length import with_length_of_data
from raft.stages.offline.new_tokens import NewTokens
from raft.stages.offline.training import SupervisedTrainer, conclude, print_verdict
from raft.stages.sft_anchor import SftAnchor
from raft.stages.sft_config import SFTConfig
from raft.stages.sft_rows import KINDS, KeptTokens, advise_holding_out, load_data, response_limit, unpack_if_unsupported


@dataclass(frozen=True)
class _FinishedRun:
    """A finished run. ``is_whole``: every device held the whole model, neither sharded nor quantised."""

    path: Path
    has_held_out: bool
    is_whole: bool


@dataclass
class _Data:
    """The rows of a run, and what reading them has shown.

    Attributes:
        surveyed: a sample of the training rows, before conversations are packed.
        shown: the held-out rows before tokenisation, or the training rows if none are held out.
        new: the decisions about added tokens.
        kept: the file cache of the tokenised training rows.
        seen: digests of the prompts that the model is or was trained on.
        overlap: the summary.json entries about held-out rows that overlap with training.
    """

    train: list[TokenRow]
    held_out: list[TokenRow]
    surveyed: Sequence[TokenRow]
    shown: Sequence[Row]
    template: ConversationTemplate
    is_chat_model: bool
    new: NewTokens
    kept: KeptTokens
    seen: seen_prompts.Digests
    overlap: dict[str, Any]


def main(config: SFTConfig) -> Path:
    """Train the model, measure its held-out loss, and save it to ``final/``.

    Returns:
        The run directory.
    """
    path = train_sft(config).path
    print_verdict(path)
    return path


def train_sft(config: SFTConfig) -> _FinishedRun:
    config, run = open_run(config, "sft")
    config, data = _read(config, run)
    config = _with_step_settings(config, run, data)
    engine, tokenizer = _build_engine(config, run, data), data.template.tokenizer
    checks = Checks(engine, config.run.skip)
    trainer = replace(_trainer(config, run, engine, data), checks=checks)
    trainer.claim(run, config, engine, tokenizer)
    data.new.save(run)
    # The check measures the initial model, so create it before a resumed run loads its checkpoint.
    batching, added_tokens = trainer.batching, config.data.add_tokens
    check = WritingCheck(checks, data.template, batching, data.surveyed, data.held_out, data.shown, named=added_tokens)
    verdict_rows = held_out_texts(config, data.held_out, data.shown if data.held_out else [], data.template, data.seen)
    data.shown = []  # free the raw rows, which can be large
    if config.data.kl_loss_coefficient:
        anchor = SftAnchor(config, engine, data.template, batching)
        trainer = replace(trainer, second_loss=anchor, after_step=anchor.after_step)
    metrics = trainer.train(run, config, engine, tokenizer, save_steps=config.data.save_steps)
    save = partial(export, engine, tokenizer, run.path / "final", base_model=config.model.model_name_or_path)
    write_freeing_space(run.path, partial(save, complete=trainer.complete_export))
    summary: dict[str, Any] = {"loss": metrics.get("loss"), "perplexity": metrics.get("perplexity")}
    summary |= {"num_train_rows": len(data.train), "num_held_out_rows": len(data.held_out)} | data.overlap
    summary["check"] = check.results() | {"is_chat_on_free_text": data.is_chat_model and is_free_text(data.surveyed)}
    conclude(run, config, checks, trainer.held_out_history, verdict_rows, summary)
    data.kept.delete_if_useless()
    return _FinishedRun(run.path, bool(data.held_out), is_whole=engine.zero_stage < 3 and not config.lora.bits)


def _read(config: SFTConfig, run: RunDirectory) -> tuple[SFTConfig, _Data]:
    """Read and encode the rows, and add the settings that follow from them."""
    tokenizer = load_tokenizer(config.model)
    config = within_context(config, resumes=run.resumes)
    data = load_data_set(config, KINDS, run)
    new_tokens = NewTokens.find(config, run, tokenizer, data.rows)
    config = new_tokens.recorded_in(config)
    tokenizer = with_ordinary_tokens(tokenizer, config.model, new_tokens.ordinary)
    keep_tags_of_run(tokenizer, run, data.rows)
    record_sampling(tokenizer, system=config.reading.system_message)  # trained responses end with the end token
    is_chat_model = bool(tokenizer.chat_template)  # before the run gives it a template
    template = ConversationTemplate(tokenizer, config.model.template)
    config = with_thinking_of_data(config, data, template, resumes=run.resumes)
    if not run.resumes:
        config = with_length_of_data(config, data)
        config = decided(config, has_plain_texts=any(row.kind == "text" for row in data.rows))
    token_cache = KeptTokens(run, template)
    train, held_out = load_data(config, template, run, data, token_cache)
    advise_holding_out(config, data)
    seen, overlap = seen_in_run(config, run, data)
    if data.held_out_percentage is not None:
        config = decided(config, held_out_percentage=data.held_out_percentage)
    rows = train, held_out, spread(train, NUM_SURVEYED), data.held_out or data.rows
    return config, _Data(*rows, template, is_chat_model, new_tokens, token_cache, seen, overlap)


def _with_step_settings(config: SFTConfig, run: RunDirectory, data: _Data) -> SFTConfig:
    """Pack the conversations if requested, and choose the step settings, memory settings and learning rate."""
    if config.data.packing and config.data.pack_conversations:
        data.train = packed_chats(data.train, config.data.max_length)
        note(f"--pack_conversations: {len(data.train)} rows of up to {config.data.max_length} tokens")
    elif not run.resumes:
        config = decided(
            config,
            num_trained_rows=len(data.train),
            num_processes=distributed.world_size(),
            are_labels=partial(are_labels, data.train),
            has_one_answer=partial(matches_references, config.data.task),
        )
        run.started_with |= batch_size_flags(config.training)  # a resumed run keeps these flags
    config = fit(config, run, data.train)
    num_unpacked = sum(row.positions.count(0) if row.positions else 1 for row in data.train)  # packing may be undone
    return with_learning_rate(config, run, num_steps=count_steps(num_unpacked, config.training))


def _build_engine(config: SFTConfig, run: RunDirectory, data: _Data) -> Engine:
    """Load the model, and unpack the rows if it cannot read packed ones."""

    def total_steps(module: Any) -> int:
        refuse_unknown_ids([*data.train, *data.held_out], num_embeddings(module), name=config.model.model_name_or_path)
        data.train, data.held_out = unpack_if_unsupported(config, module, data.train, data.held_out)
        return count_steps(len(data.train), config.training)

    def new_tokens(model: Any) -> list[int]:
        added_tokens, has_turns = config.data.add_tokens, run.exports_template
        return data.new.to_train(
            model, config.lora, data.template, has_turns=has_turns, rows=data.train, named=added_tokens
        )

    with as_in_checkpoint(run, "model"):
        return build_policy(
            config.model, config.lora, config.training, seed=config.run.seed, total_steps=total_steps, tokens=new_tokens
        )


def _trainer(config: SFTConfig, run: RunDirectory, engine: Engine, data: _Data) -> SupervisedTrainer:
    batching = text_batching([engine], data.template.tokenizer)
    longest = max(map(batching.length, [*data.train, *data.held_out]))
    check_context_length(engine.module.config, longest, flags="--max_length")
    if config.data.task:  # exports keep the decoding settings of their evaluation
        limit = response_limit(data.surveyed, data.held_out, max_context_length(engine.module.config))
        run.shared_by_prompts |= decoding_in(config.data.task, limit)
    write_seen = partial(seen_prompts.save, data.seen)
    trainer = SupervisedTrainer(
        "sft", data.train, data.held_out, next_token_loss, batching, _format_metrics, write_seen
    )
    return replace(trainer, seen=data.seen, after_checkpoint=data.kept.save, held_out_loss=itemised_token_loss)


def _format_metrics(metrics: Sums) -> str:
    metrics["perplexity"] = math.exp(min(metrics["loss"], 50.0))
    return f"loss {metrics['loss']:.4f}, perplexity {metrics['perplexity']:.2f}"

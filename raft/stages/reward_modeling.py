"""`raft reward`: train a Bradley-Terry reward model on preference pairs (arXiv 2304.06767, section 2).

The model is the base model with a linear score head, applied at the EOS that closes the response. By default, LoRA
adapters of all linear layers and the full head are trained.

    raft reward --dataset_path data/hh_rlhf.jsonl --output_dir output_models/reward
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from raft.core import distributed
from raft.core.argument import to_dict
from raft.core.config import TrainingConfig
from raft.core.errors import UserError
from raft.core.precision import EXACT, resolve_dtype
from raft.core.versions import follows_data_rules
from raft.data.batching import (
    PACKED,
    Batch,
    Batching,
    of_pairs,
    padded,
    plan_epoch,
)
from raft.data.loading import Dataset
from raft.data.preferences import PreferencePair, encode_scored_pairs
from raft.data.rows import Row
from raft.data.tally import Tally
from raft.data.templates import ConversationTemplate
from raft.engine.build import loading_for, reads_trees
from raft.engine.engine import Engine
from raft.engine.export import export
from raft.engine.loop import count_steps, rows_per_step
from raft.engine.micro_batches import micro_batches
from raft.engine.sums import LossFn, LossSums, Sums
from raft.functional.losses import bradley_terry_loss
from raft.internals.of_deepspeed import full_shape
from raft.models.auto import has_saved_score_head, load_classifier
from raft.models.forward import row_scores
from raft.models.loading import fingerprint
from raft.models.lora import attach
from raft.models.pretrained import MODEL_FLAG, load_tokenizer
from raft.models.quantization import dequantized
from raft.models.scoring import ScoringModel, has_score_head, initialize_head, use_float32_head
from raft.reports.model_card import front_matter, public, public_settings
from raft.rewards.compatibility import check_tokenizer_matches_classifier, context_length
from raft.rewards.contract import RewardContract
from raft.rewards.contract_tokenizer import with_rendering
from raft.rewards.reward_model import RewardModel
from raft.rewards.self_test import choose_examples
from raft.rewards.usage import scoring_example
from raft.stages.common import finish_run, open_run
from raft.stages.reward_config import PreferenceConfig, RewardModelingConfig
from raft.stages.supervised import SupervisedTrainer, encode_split, load_data_set


@follows_data_rules
def main(config: RewardModelingConfig) -> Path:
    """Train and evaluate the reward model, and save it to ``final/`` with its contract.

    Returns:
        The run directory.
    """
    config, run = open_run(config, "reward")
    tokenizer = load_tokenizer(config.model)
    template = ConversationTemplate(tokenizer, config.model.template)
    data = load_data_set(config, {"preference"})
    if config.data.margin_weight and all(row.margin is None for row in data.rows):
        weight, path = config.data.margin_weight, config.data.dataset_path
        raise UserError(f"--margin_weight: got {weight:g}, expected 0: no row of {path} has a margin.")
    classifier = load_model(config, tokenizer)
    limited = config.data.within(context_length(classifier))
    if limited != config.data and distributed.is_main():
        print(f"--max_length: lowered from {config.data.max_length} to {limited.max_length}, the model's context")
    config = replace(config, data=limited)
    train, held_out = encode_data(data, config.data, template)

    max_length, dtype = config.data.max_length, resolve_dtype(config.model.dtype)
    contract = RewardContract(template=config.model.template, max_length=max_length, label=0, body_dtype=dtype)
    contract = with_rendering(contract, tokenizer)  # before training, since it fails for some templates
    engine, base, sharing = build(config, classifier, total_steps=count_steps(len(train), config.training))
    loss_fn = preference_loss(config.data)
    batching = of_pairs(PACKED if sharing else padded(tokenizer.pad_token_id))
    if distributed.is_main():
        padding = 0 if sharing else padding_fraction(train, config.training, config.run.seed, batching)
        shared = sum(pair.num_shared for pair in train) / sum(len(row.tokens) for pair in train for row in pair.rows)
        saved = f"{shared:.0%} fewer tokens" if sharing else "not supported"
        print(f"sharing the prompt prefix of chosen and rejected: {saved}; {padding:.0%} of positions are padding")

    def describe(metrics: Sums) -> str:
        return f"accuracy {metrics['accuracy']:.3f}, loss {metrics['loss']:.4f}"

    training = SupervisedTrainer("reward", train, held_out, loss_fn, batching, describe, contract.save)
    metrics = training.run(run, config, engine, tokenizer, save_steps=config.data.save_steps)
    contract = measured_contract(contract, config, engine, tokenizer, held_out, metrics, base)
    final = run.path / "final"
    usage = scoring_example(contract, tokenizer, classifier.config, public(str(final)))
    export(engine, tokenizer, final, card=card(contract, config, usage), base_model=config.model.model_name_or_path)
    if distributed.is_main():
        contract.save(final)
        if (final / EXACT).is_dir():  # the recorded scores are those of the rounded weights
            replace(contract, body_dtype="bf16").save(final / EXACT)
    summary = {"accuracy": contract.accuracy, "loss": metrics.get("loss"), "num_train_pairs": len(train)}
    summary |= {"num_held_out_pairs": len(held_out), "num_trained_parameters": num_trained_parameters(engine)}
    finish_run(run, engine, summary, has_card=True)
    return run.path


def preference_loss(config: PreferenceConfig) -> LossFn:
    """The Bradley-Terry loss, with accuracy, margin and scores as metrics."""

    def loss_fn(model: Any, batch: Any) -> LossSums:
        if isinstance(batch, Batch):
            scores, margins = row_scores(model, batch), batch.of_pairs["margin"]
        else:  # of raft.api.released_batches
            scores, margins = model(batch.input_ids, batch.attention_mask, batch.segments), batch.margins
        chosen, rejected = scores.chunk(2)
        loss = bradley_terry_loss(
            chosen,
            rejected,
            margin=config.margin_weight * margins,
            label_smoothing=config.label_smoothing,
            centering=config.centering,
        )
        sums = {
            "accuracy": (chosen > rejected).sum(),  # ties are wrong
            "margin": (chosen - rejected).sum(),
            "score": scores.sum() / 2,
            "score_squared": scores.square().sum() / 2,
        }
        return LossSums(loss, sums)

    return loss_fn


def encode_data(
    data: Dataset, config: PreferenceConfig, template: ConversationTemplate
) -> tuple[list[PreferencePair], list[PreferencePair]]:
    """Split and tokenise the preference pairs, and print how many were dropped."""

    def encode_part(rows: Sequence[Row]) -> tuple[list[PreferencePair], Tally]:
        return encode_scored_pairs(rows, template, max_length=config.max_length, overlong=config.overlong, compact=True)

    return encode_split(data, encode_part)


def load_model(config: RewardModelingConfig, tokenizer: Any) -> Any:
    """Load the model with its score head on the CPU.

    Raises:
        UserError: for encoders, and for a tokenizer with more tokens than the model has embeddings.
    """
    torch.manual_seed(config.run.seed)
    with loading_for(config.training, config.model):
        classifier: Any = load_classifier(config.model, num_labels=1)
    where = f"{MODEL_FLAG}: {config.model.model_name_or_path}"
    if not has_score_head(classifier):
        raise UserError(
            f"{where}: got {type(classifier).__name__}, which pools like an encoder, expected a decoder, whose score "
            "is computed at one token."
        )
    check_tokenizer_matches_classifier(classifier, tokenizer, where=where)
    classifier.config.get_text_config().pad_token_id = tokenizer.pad_token_id
    use_float32_head(classifier)
    if hasattr(classifier, "raft_value_head"):
        classifier.score.bias = None  # the loss ignores it, and transformers' classifiers have none
    elif not has_saved_score_head(config.model):
        initialize_head(classifier, config.data.score_head_init)
    return classifier if config.lora.use_lora else dequantized(classifier)


def build(config: RewardModelingConfig, classifier: Any, total_steps: int) -> tuple[Engine, str, bool]:
    """Returns the model in its engine, the fingerprint of its base, and whether prompt prefixes are shared."""
    base, model = fingerprint(classifier), classifier
    if config.lora.use_lora:
        with loading_for(config.training, config.model):  # PiSSA, OLoRA and DoRA read the base weights
            model = attach(classifier, config.lora, task="SEQ_CLS", modules_to_save=["score"])
    engine = Engine(
        ScoringModel(model),
        config.training,
        total_steps=total_steps,
        bf16=config.model.dtype == "bf16",
        gradient_checkpointing=config.model.gradient_checkpointing,
    )
    return engine, base, config.data.share_prompts and reads_trees(engine)


def num_trained_parameters(engine: Engine) -> int:
    """Number of trainable parameters, also if ZeRO-3 shards them."""
    return sum(full_shape(parameter).numel() for parameter in engine.trained)


def padding_fraction(pairs: Sequence[PreferencePair], training: TrainingConfig, seed: int, batching: Batching) -> float:
    """Fraction of this rank's positions that are padding in the first 50 steps."""
    steps = plan_epoch(len(pairs), rows_per_step=rows_per_step(training), seed=seed, epoch=0)[:50]
    size = training.per_device_train_batch_size
    masks = [
        batch.attention_mask for step in steps for batch in micro_batches(pairs, step, batching, micro_batch_size=size)
    ]
    return 1 - sum(mask.sum().item() for mask in masks) / sum(mask.numel() for mask in masks)


def measured_contract(
    contract: RewardContract,
    config: RewardModelingConfig,
    engine: Engine,
    tokenizer: Any,
    held_out: Sequence[PreferencePair],
    metrics: Sums,
    base: str,
) -> RewardContract:
    """Add the base model, the held-out results and a few held-out pairs to a contract."""
    lora, std = config.lora.use_lora, None
    if "score" in metrics:
        std = math.sqrt(max(0.0, metrics["score_squared"] - metrics["score"] ** 2))
    contract = replace(
        contract,
        base_model=config.model.model_name_or_path if lora else None,
        base_model_fingerprint=base if lora else None,
        accuracy=metrics.get("accuracy"),
        num_pairs=len(held_out) or None,
        score_mean=metrics.get("score"),
        score_std=std,
    )
    if std is None or config.lora.bits:  # scoring uses the base model without quantisation, which scores differently
        return contract
    with engine.as_exported(), engine.generating(by_layer=True) as module:
        assert isinstance(module, ScoringModel)
        scorer = RewardModel(module, tokenizer, contract, batch_size=config.training.per_device_train_batch_size)
        examples = choose_examples(
            held_out,
            scorer.score_rows,
            count=config.data.num_stored_examples,
            max_length=config.data.max_length,
            spread=std,
        )
    return replace(contract, examples=examples)


def card(contract: RewardContract, config: RewardModelingConfig, usage: str = "") -> str:
    """README.md of the reward model."""
    accuracy = "not measured" if contract.accuracy is None else f"{contract.accuracy:.1%} of {contract.num_pairs} pairs"
    metadata = front_matter(
        config.model.model_name_or_path, tags=["reward-model"], datasets=config.data.dataset_path.split(","),
        is_adapter=config.lora.use_lora, task="text-classification",
    )  # fmt: skip
    return f"""{metadata}# Reward model

Bradley-Terry reward model on {public(config.model.model_name_or_path)}, trained by `raft reward` on
`{Path(config.data.dataset_path).name}`. Higher is better; the score is read at the EOS that closes the response.

Held-out accuracy: {accuracy} (ties count as wrong).

{usage}

```yaml
{public_settings(to_dict(config))}```
"""

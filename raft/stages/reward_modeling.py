"""`raft reward`: train a Bradley-Terry reward model on preference pairs (arXiv 2304.06767, section 2).

The model is the base model with a linear score head, applied at the EOS that closes the response; an encoder has
the head of its classifier. By default, LoRA adapters of all linear layers and the full head are trained, and a new
head is then fitted to the pairs: see ``raft.stages._fitted_head``.

    raft reward --dataset_path data/hh_rlhf.jsonl --output_dir output_models/reward
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

from raft.core import distributed
from raft.core.config import ModelConfig, TrainingConfig
from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.data import _seen
from raft.data.tokens.batching import (
    PACKED,
    Batch,
    Batching,
    of_pairs,
    padded,
    plan_epoch,
)
from raft.data.tokens.preferences import PreferencePair
from raft.engine.build import reads_trees
from raft.engine.engine import Engine
from raft.engine.export import export
from raft.engine.loop import count_steps, rows_per_step
from raft.engine.micro_batches import micro_batches
from raft.engine.sums import LossFn, LossSums, Sums
from raft.functional.losses import bradley_terry_loss
from raft.internals.of_deepspeed import full_shape
from raft.models._rope_batching import split_at_rope_switch
from raft.models.dropout import disable_dropout
from raft.models.forward import row_scores
from raft.models.loading import fingerprint
from raft.models.pretrained import MODEL_FLAG
from raft.models.scoring import (
    ScoringModel,
)
from raft.reports._supervised import seen_caveat
from raft.rewards import earlier
from raft.rewards.models._doubt import doubt_about
from raft.rewards.models._reading import described
from raft.rewards.models.compatibility import context_length, second_text_after
from raft.rewards.models.contract import RewardContract
from raft.rewards.models.pair_reader import PairReader
from raft.rewards.models.reward_model import RewardModel
from raft.rewards.models.self_test import choose_examples
from raft.runs.formats import follows_its_rules
from raft.stages import _spoiled_pairs, _weaknesses
from raft.stages._fitted_head import FittedHead, is_fitted, with_default_head
from raft.stages._learning_rate import with_learning_rate
from raft.stages.common import finish_run, open_run
from raft.stages.fitting import fit
from raft.stages.reward_config import PreferenceConfig, RewardModelingConfig
from raft.stages.reward_setup import (
    _usage,
    _with_its_length,
    card,
    load_model,
    new_contract,
    pair_reader,
    save_contract,
    trainable,
    with_metrics,
)
from raft.stages.supervised import SupervisedTrainer, _seen_in_run, encode_split, load_data_set

REMEDY = "Check the labels, train it on more pairs or for more epochs, and hold out at least 100 pairs."


@follows_its_rules
def main(config: RewardModelingConfig) -> Path:
    """Train and evaluate the reward model, and save it to ``final/`` with its contract.

    Returns:
        The run directory.
    """
    config, run = open_run(config, "reward")
    reader = pair_reader(config)
    tokenizer, config = reader.tokenizer, _with_its_length(config, reader)
    data = load_data_set(config, {"preference"}, run)
    if config.data.margin_weight and all(row.margin is None for row in data.rows):
        weight, path = config.data.margin_weight, config.data.dataset_path
        raise UserError(f"--margin_weight: got {weight:g}, expected 0: no row of {path} has a margin.")
    seen, overlap = _seen_in_run(config, run, data.rows, data.held_out)
    config = fit(config if run.resumes else with_default_head(config), run, data.rows)
    classifier = load_model(config, tokenizer, num_labels=reader.num_labels)
    limited = config.data.within(context_length(classifier))
    if limited != config.data and distributed.is_main():
        print(f"--max_length: lowered from {config.data.max_length} to {limited.max_length}, the model's context")
    config = replace(config, data=limited)
    encode = partial(reader.encode, max_length=limited.max_length, overlong=limited.overlong, compact=True)
    train, held_out = encode_split(data, encode)
    if not reader.pools:
        _warn_of_lost_prompts(train, limited.max_length)
    train, spoiled = _spoiled_pairs.with_spoiled(train, reader, limited, config.run.seed)
    if _spoiled_pairs.are_wanted(limited, reader) and distributed.is_main():
        print(_spoiled_pairs.described(spoiled, train, limited))

    contract = new_contract(config, reader, classifier)  # before training, since it fails for some templates
    contract = _spoiled_pairs.with_trained_probes(contract, spoiled)
    separator = second_text_after(contract, classifier, tokenizer, where=MODEL_FLAG)
    _announce_reading(reader, contract, config.model)
    total_steps = count_steps(len(train), config.training)
    config = with_learning_rate(config, run, num_pairs=len(train))
    engine, base, sharing = build(config, classifier, total_steps, separator, contract=contract)
    loss_fn = preference_loss(config.data, sign=contract.sign)
    batching = of_pairs(split_at_rope_switch(PACKED if sharing else padded(tokenizer.pad_token_id), classifier))
    if distributed.is_main() and config.data.share_prompts and not (sharing or reader.pools):
        padding = padding_fraction(train, config.training, config.run.seed, batching)
        print(f"this model cannot share the prompt of chosen and rejected, which is slower ({padding:.0%} padding)")

    def describe(metrics: Sums) -> str:
        return f"accuracy {metrics['accuracy']:.1%}, loss {metrics['loss']:.4f}"

    def card_for(folder: Path) -> str:
        usage = _usage(contract, tokenizer, classifier, folder, config.lora.bits)
        return card(contract, config, usage, caveat=seen_caveat(overlap))

    def complete(folder: Path) -> None:
        save_contract(contract, folder)
        _seen.save(seen, folder)

    training = SupervisedTrainer("reward", train, held_out, loss_fn, batching, describe, complete, card_for, seen)
    if is_fitted(classifier, config):
        training = _with_fitted_head(training, config, engine)
    training.claim(run, config, engine, tokenizer)
    if spoiled:
        run.write_json(_spoiled_pairs.FILE, dict(spoiled))
    metrics = training.train(run, config, engine, tokenizer, save_steps=config.data.save_steps)
    final, name = run.path / "final", config.model.model_name_or_path
    with training.as_finished():
        contract = measured_contract(contract, config, engine, tokenizer, held_out, metrics, base)
        export(engine, tokenizer, final, base_model=name, card=card_for(final), complete=complete)
        with _scoring(engine, tokenizer, contract) as scorer:
            weaknesses = _weaknesses.find(scorer, [pair.row for pair in held_out if pair.row])
    summary: dict[str, Any] = {"accuracy": contract.accuracy, "loss": metrics.get("loss")}
    summary |= {"num_train_pairs": len(train), "num_held_out_pairs": len(held_out)}
    summary |= {"num_trained_parameters": num_trained_parameters(engine), "num_spoiled": spoiled.total()}
    summary["weaknesses"] = None if weaknesses is None else [asdict(one) for one in weaknesses]
    if held_out and distributed.is_main():
        print(_weaknesses.described(weaknesses))
    finish_run(run, engine, summary | overlap, has_card=True)
    if caveat := seen_caveat(overlap):
        warn_once(caveat)
    _warn_of_chance(contract)
    return run.path


def _with_fitted_head(training: SupervisedTrainer, config: RewardModelingConfig, engine: Engine) -> SupervisedTrainer:
    if distributed.is_main():
        print("evaluations and exports fit the score head to the training pairs, so the steps can show a higher loss")
    head = FittedHead(engine, training.rows, config.data)
    disable_dropout(engine.module, keep_lora=True)  # the fit needs the states that scoring will see
    loss_fn, batching = head.recording(training.loss_fn), head.numbering(training.batching)
    return replace(training, loss_fn=loss_fn, batching=batching, after_step=head.end_step, as_finished=head.applied)


def _announce_reading(reader: PairReader, contract: RewardContract, model: ModelConfig) -> None:
    """Say that the head is new, or how a reward model that training continues is read."""
    name = model.model_name_or_path
    if reader.saved is None:
        if earlier._continues() and distributed.is_main():
            print(f"found no reward model in {name}, so training adds a new score head")
        return
    reading = described(contract, reader.tokenizer)
    if reader.saved.stored is None:
        warn_once(f"{name} has no reward_model.json; assuming {reading}")
    elif distributed.is_main():
        print(f"continuing the reward model with {reading}")


def _warn_of_lost_prompts(pairs: Sequence[PreferencePair], max_length: int) -> None:
    def is_lost(pair: PreferencePair) -> bool:
        return any(
            not start and len(row.tokens) >= max_length for row, start in zip(pair.rows, pair.starts, strict=True)
        )

    if count := sum(map(is_lost, pairs)):
        warn_once(
            f"{count} of {len(pairs)} training pairs lose their whole prompt, because a response alone fills "
            f"--max_length {max_length}. Raise that limit if the model's context allows, or pass --overlong drop."
        )


def _warn_of_chance(contract: RewardContract) -> None:
    if doubt := doubt_about(contract):
        warn_once(f"this reward model {doubt}. {REMEDY}")
    elif contract.accuracy is None:
        warn_once(
            "no pairs were held out, so this reward model may be no better than chance. Run raft evaluate-reward."
        )


def preference_loss(config: PreferenceConfig, *, sign: int = 1) -> LossFn:
    """The Bradley-Terry loss, with accuracy, margin and scores as metrics; ``sign`` is that of the contract.

    Spoiled responses add to the gradient, but to no metric, so that training and held-out metrics stay comparable.
    """

    def loss_fn(model: Any, batch: Any) -> LossSums:
        if isinstance(batch, Batch):
            scores, margins = row_scores(model, batch), batch.of_pairs["margin"]
        else:  # of raft.api.released_batches
            scores, margins = model(batch.input_ids, batch.attention_mask, batch.segments), batch.margins
        scores, spoiled = (sign * scores).tensor_split([2 * len(margins)])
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
        if len(spoiled):
            sums["loss"] = loss
            loss = loss + bradley_terry_loss(chosen[batch.of_pairs["spoiled"]], spoiled)
        return LossSums(loss, sums)

    return loss_fn


def build(
    config: RewardModelingConfig,
    classifier: Any,
    total_steps: int,
    separator: int | None = None,
    *,
    contract: RewardContract | None = None,
) -> tuple[Engine, str, bool]:
    """Returns the model in its engine, the fingerprint of its base, and whether prompt prefixes are shared."""
    base = fingerprint(classifier)
    engine = Engine(
        trainable(config, classifier, separator, contract=contract),
        config.training,
        total_steps=total_steps,
        bf16=config.model.dtype == "bf16",
        gradient_checkpointing=bool(config.model.gradient_checkpointing),
    )
    return engine, base, config.data.share_prompts and reads_trees(engine)


def num_trained_parameters(engine: Engine) -> int:
    """Number of trainable parameters, also if ZeRO-3 shards them."""
    return sum(full_shape(parameter).numel() for parameter in engine.trained)


def padding_fraction(pairs: Sequence[PreferencePair], training: TrainingConfig, seed: int, batching: Batching) -> float:
    """Fraction of this rank's positions that are padding in the first 50 steps."""
    steps = plan_epoch(len(pairs), rows_per_step=rows_per_step(training), seed=seed, epoch=0)[:50]
    size, max_tokens = training.per_device_train_batch_size, training.micro_batch_tokens
    batches_of = partial(micro_batches, pairs, batching=batching, micro_batch_size=size, max_tokens=max_tokens)
    masks = [batch.attention_mask for step in steps for batch in batches_of(step)]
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
    contract = with_metrics(contract, metrics, len(held_out))
    if config.lora.use_lora:
        contract = replace(contract, base_model=config.model.model_name_or_path, base_model_fingerprint=base)
    std = contract.score_std
    if std is None or config.lora.bits:  # scoring uses the base model without quantisation, which scores differently
        return contract
    with _scoring(engine, tokenizer, contract) as scorer:
        examples = choose_examples(
            held_out,
            scorer.score_rows,
            count=config.data.num_stored_examples,
            max_length=config.data.max_length,
            spread=std,
        )
    return replace(contract, examples=examples)


@contextmanager
def _scoring(engine: Engine, tokenizer: Any, contract: RewardContract) -> Iterator[RewardModel]:
    """Score with the weights as they are exported, on all ranks together."""
    with engine.as_exported(), engine.generating(by_layer=True) as module:
        assert isinstance(module, ScoringModel)
        yield RewardModel(module, tokenizer, contract, batch_size=engine.training.per_device_train_batch_size)

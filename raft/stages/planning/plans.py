"""Describe each stage's run for planning: its models, the largest batch of every phase, and its files.

Flags and data are read as in the run, but no weights are loaded. If a stage gains a model or a phase, add it here.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import replace
from functools import partial
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import torch

from raft.algorithms.clipped_loss import clipped_loss
from raft.algorithms.loop.algorithm import Plan
from raft.algorithms.loop.checkpoints import writes_in_background
from raft.algorithms.loop.config import AlignConfig, OnPolicyConfig
from raft.algorithms.loop.data import load_prompts
from raft.algorithms.loop.policy_metrics import ROWS_AT_ONCE
from raft.algorithms.loop.setup import lends_base, micro_batches_per_step, needs_reference_copy
from raft.algorithms.loop.signal_checks import check_discarding, check_signal
from raft.algorithms.ppo import Ppo, critic_lora, critic_source, critic_training, own_base_reason, reward_base
from raft.algorithms.ppo_config import PpoRunConfig
from raft.algorithms.raft import anchored_loss, with_predictions
from raft.algorithms.registry import algorithm_of
from raft.core.config import ModelConfig, PreferenceLossConfig, TrainingConfig, require
from raft.core.devices import resolve_dtype
from raft.data.chat.templates import ConversationTemplate
from raft.data.rows import Row
from raft.data.tokens.batching import (
    LONG_PREFIX,
    PACKED,
    Batch,
    Batching,
    Neighbours,
    SoftLimit,
    batching_for_pairs,
    collate_packed,
    fills,
    padded,
    plan_epoch,
    shard_rows,
)
from raft.data.tokens.encoding import encode_preferences, encode_rows
from raft.data.tokens.prefix_tree import MIN_SHARED, common_prefix_length
from raft.data.tokens.token_rows import PreferencePair, TokenRow, packed_chats
from raft.engine.losses import next_token_loss, preference_loss
from raft.functional.logprobs import kl_divergence
from raft.functional.policy_loss import NUM_COMPARED
from raft.models.adapter_settings import adapter_base, is_adapter
from raft.models.config_json import check_context_length
from raft.models.forward import PLAIN_SAMPLING, TARGETS_AT_ONCE, in_slices, read_outputs, target_logits
from raft.models.scoring import can_load_in_bf16, has_score_head
from raft.models.tokenizer import load_tokenizer
from raft.rewards.models.contract import RewardContract
from raft.rewards.models.contract_resolution import context_length
from raft.rewards.spec import RewardSpec
from raft.rollout.length_limits import given_limits
from raft.rollout.prompts import Prompt
from raft.stages.offline.checks import with_checks
from raft.stages.offline.data_set import load_data_set
from raft.stages.offline_config import DPOConfig, RewardModelingConfig
from raft.stages.planning.estimate import Model, Pass, RunParts, checkpoint_bytes, on_policy_disk, training_disk
from raft.stages.planning.machine import Machine
from raft.stages.planning.meta_device import cached_in_plan, language_model, planned_base, score_model, will_pack
from raft.stages.planning.passes import kept_copy, sampling_pass, score_batch
from raft.stages.reward_pairs import with_spoiled
from raft.stages.reward_setup import pair_reader, with_saved_max_length
from raft.stages.sft_config import SFTConfig

# A *sketch* is a compressed next-token distribution of the reference policy, read by the *anchor* (a KL loss).
_SKETCH_WIDTH = 2 * NUM_COMPARED + 1  # values per token
_Forward = Callable[[Any, Batch], Any]
_Prompts = Sequence[Prompt] | int | None
_Collate = Callable[[Sequence[TokenRow]], Batch]


def describe_run(config: Any, machine: Machine, data: Any = None, *, only_training: bool = False) -> RunParts:
    """Describe a run of any stage.

    Args:
        data: the rows or the prompts, as the stage's function below takes them; None: read the data set.
        only_training: skip sampling, scoring and measuring, but keep their models.
    """
    if isinstance(config, SFTConfig):
        parts = sft_parts(config, machine, data)
    elif isinstance(config, RewardModelingConfig):
        parts = reward_parts(config, machine, data)
    elif isinstance(config, DPOConfig):
        parts = dpo_parts(config, machine, data)
    elif isinstance(config, PpoRunConfig):
        return ppo_parts(config, machine, data, only_training=only_training)
    else:
        return align_parts(config, machine, data, only_training=only_training)
    if only_training or "checks" in config.run.skip:
        return parts
    return with_checks(parts, machine, decodes=not isinstance(config, RewardModelingConfig))


def sft_parts(config: SFTConfig, machine: Machine, encoded: Sequence[TokenRow] | None = None) -> RunParts:
    """A policy, trained on the longest rows."""
    policy, data = Model("policy", language_model(config.model, config.lora), config.training), config.data

    def encode() -> list[TokenRow]:
        rows = load_data_set(config, {"conversation", "text"}).rows
        options: dict[str, Any] = {"max_length": data.max_length, "overlong": data.overlong, "packing": data.packing}
        unpacked = encode_rows(rows, _template(config), train_on=data.train_on, **options).rows
        return packed_chats(unpacked, data.max_length) if data.packing and data.pack_conversations else unpacked

    rows, num_common = cached_in_plan(
        ("rows", data.max_length), lambda: rows_for_plan(encoded or encode(), PACKED, config.training)
    )
    passes = _training_passes(rows, next_token_loss, policy, machine, num_common)
    return RunParts([policy], passes, training_disk(config, policy.module, with_extras=True))


def reward_parts(config: RewardModelingConfig, machine: Machine, rows: Sequence[Row] | None = None) -> RunParts:
    """A reward model, trained on the longest pairs."""
    module = score_model(config.model, config.lora)
    loads_in_bf16 = can_load_in_bf16(config.model, config.lora) and has_score_head(module.classifier)
    model = Model("reward model", module, config.training, loads_narrow=loads_in_bf16)
    reader = cached_in_plan("reader", lambda: pair_reader(config, needs_weights=False))
    data = with_saved_max_length(config, reader).data.within(context_length(model.module.classifier))

    def encode() -> tuple[list[PreferencePair], int]:
        raw_rows = rows or load_data_set(config, {"preference"}).rows
        pairs, _ = reader.encode(raw_rows, max_length=data.max_length, overlong=data.overlong, compact=True)
        return rows_for_plan(
            with_spoiled(pairs, reader, data, config.run.seed)[0], batching_for_pairs(PACKED), config.training
        )

    pairs, num_common = cached_in_plan(("pairs", data.max_length), encode)
    may_share = data.share_prompts and has_score_head(model.module.classifier)
    batching = batching_for_pairs(_batching(model.module.classifier, machine, may_share))
    batches = largest_batches(pairs, batching, config.training, machine.num_processes, num_common)
    passes = [Pass("training", "reward model", batch, score_batch, trains=True) for batch in batches]
    return RunParts([model], passes, training_disk(config, model.module, with_extras=True))


def dpo_parts(config: DPOConfig, machine: Machine, encoded: Sequence[PreferencePair] | None = None) -> RunParts:
    """A policy, trained on the longest pairs, and a frozen copy of it to measure the KL."""
    policy, data = Model("policy", language_model(config.model, config.lora), config.training), config.data

    def encode() -> list[PreferencePair]:
        rows = load_data_set(config, {"preference"}).rows
        return encode_preferences(rows, _template(config), max_length=data.max_length, overlong=data.overlong)[0]

    pairs, num_common = cached_in_plan(
        ("pairs", data.max_length),
        lambda: rows_for_plan(encoded or encode(), batching_for_pairs(PACKED), config.training),
    )
    models = [policy]
    passes = _preference_passes(
        pairs, config.loss, policy, machine, share_prompts=data.share_prompts, num_common=num_common
    )
    measures_kl = config.kl.kl_num_responses and (data.eval_dataset_path or data.validation_split_percentage)
    if measures_kl and not (config.lora.use_lora or config.loss.reference_free):
        reference = Model("reference policy", language_model(config.model), is_offloaded=True, is_streamed=True)
        models.append(replace(reference, is_sharded=policy.zero_stage == 3))
        collate = _batching(policy.module, machine, data.share_prompts).collate
        passes.append(
            _halvable_pass("measuring", models[-1], _rows(1, 1, config.kl.output_max_length), _kl_forward, collate)
        )
    return RunParts(models, passes, training_disk(config, policy.module, with_extras=True))


def _preference_passes(
    pairs: Sequence[PreferencePair],
    loss: PreferenceLossConfig,
    policy: Model,
    machine: Machine,
    *,
    share_prompts: bool = True,
    num_common: int = 0,
) -> list[Pass]:
    """Training on the longest preference pairs."""
    pairs = [replace(pair, reference_logprobs=(0.0, 0.0)) for pair in pairs]
    assert policy.training is not None
    batching = batching_for_pairs(_batching(policy.module, machine, share_prompts))
    batches = largest_batches(pairs, batching, policy.training, machine.num_processes, num_common)
    return [Pass("training", "policy", batch, preference_loss(loss), trains=True) for batch in batches]


def align_parts(
    config: AlignConfig, machine: Machine, prompts: _Prompts = None, *, only_training: bool = False
) -> RunParts:
    """A policy that samples and is trained, and frozen models that judge its responses.

    Args:
        prompts: the training prompts, or only the length of the longest. None reads them from the data.
    """
    return _on_policy_parts(config, algorithm_of(config), machine, prompts, only_training=only_training)


def ppo_parts(
    config: PpoRunConfig, machine: Machine, prompts: _Prompts = None, *, only_training: bool = False
) -> RunParts:
    """The parts of ``raft align``, and a critic that is trained on the same batches."""
    critic = _critic(config)
    parts = _on_policy_parts(config, Ppo(config), machine, prompts, [critic], only_training=only_training)
    # The critic is not trained on the replayed texts, which have the next-token loss.
    batches = [
        model_pass.batch
        for model_pass in parts.passes
        if model_pass.trains and model_pass.forward is not next_token_loss
    ]
    critic_passes = [Pass("training", "critic", batch, score_batch, trains=True) for batch in batches]
    return replace(parts, passes=[*parts.passes, *critic_passes])


def _critic(config: PpoRunConfig) -> Model:
    """The critic: see ``raft.algorithms.ppo.build_critic``."""
    lora, training = critic_lora(config.lora, config.critic), critic_training(config.training, config.critic)
    source = cached_in_plan("critic", partial(critic_source, config))
    shares_base = not own_base_reason(config, source, planned_base(config.model, config.lora))
    path = adapter_base(source, base=reward_base(config)) if is_adapter(source) else source
    settings = config.model if shares_base else replace(config.model, model_name_or_path=path)
    recomputes = config.critic.critic_gradient_checkpointing
    if recomputes is not None and not shares_base:
        settings = replace(settings, gradient_checkpointing=recomputes)
    return Model("critic", score_model(settings, lora), training, shares_base=shares_base)


def _on_policy_parts(
    config: OnPolicyConfig,
    algorithm: Plan,
    machine: Machine,
    prompts: _Prompts,
    critics: Sequence[Model] = (),
    *,
    only_training: bool,
) -> RunParts:
    check_signal(config)
    if not config.acting.environment:  # planning does not create the environment
        check_discarding(config)
    policy = Model("policy", language_model(config.model, config.lora), config.training)
    policy = replace(policy, num_micro_batches=micro_batches_per_step(config, algorithm, machine.num_processes))
    penalizes_kl = algorithm.reads_reference or config.raft.kl_coefficient > 0
    rewards, references = _reward_models(config, policy), _reference_policy(config, policy, on_device=penalizes_kl)
    models = [policy, *rewards, *references, *critics]
    num_held_out = 0
    if prompts is None:
        prompts, held_out = planned_prompts(config)
        num_held_out = len(held_out)
    if isinstance(prompts, int):
        prompt_length, prompt_tokens = prompts, [[0] * prompts]
    else:
        prompt_length = max(len(prompt.tokens) for prompt in prompts)
        prompt_tokens = [
            prompt.tokens
            for prompt in Random(0).sample(prompts, min(len(prompts), config.raft.num_prompts, MAX_TRIED_ROWS))
        ]
    longest = prompt_length + config.sampling.output_max_length
    check_context_length(policy.module.config, longest, flags=given_limits(config))

    passes = []
    if not only_training:
        unshared_roles = [model.role for model in (*rewards, *critics) if not model.shares_base]
        require(
            not (unshared_roles and config.sharing.share_base_model),
            f"--share_base_model: the {' and the '.join(unshared_roles)} cannot share the policy's base model.",
        )
        passes.append(sampling_pass(config, models, prompt_length, num_held_out, machine))
        passes += _scoring_passes(config, rewards, prompt_length, machine)
        passes += _logprob_passes(config, [policy, *references], prompt_length, machine, penalizes_kl=penalizes_kl)
    passes += _update_passes(config, policy, prompt_length, prompt_tokens, algorithm.num_rows, machine)
    trained = [model.module for model in (policy, *critics)]
    disk = on_policy_disk(config, *trained, num_held_out=num_held_out, num_rows=algorithm.num_rows)
    pending_checkpoint_bytes = 0
    if not machine.on_gpu and writes_in_background(config.raft, policy.num_trained, machine.memory, on_gpu=False):
        pending_checkpoint_bytes = sum(map(checkpoint_bytes, (policy, *critics)))
    # Every rank has the sketches of all rows, in fp32.
    sketch_bytes = config.is_anchored * algorithm.num_rows * longest * 4 * _SKETCH_WIDTH
    num_logits = config.sampling.output_max_length * len(policy.module.get_input_embeddings().weight)
    kl_logit_bytes = 2 * policy.width * num_logits if config.measuring.kl_num_responses else 0
    return RunParts(
        models, passes, disk, pending_checkpoint_bytes, kept_copy(config, policy, machine), sketch_bytes, kl_logit_bytes
    )


def planned_prompts(config: OnPolicyConfig) -> tuple[Sequence[Prompt], Sequence[Prompt]]:
    """Read the prompts for training and the held-out ones, once per plan."""
    return cached_in_plan("prompts", lambda: load_prompts(config, _template(config)))


def _scoring_passes(
    config: OnPolicyConfig, rewards: Sequence[Model], prompt_length: int, machine: Machine
) -> Iterator[Pass]:
    """Reward models and judges, on the longest responses."""
    num_samples = config.raft.num_prompts * config.raft.samples_per_prompt
    if config.reward.reward_batch_size is None:
        num_samples = -(-num_samples // machine.num_processes)
    num_rows = min(config.reward.scoring_batch_size(on_gpu=machine.on_gpu), num_samples)
    num_prompts = -(-num_rows // config.raft.samples_per_prompt)
    for model in rewards:
        classifier = model.module.classifier
        num_tokens = min(prompt_length + config.sampling.output_max_length, context_length(classifier) or 10**9)
        response_length = min(config.sampling.output_max_length, num_tokens - 1)
        rows = _rows(num_rows, num_tokens - response_length, response_length)
        packs = has_score_head(classifier) and will_pack(classifier, machine)
        for collate in _collations(num_prompts, machine, packs=packs):
            yield _halvable_pass("scoring", model, rows, score_batch, collate)


def _logprob_passes(
    config: OnPolicyConfig, policies: Sequence[Model], prompt_length: int, machine: Machine, *, penalizes_kl: bool
) -> Iterator[Pass]:
    """Log-probabilities of the samples, and the KL between the policy and the reference policy."""
    raft, packs = config.raft, will_pack(policies[0].module, machine)
    num_samples = raft.num_prompts * raft.samples_per_prompt

    def passes(phase: str, model: Model, forward: _Forward, num_rows: int, num_prompts: int) -> Iterator[Pass]:
        rows = _rows(min(num_rows, num_samples), prompt_length, config.sampling.output_max_length)
        for collate in _collations(num_prompts, machine, packs=packs):
            yield _halvable_pass(phase, model, rows, forward, collate)

    if raft.kl_coefficient > 0 or any(needs.logprobs for needs in config.needs_of_phases):
        num_rows = config.reward.scoring_batch_size(on_gpu=False)
        for model in policies if penalizes_kl else policies[:1]:
            yield from passes("scoring", model, _logprobs, num_rows, -(-num_rows // raft.samples_per_prompt))
    if config.is_anchored:  # the anchor halves its batch after an OOM, so plan one row
        yield from passes("measuring", policies[-1], _logprobs, 1, 1)
    if num_measured := min(config.measuring.kl_num_responses, ROWS_AT_ONCE):
        for model in policies:  # the rows are spread over all prompts
            yield from passes("measuring", model, _kl_forward, num_measured, raft.num_prompts)


def _collations(num_prompts: int, machine: Machine, *, packs: bool) -> list[_Collate]:
    """List the collate functions that need the most memory for responses to at least ``num_prompts`` prompts."""
    if not packs:
        return [padded(0).collate]
    without_sharing = partial(collate_packed, sharing=False)
    # Sharing a prompt saves activations, but on a CPU each response then needs an attention mask over the prompt.
    return (
        [without_sharing] if machine.on_gpu else [without_sharing, partial(_collate_with_shared_prompts, num_prompts)]
    )


def _collate_with_shared_prompts(num_prompts: int, rows: Sequence[TokenRow]) -> Batch:
    """Pack rows as responses to this many prompts."""
    return collate_packed([replace(row, tokens=rows[i % num_prompts].tokens) for i, row in enumerate(rows)])


def _halvable_pass(phase: str, model: Model, rows: Sequence[TokenRow], forward: _Forward, collate: _Collate) -> Pass:
    """A pass that the run repeats with half of its rows after an OOM."""
    halved = None
    if len(rows) > 1:
        halved = partial(_halvable_pass, phase, model, rows[: (len(rows) + 1) // 2], forward, collate)
    return Pass(phase, model.role, collate(rows), forward, halved=halved)


def _logprobs(module: Any, batch: Batch) -> torch.Tensor:
    return read_outputs(module, batch, partial(in_slices, PLAIN_SAMPLING.logprobs))


def _kl_forward(module: Any, batch: Batch) -> torch.Tensor:
    """Hold the logits of two policies, as ``raft.models.forward.policy_statistics`` does."""
    logits, _ = target_logits(module, batch)
    reference_logits = torch.empty_like(logits)
    return kl_divergence(*(tensor.flatten(0, 1)[:TARGETS_AT_ONCE] for tensor in (logits, reference_logits)))


def _update_passes(
    config: OnPolicyConfig,
    policy: Model,
    prompt_length: int,
    prompts: Sequence[list[int]],
    num_trained: int,
    machine: Machine,
) -> Iterator[Pass]:
    """The longest micro-batch under each loss, for a run that trains on ``num_trained`` rows per iteration."""
    training, max_new_tokens = config.training, config.sampling.output_max_length
    num_rows = min(-(-num_trained // machine.num_processes), training.per_device_train_batch_size)
    longest = prompt_length + max_new_tokens
    batches = [_rows(num_rows, prompt_length, max_new_tokens)]
    if training.micro_batch_tokens:  # more rows with shorter prompts fit the same limit, and need more logits
        num_longest = min(num_rows, max(1, training.micro_batch_tokens // longest))
        num_targets = min(longest - 1, max_new_tokens * num_rows // num_longest)
        batches = [_rows(num_rows, longest - num_targets, num_targets)]
        has_spare_tokens = num_longest < num_rows and training.micro_batch_tokens > longest
        if has_spare_tokens and prompt_length > LONG_PREFIX:  # more rows also fit if they share a prefix
            batches.append(_with_short_responses(config, prompts, num_trained, num_rows))

    for rows, needs in product(batches, config.needs_of_phases):
        if needs.pairs and isinstance(config, AlignConfig):
            yield from _preference_passes([PreferencePair(row, row) for row in rows], config.dpo, policy, machine)
        elif needs.ratios:
            yield from _clipped_passes(config, rows, policy, machine)
        elif config.is_anchored:
            anchored = [with_predictions(row, np.zeros((row.num_targets, _SKETCH_WIDTH))) for row in rows]
            yield from _training_passes(anchored, anchored_loss(1, 1), policy, machine)
        else:
            yield from _training_passes(rows, next_token_loss, policy, machine)
    if config.replay.replay_dataset_path:  # these texts have a loss on every token
        rows = _rows(num_rows, 0, config.sampling.prompt_max_length + max_new_tokens)
        yield from _training_passes(rows, next_token_loss, policy, machine)


def _with_short_responses(
    config: OnPolicyConfig, prompts: Sequence[list[int]], num_trained: int, num_rows: int
) -> list[TokenRow]:
    """Make one iteration's rows, with responses so short that ``num_rows`` rows fit ``--micro_batch_tokens``."""
    texts = sorted(prompts[i % len(prompts)] for i in range(num_trained))[:MAX_TRIED_ROWS]
    num_common = common_prefix_length(texts)
    per_row = ((config.training.micro_batch_tokens or 0) - num_common) // num_rows - MIN_SHARED
    num_new = min(config.sampling.output_max_length, max(1, per_row - (max(map(len, texts)) - num_common)))
    return [TokenRow(text + [i] * num_new, [False] * len(text) + [True] * num_new) for i, text in enumerate(texts)]


def _clipped_passes(config: OnPolicyConfig, rows: Sequence[TokenRow], policy: Model, machine: Machine) -> list[Pass]:
    """Training with the clipped loss."""
    entropy_coefficient = config.algorithm.entropy_coefficient if isinstance(config, AlignConfig) else 0.0
    loss = clipped_loss(PLAIN_SAMPLING, clip_low=0.2, clip_high=0.2, entropy_coefficient=entropy_coefficient)
    names = ("old_logprobs", "advantages", "weights")
    rows = [replace(row, values=dict.fromkeys(names, [0.0] * len(row.tokens))) for row in rows]
    return _training_passes(rows, loss, policy, machine)


def _reward_models(config: OnPolicyConfig, policy: Model) -> list[Model]:
    """Classifiers among the reward sources and judges; an adapter may share the base of a LoRA policy."""
    reward, policy_dtype, models = config.reward, resolve_dtype(config.model.dtype), []
    dtype = policy_dtype if reward.reward_dtype == "auto" else reward.reward_dtype
    is_sharded = policy.zero_stage == 3
    judges = [replace(spec, name=f"judge {spec.name}") for spec in config.held_out.judges()]
    for spec in (*reward.specs(), *judges):
        if spec.kind == "model":
            settings = ModelConfig(
                model_name_or_path=spec.target, dtype=dtype, trust_remote_code=config.model.trust_remote_code
            )
            base = spec.options.get("base", reward.reward_base_model)
            module = score_model(settings, base=base, flag=spec.flag)
            role = f"reward {spec.name.removeprefix('reward_')}"  # a single one is named reward_model
            shares_base = lends_base(config) and not is_sharded and _shares_base(config, spec, base)
            is_offloaded = config.sharing.offload_reward_model and not shares_base
            model = Model(role, module, shares_base=shares_base, is_sharded=is_sharded, is_offloaded=is_offloaded)
            models.append(replace(model, loads_narrow=model.width == 2 and has_score_head(module.classifier)))
    return models


def _shares_base(config: OnPolicyConfig, spec: RewardSpec, base: str | None) -> bool:
    """Whether a reward adapter can share the policy's base model, by the same test as in ``load_reward_model``."""
    if not is_adapter(spec.target):
        return False
    file = spec.options.get("contract", config.reward.reward_contract)
    contract = RewardContract.read(Path(file)) if file else RewardContract.load(spec.target)
    shared, recorded = planned_base(config.model, config.lora), contract.base_model_fingerprint if contract else None
    return not shared.incompatibility(spec.target, base=base, dtype=config.reward.reward_dtype, fingerprint=recorded)


def _reference_policy(config: OnPolicyConfig, policy: Model, *, on_device: bool) -> list[Model]:
    """The reference policy, if the run loads one: see ``raft.algorithms.loop.setup.load_reference``."""
    if not needs_reference_copy(config, every_rank=on_device):
        return []
    is_sharded, is_offloaded = policy.zero_stage == 3, config.sharing.offload_reference_model or not on_device
    model = Model("reference policy", language_model(config.model), is_sharded=is_sharded, is_offloaded=is_offloaded)
    return [replace(model, is_streamed=not (on_device or config.is_anchored))]


def _template(config: Any) -> ConversationTemplate:
    return ConversationTemplate(load_tokenizer(config.model), config.model.template)


def _rows(num_rows: int, prompt_length: int, response_length: int = 0) -> list[TokenRow]:
    mask = [False] * prompt_length + [True] * response_length
    return [TokenRow([i] * len(mask), mask) for i in range(num_rows)]


def _batching(module: Any, machine: Machine, may_share: bool = True) -> Batching:
    """Choose the run's batching, assuming that the loaded model passes the packing test."""
    return PACKED if may_share and will_pack(module, machine) else padded(0)


def _training_passes(
    rows: Sequence[TokenRow], loss: _Forward, policy: Model, machine: Machine, num_common: int = 0
) -> list[Pass]:
    """Plan training on the longest rows, sharing only a long common prefix, and on any costlier prefix trees."""
    assert policy.training is not None
    batching = _batching(policy.module, machine)
    without_sharing = (
        replace(batching, collate=partial(collate_packed, sharing=False), beginnings=None)
        if batching is PACKED
        else None
    )
    batches = largest_batches(rows, batching, policy.training, machine.num_processes, num_common, apart=without_sharing)
    return [Pass("training", "policy", batch, loss, trains=True) for batch in batches]


# ----------------------------------------------------------------------------------------------------------------------
# Build the largest micro-batches that a run may train on.
#
# A long prefix that all rows have is always shared, so it counts once. A prefix that only some rows have never lowers
# the estimate, but can raise it: more rows then fit the token limit, and attention copies the prefix's KV cache for
# each segment. That depends on which rows share a batch, so the plan then also simulates steps with the real rows.

MAX_TRIED_TOKENS = 2**22  # total tokens in the steps that a plan simulates; this bounds its time
MAX_TRIED_ROWS = 1024


def rows_for_plan(rows: Sequence[Any], batching: Batching, training: TrainingConfig) -> tuple[list[Any], int]:
    """Return the rows to plan with, and the length of the long prefix that all rows share (or 0).

    These rows are one micro-batch of the longest rows or pairs, plus a random sample.
    """
    size = training.per_device_train_batch_size
    longest = heapq.nlargest(size, range(len(rows)), key=lambda i: batching.size([rows[i]]))
    sampled = Random(0).sample(range(len(rows)), min(len(rows), _num_rows_to_simulate([rows[longest[0]]], batching)))
    return [rows[i] for i in dict.fromkeys([*longest, *sampled])], _shared_prefix_length(rows, batching)


def _num_rows_to_simulate(rows: Sequence[Any], batching: Batching) -> int:
    return min(MAX_TRIED_ROWS, MAX_TRIED_TOKENS // max(batching.size([row]) for row in rows))


def _shared_prefix_length(rows: Iterable[Any], batching: Batching) -> int:
    """Count the tokens of the prefix that all rows share; 0 if it is shorter than ``LONG_PREFIX``."""
    if batching.beginnings is None:
        return 0
    common: list[int] | None = None
    for tokens in (tokens for row in rows for tokens in batching.beginnings(row)):
        if common is None or tokens[: len(common)] != common:
            common = tokens[: common_prefix_length([common or tokens, tokens])]
        if len(common) < LONG_PREFIX:
            return 0
    return len(common or ())


def largest_batches(
    rows: Sequence[Any],
    batching: Batching,
    training: TrainingConfig,
    num_processes: int,
    num_common: int,
    *,
    apart: Batching | None = None,
) -> list[Batch]:
    """Collate as many of the longest rows or pairs as the limits allow. Add any real batches that are larger.

    Args:
        rows, num_common: see :func:`rows_for_plan`.
        apart: replaces ``batching`` if the longest rows share no long prefix.
    """
    size, limit = training.per_device_train_batch_size, training.micro_batch_tokens
    longest, batcher = heapq.nlargest(size, rows, key=batching.length), apart or batching
    if _share_long_prefix(longest, batching):
        longest, batcher = ([_with_shared_prefix(row, num_common, i) for i, row in enumerate(longest, 1)], batching)
    while limit and len(longest) > 1 and fills(longest[:-1], batcher, limit):  # the plan rounds up
        longest.pop()
    batches: list[Batch] = [batcher.collate(longest)]
    if size == 1 or not _share_long_prefix(rows, batching):
        return batches

    step_size = training.rows_per_step(num_processes)
    key = (
        "real batches",
        *(batching.size([row]) for row in rows),
        size,
        step_size,
        limit,
        isinstance(limit, SoftLimit),
    )
    for i, group in enumerate(cached_in_plan(key, lambda: _costliest_groups(rows, batching, training, step_size))):
        batch = batching.collate([rows[row] for row in group])
        if all(_batch_costs(batch)[i] > _batch_costs(other)[i] for other in batches):
            batches.append(batch)
    return batches


def _share_long_prefix(rows: Sequence[Any], batching: Batching) -> bool:
    """Whether any two rows share a prefix of at least ``LONG_PREFIX`` tokens."""
    if batching.beginnings is None or any(isinstance(row, TokenRow) and row.is_packed for row in rows):
        return False
    arranged = [rows[i] for i in batching.arranged(rows, range(len(rows)))]
    return max(Neighbours(arranged, batching).num_shared_with_previous) >= LONG_PREFIX


def _costliest_groups(rows: Sequence[Any], batching: Batching, training: TrainingConfig, step: int) -> list[list[int]]:
    """Simulate shuffled steps. For each of the :func:`_batch_costs`, return the costliest micro-batch's rows."""
    size, limit = training.per_device_train_batch_size, training.micro_batch_tokens
    groups = [
        group
        for epoch in range(max(1, _num_rows_to_simulate(rows, batching) // len(rows)))
        for step_rows in plan_epoch(len(rows), rows_per_step=step, seed=0, epoch=epoch)
        for group in shard_rows(
            rows, step_rows, batching, micro_batch_size=size, rank=0, world_size=1, max_tokens=limit
        )
    ]
    sizes = [_batch_costs(batching.collate([rows[i] for i in group])) for group in groups]
    return [groups[column.index(max(column))] for column in zip(*sizes, strict=True)]


def _batch_costs(batch: Batch) -> tuple[int, int, int]:
    """Return three costs of a batch: the keys that attention copies for a prefix tree, the tokens, and the targets."""
    path_lengths: list[int] = []
    for segment in batch.tree or ():
        path_lengths.append(segment.length + (0 if segment.parent is None else path_lengths[segment.parent]))
    return sum(path_lengths), batch.input_ids.numel(), len(batch.columns)


def _with_shared_prefix(row: Any, length: int, number: int) -> Any:
    """Rewrite a row or pair so that rows with different ``number`` share exactly their first ``length`` tokens."""
    if isinstance(row, PreferencePair):
        sides = {name: getattr(row, name) for name in ("chosen", "rejected", "spoiled")}
        changed = {name: _with_shared_prefix(side, length, number) for name, side in sides.items() if side}
        return replace(row, **changed)
    tokens = row.tokens
    return replace(row, tokens=[*[0] * length, number, *tokens[length + 1 :]][: len(tokens)])

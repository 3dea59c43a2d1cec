"""Describe each command's run for the estimate of its memory: its models, its largest batches, and its files.

Flags and data are read as in the run, but no weights are loaded. If a command gains a model or a phase, add it here.

A ``Pass`` is the largest batch of a phase, with the function that runs it through a model. The memory flags are chosen
by planning one run many times, so ``cached_in_plan(key, compute)`` keeps slow results between those plans.
"""

from collections.abc import Sequence
from copy import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, cast

from raft.algorithms.loop.checkpoints import writes_in_background
from raft.algorithms.loop.config import AlignConfig, OnPolicyConfig
from raft.algorithms.loop.setup import lends_base, micro_batches_per_step, needs_reference_copy
from raft.algorithms.loop.signal_checks import check_discarding, check_signal
from raft.algorithms.loop.task_setup import load_prompts
from raft.algorithms.ppo import (
    Ppo,
    critic_lora,
    critic_source,
    critic_training,
    reason_against_shared_base,
    reward_base,
)
from raft.algorithms.ppo_config import PpoRunConfig
from raft.algorithms.registry import algorithm_of
from raft.core.config import ModelConfig, require
from raft.core.devices import resolve_dtype
from raft.data.chat.templates import ConversationTemplate
from raft.data.rows import Row
from raft.data.tokens.batching import (
    PACKED,
    batching_for_pairs,
)
from raft.data.tokens.encoding import encode_preferences, encode_rows
from raft.data.tokens.token_rows import PreferencePair, TokenRow, packed_chats
from raft.engine.losses import next_token_loss
from raft.models.adapter_settings import adapter_base, is_adapter
from raft.models.config_json import check_context_length
from raft.models.scoring import can_load_in_bf16, has_score_head
from raft.models.tokenizer import load_tokenizer
from raft.rewards.models.contract import RewardContract
from raft.rewards.models.contract_resolution import context_length
from raft.rewards.spec import RewardSpec
from raft.rollout.length_limits import given_length_flags
from raft.rollout.prompts import Prompt
from raft.stages.offline.checks import with_checks
from raft.stages.offline.data_set import SFT_KINDS, load_data_set
from raft.stages.offline_config import DPOConfig, RewardModelingConfig
from raft.stages.planning.estimate import (
    FP32_BYTES,
    Model,
    Pass,
    RunParts,
    checkpoint_bytes,
    on_policy_disk,
    training_disk,
)
from raft.stages.planning.machine import Machine
from raft.stages.planning.meta_device import cached_in_plan, language_model, planned_base, score_model
from raft.stages.planning.passes import (
    ANCHOR_VALUES_PER_TOKEN,
    MAX_SIMULATED_ROWS,
    dummy_rows,
    largest_batches,
    lasting_copy_bytes,
    logprob_passes,
    planned_batching,
    preference_passes,
    rows_for_plan,
    sampling_pass,
    score_batch,
    scoring_passes,
    simulate_kl,
    token_loss_passes,
    update_passes,
)
from raft.stages.reward_pairs import with_spoiled
from raft.stages.reward_setup import pair_reader, with_saved_max_length
from raft.stages.sft_config import SFTConfig

_Prompts = Sequence[Prompt] | int | None  # the prompts, or the tokens of the longest one, or None to read them


def describe_run(config: Any, machine: Machine, data: Any = None, *, only_training: bool = False) -> RunParts:
    """Describe a run of any command that trains.

    Args:
        data: the training data, or None to read it. SFT and DPO pass tokenised rows or pairs, and reward modelling
            passes raw rows. An on-policy run passes its prompts, or only the length of the longest.
        only_training: skip the passes of all other phases, but keep their models.
    """
    if isinstance(config, OnPolicyConfig):
        return _on_policy_parts(config, machine, data, only_training=only_training)
    if isinstance(config, SFTConfig):
        parts = _sft_parts(config, machine, data)
    elif isinstance(config, RewardModelingConfig):
        parts = _reward_parts(config, machine, data)
    else:
        parts = _dpo_parts(config, machine, data)
    if only_training or "checks" in config.run.skip:
        return parts
    return with_checks(parts, machine, is_language_model=not isinstance(config, RewardModelingConfig))


def _sft_parts(config: SFTConfig, machine: Machine, encoded: Sequence[TokenRow] | None) -> RunParts:
    """Describe SFT: a policy that trains on the longest rows."""
    policy, flags = _policy(config), config.data

    def encode() -> list[TokenRow]:
        raw_rows = load_data_set(config, SFT_KINDS).rows
        options: dict[str, Any] = {"max_length": flags.max_length, "overlong": flags.overlong, "packing": flags.packing}
        rows = encode_rows(raw_rows, _template(config), train_on=flags.train_on, **options).rows
        return packed_chats(rows, flags.max_length) if flags.packing and flags.pack_conversations else rows

    # Keep only the longest rows and a random sample. ``prefix_length`` counts the tokens that all rows start with.
    rows, prefix_length = cached_in_plan(
        ("rows", flags.max_length), lambda: rows_for_plan(encoded or encode(), PACKED, config.training)
    )
    passes = token_loss_passes(rows, next_token_loss, policy, machine, prefix_length)
    return RunParts([policy], passes, training_disk(config, policy.module, with_extras=True))


def _reward_parts(config: RewardModelingConfig, machine: Machine, rows: Sequence[Row] | None) -> RunParts:
    """Describe reward modelling: a reward model that trains on the longest pairs."""
    module = score_model(config.model, config.lora)
    is_decoder = has_score_head(module.classifier)
    loads_in_bf16 = can_load_in_bf16(config.model, config.lora) and is_decoder
    model = Model("reward model", module, config.training, loads_in_bf16=loads_in_bf16)
    reader = cached_in_plan("reader", lambda: pair_reader(config, needs_weights=False))
    flags = with_saved_max_length(config, reader).data.within(context_length(module.classifier))

    def encode() -> tuple[list[PreferencePair], int]:
        raw_rows = rows or load_data_set(config, {"preference"}).rows
        pairs, _ = reader.encode(raw_rows, max_length=flags.max_length, overlong=flags.overlong, compact=True)
        pairs, _ = with_spoiled(pairs, reader, flags, config.run.seed)  # some pairs get a third, perturbed response
        return rows_for_plan(pairs, batching_for_pairs(PACKED), config.training)

    pairs, prefix_length = cached_in_plan(("pairs", flags.max_length), encode)
    batching = planned_batching(module.classifier, machine, may_pack=flags.share_prompts and is_decoder)
    batches = largest_batches(pairs, batching_for_pairs(batching), model, machine, prefix_length)
    passes = [Pass("training", model.role, batch, score_batch, trains=True) for batch in batches]
    return RunParts([model], passes, training_disk(config, module, with_extras=True))


def _dpo_parts(config: DPOConfig, machine: Machine, encoded: Sequence[PreferencePair] | None) -> RunParts:
    """Describe DPO: a policy that trains on the longest pairs, and a frozen copy of it to measure the KL."""
    policy, flags = _policy(config), config.data

    def encode() -> list[PreferencePair]:
        rows = load_data_set(config, {"preference"}).rows
        return encode_preferences(rows, _template(config), max_length=flags.max_length, overlong=flags.overlong)[0]

    pairs, prefix_length = cached_in_plan(
        ("pairs", flags.max_length),
        lambda: rows_for_plan(encoded or encode(), batching_for_pairs(PACKED), config.training),
    )
    models = [policy]
    batching = planned_batching(policy.module, machine, may_pack=flags.share_prompts)
    passes = preference_passes(pairs, config.loss, batching, policy, machine, prefix_length)
    measures_kl = config.kl.kl_num_responses and (flags.eval_dataset_path or flags.validation_split_percentage)
    # LoRA needs no copy, because the policy without its adapter is the reference policy.
    if measures_kl and not (config.lora.use_lora or config.loss.reference_free):
        reference = _reference_policy(config, policy, is_offloaded=True, is_streamed=True)
        models.append(reference)
        batch = batching.collate(dummy_rows(1, 1, config.kl.output_max_length))  # one response to a one-token prompt
        passes.append(Pass("measuring", reference.role, batch, simulate_kl))
    return RunParts(models, passes, training_disk(config, policy.module, with_extras=True))


def _on_policy_parts(config: OnPolicyConfig, machine: Machine, prompts: _Prompts, *, only_training: bool) -> RunParts:
    """Describe ``raft align`` or ``raft ppo``: a policy that samples and trains, and the models that score it."""
    critics = [_critic(config)] if isinstance(config, PpoRunConfig) else []
    algorithm = Ppo(config) if isinstance(config, PpoRunConfig) else algorithm_of(cast(AlignConfig, config))
    check_signal(config)  # refuse flags that would leave nothing to learn from, as the run does
    if not config.acting.environment:  # with an environment, skip this check, because planning creates none
        check_discarding(config)

    # Describe the models.
    num_micro_batches = micro_batches_per_step(config, algorithm, machine.num_processes)
    policy = replace(_policy(config), num_micro_batches=num_micro_batches)
    rewards = _reward_models(config, policy)
    # A copy of the reference policy always waits in host memory, unless the loss or a KL penalty needs it.
    penalizes_kl = algorithm.reads_reference or config.raft.kl_coefficient > 0
    references = []
    if needs_reference_copy(config, every_rank=penalizes_kl):  # as in ``load_reference`` of the run
        is_offloaded = config.sharing.offload_reference_model or not penalizes_kl
        is_only_for_metrics = not (penalizes_kl or config.is_anchored)
        references = [_reference_policy(config, policy, is_offloaded=is_offloaded, is_streamed=is_only_for_metrics)]
    models = [policy, *rewards, *references, *critics]

    # Measure the prompts.
    held_out: Sequence[Prompt] = ()
    if prompts is None:
        prompts, held_out = planned_prompts(config)
    prompt_length, iteration_prompts = _longest_and_sampled_prompts(config, prompts)
    row_length = prompt_length + config.sampling.output_max_length
    check_context_length(policy.module.config, row_length, flags=given_length_flags(config))

    # Build the largest batch of each phase.
    passes = []
    if not only_training:
        unshared_roles = [model.role for model in (*rewards, *critics) if not model.shares_base]
        require(
            not (unshared_roles and config.sharing.share_base_model),
            f"--share_base_model: the {' and the '.join(unshared_roles)} cannot share the policy's base model.",
        )
        passes.append(sampling_pass(config, models, prompt_length, len(held_out), machine))
        passes += scoring_passes(config, rewards, prompt_length, machine)
        passes += logprob_passes(config, [policy, *references], prompt_length, machine, penalizes_kl=penalizes_kl)
    updates = [*update_passes(config, policy, prompt_length, iteration_prompts, algorithm.num_rows, machine)]
    passes += updates
    if critics:  # the critic trains on the policy's batches, except for replayed texts, which have the next-token loss
        batches = [update.batch for update in updates if update.forward is not next_token_loss]
        passes += [Pass("training", "critic", batch, score_batch, trains=True) for batch in batches]

    # Add the files, and the memory outside models and batches.
    trained = [policy, *critics]
    modules = [model.module for model in trained]
    disk = on_policy_disk(config, *modules, num_held_out=len(held_out), num_rows=algorithm.num_rows)
    parts = RunParts(models, passes, disk, sampler_copy=lasting_copy_bytes(config, policy, machine))
    if not machine.on_gpu and writes_in_background(config.raft, policy.num_trained, machine.memory, on_gpu=False):
        parts = replace(parts, checkpoint_copy=sum(map(checkpoint_bytes, trained)))
    if config.is_anchored:  # for RAFT's KL loss, every rank keeps the reference policy's predictions for all rows
        num_values = algorithm.num_rows * row_length * ANCHOR_VALUES_PER_TOKEN
        parts = replace(parts, anchor_predictions=FP32_BYTES * num_values)
    if config.measuring.kl_num_responses:  # the logits of the policy and of the reference policy
        num_logits = config.sampling.output_max_length * len(policy.module.get_input_embeddings().weight)
        parts = replace(parts, kl_logits=2 * policy.bytes_per_weight * num_logits)
    return parts


def _longest_and_sampled_prompts(
    config: OnPolicyConfig, prompts: Sequence[Prompt] | int
) -> tuple[int, list[list[int]]]:
    """Return the length of the longest prompt, and the token IDs of random prompts that stand for one iteration."""
    if isinstance(prompts, int):  # only the length is known, so make one dummy prompt of that length
        return prompts, [[0] * prompts]
    sampled = Random(0).sample(prompts, min(len(prompts), config.raft.num_prompts, MAX_SIMULATED_ROWS))
    return max(len(prompt.tokens) for prompt in prompts), [prompt.tokens for prompt in sampled]


def planned_prompts(config: OnPolicyConfig) -> tuple[Sequence[Prompt], Sequence[Prompt]]:
    """Read the prompts for training and the held-out ones, once per plan."""
    return cached_in_plan("prompts", lambda: load_prompts(config, _template(config)))


def _policy(config: Any) -> Model:
    return Model("policy", language_model(config.model, config.lora), config.training)


def _critic(config: PpoRunConfig) -> Model:
    """Describe PPO's critic, as ``raft.algorithms.ppo.build_critic`` builds it."""
    lora, training = critic_lora(config.lora, config.critic), critic_training(config.training, config.critic)
    initial_model = cached_in_plan("critic", partial(critic_source, config))
    reason_not_to_share = reason_against_shared_base(config, initial_model, planned_base(config.model, config.lora))
    shares_base = not reason_not_to_share
    path = adapter_base(initial_model, base=reward_base(config)) if is_adapter(initial_model) else initial_model
    settings = config.model if shares_base else replace(config.model, model_name_or_path=path)
    checkpointing = config.critic.critic_gradient_checkpointing
    if checkpointing is not None and not shares_base:
        settings = replace(settings, gradient_checkpointing=checkpointing)
    return Model("critic", score_model(settings, lora), training, shares_base=shares_base)


def _reward_models(config: OnPolicyConfig, policy: Model) -> list[Model]:
    """Describe the reward models among the rewards and the held-out judges."""
    reward = config.reward
    dtype = resolve_dtype(config.model.dtype) if reward.reward_dtype == "auto" else reward.reward_dtype
    is_sharded = policy.zero_stage == 3

    def describe(spec: RewardSpec) -> Model:
        trust = config.model.trust_remote_code
        settings = ModelConfig(model_name_or_path=spec.target, dtype=dtype, trust_remote_code=trust)
        base = spec.options.get("base", reward.reward_base_model)
        module = score_model(settings, base=base, flag=spec.flag)
        role = f"reward {spec.name.removeprefix('reward_')}"  # "reward model" for the usual name, reward_model
        shares_base = lends_base(config) and not is_sharded and _shares_base(config, spec, base)
        is_offloaded = config.sharing.offload_reward_model and not shares_base
        model = Model(role, module, shares_base=shares_base, is_sharded=is_sharded, is_offloaded=is_offloaded)
        # A decoder with 16-bit weights is loaded one weight at a time, which needs less host memory.
        return replace(model, loads_in_bf16=model.bytes_per_weight == 2 and has_score_head(module.classifier))

    judges = [replace(spec, name=f"judge {spec.name}") for spec in config.held_out.judges()]
    return [describe(spec) for spec in (*reward.specs(), *judges) if spec.kind == "model"]


def _shares_base(config: OnPolicyConfig, spec: RewardSpec, base: str | None) -> bool:
    """Whether a reward adapter can share the policy's base model, by the same test as in ``load_reward_model``."""
    if not is_adapter(spec.target):
        return False
    # The *contract* (reward_model.json) has a fingerprint of the base weights that the adapter was trained on.
    file = spec.options.get("contract", config.reward.reward_contract)
    contract = RewardContract.read(Path(file)) if file else RewardContract.load(spec.target)
    fingerprint = contract.base_model_fingerprint if contract else None
    policy_base, dtype = planned_base(config.model, config.lora), config.reward.reward_dtype
    return not policy_base.incompatibility(spec.target, base=base, dtype=dtype, fingerprint=fingerprint)


def _reference_policy(config: Any, policy: Model, *, is_offloaded: bool, is_streamed: bool) -> Model:
    module, is_sharded = language_model(config.model), policy.zero_stage == 3
    return Model("reference policy", module, is_sharded=is_sharded, is_offloaded=is_offloaded, is_streamed=is_streamed)


def _template(config: Any) -> ConversationTemplate:
    return ConversationTemplate(load_tokenizer(config.model), config.model.template)

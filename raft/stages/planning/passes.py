"""Build the largest batches of a run, for the estimate of its memory."""

import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from raft.algorithms.loop.config import OnPolicyConfig
from raft.algorithms.loop.sampler_setup import filling_advice
from raft.core.internals.of_peft import experts_fit_on_cpu, merged_expert_bytes
from raft.core.internals.of_torch import layers_to_pack
from raft.core.internals.of_transformers import accepted_arguments, cache_of
from raft.data.tokens.batching import Batch, collate
from raft.data.tokens.token_rows import TokenRow
from raft.engine.sums import LossSums
from raft.functional.engine_memory import can_gather_weights
from raft.functional.sampling import draw_tokens
from raft.models.forward import row_scores
from raft.models.kv_cache import has_kv_cache, measured_cache_bytes
from raft.rollout.decoding.capacity import (
    HOST_FRACTION,
    GpuMemory,
    default_rollout_batch_size,
    num_slots,
    slot_bytes,
    with_vllm_memory,
)
from raft.rollout.decoding.decoders import EagerDecoder
from raft.rollout.generation import SamplingParams
from raft.stages.planning.estimate import Model, Pass
from raft.stages.planning.machine import Machine
from raft.stages.planning.meta_device import cached_in_plan, counting, will_pack


def sampling_pass(
    config: OnPolicyConfig, models: Sequence[Model], length: int, num_held_out: int, machine: Machine
) -> Pass:
    """Plan responses to prompts of ``length`` tokens; an evaluation samples one response to each held-out prompt.

    Args:
        models: all models that share the device, the policy first.
    """
    policy, raft, sampling = models[0], config.raft, config.sampling
    room, advice = _memory_budget(models, machine), None
    if machine.on_gpu and not sampling.inference_batch_size_per_device:
        free, bytes_per_slot = _budget_and_slot_bytes(config, policy, room, machine)
        advice = filling_advice(config, policy.module, free, bytes_per_slot, machine.num_processes)
    make_pass = partial(Pass, "sampling", "policy", advice=advice)
    if config.backend.rollout_backend == "vllm":
        size = _vllm_bytes(config, policy, room, machine)
        return make_pass(_dummy_prompts(1, 1), lambda _, batch: batch.input_ids.new_empty(size, dtype=torch.uint8))

    batch_size = _batch_size(config, policy, room, machine)
    num_samples = raft.num_prompts * raft.samples_per_prompt
    num_responses = min(batch_size, max(num_samples, num_held_out))
    num_prompts = min(num_responses, max(raft.num_prompts, num_held_out))
    copy_bytes = _weight_copy_bytes(config, policy, machine) - kept_copy(config, policy, machine)
    generate = partial(
        simulate_sampling, num_responses=num_responses, sampling=sampling.at(sampling.temperature), beside=copy_bytes
    )
    prompts = _dummy_prompts(num_prompts, length)
    if will_pack(policy.module, machine, length + sampling.output_max_length):
        prompts = replace(prompts, attention_mask=None)
    return make_pass(prompts, generate, gathers=_gathers_all_weights(config, policy, room, machine))


def _memory_budget(models: Sequence[Model], machine: Machine) -> GpuMemory:
    """Return the device's total memory, and the part of it that is already in use before sampling."""
    engines = [model.memory(machine) for model in models]
    held = machine.libraries + sum(engine.weights + engine.optimizer for engine in engines)
    return GpuMemory(machine.memory, held + (machine.taken if machine.on_gpu else 0))  # as a run measures it


def _gathers_all_weights(config: OnPolicyConfig, policy: Model, room: GpuMemory, machine: Machine) -> bool:
    """Whether ZeRO-3 would gather all weights for the built-in sampler."""
    if config.backend.sampling_weights == "auto":
        return can_gather_weights(room.held, policy.memory(machine).gathered, machine.memory)
    return config.backend.sampling_weights == "whole"


def _weight_copy_bytes(config: OnPolicyConfig, policy: Model, machine: Machine) -> int:
    """Count the bytes of the packed or merged weights that the built-in sampler reads."""
    merges_all = machine.on_gpu and config.backend.merge_for_sampling == "true"
    return _linear_copy_bytes(config, policy, machine) + (
        0 if merges_all else _expert_copy_bytes(config, policy, machine)
    )


def _expert_copy_bytes(config: OnPolicyConfig, policy: Model, machine: Machine) -> int:
    """Count the merged copy of an adapter's experts, unless the run would do without it."""
    merging, expert_bytes = config.backend.merge_for_sampling, merged_expert_bytes(policy.module)
    if not expert_bytes or merging == "false" or config.backend.rollout_backend == "vllm" or policy.zero_stage == 3:
        return 0
    if merging != "auto":
        return expert_bytes
    if machine.on_gpu:
        return expert_bytes if policy.memory(machine).weights + expert_bytes < machine.memory - machine.taken else 0
    return expert_bytes if experts_fit_on_cpu(expert_bytes, machine.memory) else 0


def _linear_copy_bytes(config: OnPolicyConfig, policy: Model, machine: Machine) -> int:
    must_merge = config.lora.use_lora and config.backend.merge_for_sampling == "true"
    if not machine.on_gpu:
        return sum(
            layer.weight.nbytes
            for layer in layers_to_pack(policy.module, sys.maxsize if must_merge else machine.memory)
        )
    return policy.memory(machine).weights if must_merge else 0


def kept_copy(config: OnPolicyConfig, policy: Model, machine: Machine) -> int:
    """Count the bytes of weight copies that remain after sampling: on a CPU, a LoRA policy's base in 16 bits."""
    merging = config.backend.merge_for_sampling
    merges = config.lora.use_lora and (merging == "true" or (merging == "auto" and not config.uses_ratios))
    is_built_in = not machine.on_gpu and config.backend.rollout_backend != "vllm"
    return _linear_copy_bytes(config, policy, machine) // 2 if merges and is_built_in else 0


def _batch_size(config: OnPolicyConfig, policy: Model, room: GpuMemory, machine: Machine) -> int:
    """Return ``--inference_batch_size_per_device``, or choose its default."""
    if config.sampling.inference_batch_size_per_device:
        return config.sampling.inference_batch_size_per_device
    module, prompt_length = policy.module.eval(), config.sampling.prompt_max_length
    max_length, num_processes = prompt_length + config.sampling.output_max_length, machine.num_processes
    num_samples = config.raft.num_prompts * config.raft.samples_per_prompt
    if machine.on_gpu:
        room, bytes_per_slot = _budget_and_slot_bytes(config, policy, room, machine)
        return num_slots(module, room, bytes_per_slot, num_samples=num_samples, num_processes=num_processes)
    with counting():
        row_bytes = measured_cache_bytes(module, max_length)
    return default_rollout_batch_size(
        module.config,
        max_length,
        module.dtype,
        num_samples=num_samples,
        num_processes=num_processes,
        memory=machine.memory,
        row_bytes=row_bytes,
    )


def _budget_and_slot_bytes(
    config: OnPolicyConfig, policy: Model, room: GpuMemory, machine: Machine
) -> tuple[GpuMemory, int]:
    """Return the GPU's memory budget for slots, and the bytes of one slot."""
    prompt_length = config.sampling.prompt_max_length
    max_length = prompt_length + config.sampling.output_max_length
    with counting():
        bytes_per_slot = cached_in_plan(
            ("slot", max_length), partial(slot_bytes, policy.module.eval(), max_length, prompt_length)
        )
    gathered = policy.memory(machine).gathered if _gathers_all_weights(config, policy, room, machine) else 0
    return room.holding(gathered + _weight_copy_bytes(config, policy, machine)), bytes_per_slot


def _vllm_bytes(config: OnPolicyConfig, policy: Model, room: GpuMemory, machine: Machine) -> int:
    backend = config.backend
    if machine.on_gpu:
        backend = with_vllm_memory(backend, room, policy.module, policy.module.dtype)
    return int((backend.vllm_gpu_memory_utilization or HOST_FRACTION) * machine.memory)


def _dummy_prompts(num_prompts: int, length: int) -> Batch:
    return collate([TokenRow([i] * length, [False] * length) for i in range(num_prompts)], 0)


def score_batch(module: Any, batch: Batch) -> LossSums:
    """Score a batch, as a reward model or critic does."""
    return LossSums((row_scores(module, batch) if batch.tree else module(batch.input_ids, batch.attention_mask)).sum())


def simulate_sampling(
    module: Any, batch: Batch, *, num_responses: int, sampling: SamplingParams, beside: int = 0
) -> None:
    """Prefill P prompts and begin to decode R responses; the KV cache has capacity for all their tokens.

    Args:
        batch: one row per prompt. It has no attention mask if the run packs its prompts.
        beside: additional bytes that sampling holds, such as merged weights.
    """
    held = batch.input_ids.new_empty(beside, dtype=torch.uint8)
    _sample(module, batch, num_responses, sampling)
    del held


def _sample(module: Any, batch: Batch, num_responses: int, sampling: SamplingParams) -> None:
    padding, positions = batch.attention_mask, batch.position_ids
    mask = torch.ones_like(positions) if padding is None else padding
    if not has_kv_cache(module):
        size = num_responses * measured_cache_bytes(module, mask.shape[1] + sampling.max_tokens)
        states = mask.new_empty(size, dtype=torch.uint8)
        module(input_ids=batch.input_ids, use_cache=False, **accepted_arguments(module, logits_to_keep=1))
        del states
        return
    prompt_indices = torch.arange(num_responses, device=mask.device) * len(mask) // num_responses
    output = module(
        input_ids=batch.input_ids, attention_mask=padding, position_ids=positions, use_cache=True, logits_to_keep=1
    )
    decoder = EagerDecoder(module, cache_of(output), prompt_indices, mask, sampling.max_tokens)
    logits, uniforms = output.logits[prompt_indices, -1], torch.zeros(num_responses, device=mask.device)
    del output
    options = {"temperature": sampling.temperature, "top_p": sampling.top_p, "top_k": sampling.top_k}
    for _ in range(2):
        logits = decoder.step(draw_tokens(logits, uniforms, **options))  # type: ignore[arg-type]

"""Build the largest batch of each phase of a run: sampling, scoring, measuring the KL, and training.

A ``Pass`` pairs such a batch with a function that runs it through a model on the meta device, where the estimate counts
its memory. Mostly the shapes matter, so most batches have dummy tokens. These terms recur:

- A *slot* is the place of one response in the batch of a decode step.
- A *packed* batch joins its rows without padding, and computes a prefix that several rows share only once.
- The *targets* of a row are its tokens with a loss. Only they need logits.
- The *anchor* is RAFT's KL loss towards the reference policy.
- The 0 in ``collate(rows, 0)`` and ``padded(0)`` is the ID of the pad token, which does not affect the memory.
- ``config.needs_of_phases`` says what each algorithm of the run trains on, such as ``pairs`` or importance ``ratios``.
"""

import heapq
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import replace
from functools import partial
from itertools import chain, product
from random import Random
from typing import Any

import numpy as np
import torch

from raft.algorithms.clipped_loss import clipped_loss
from raft.algorithms.loop.config import AlignConfig, OnPolicyConfig
from raft.algorithms.loop.policy_metrics import ROWS_AT_ONCE
from raft.algorithms.loop.sampler_setup import batch_size_advice
from raft.algorithms.raft import anchored_loss, with_sketches
from raft.core.config import PreferenceLossConfig, TrainingConfig
from raft.core.internals.of_peft import experts_fit_on_cpu, merged_expert_bytes
from raft.core.internals.of_torch import layers_to_pack
from raft.core.internals.of_transformers import accepted_arguments, cache_of
from raft.data.tokens.batching import (
    LONG_PREFIX,
    PACKED,
    Batch,
    Batching,
    Neighbours,
    SoftLimit,
    batching_for_pairs,
    collate,
    collate_packed,
    fills,
    padded,
    plan_epoch,
    shard_rows,
)
from raft.data.tokens.prefix_tree import MIN_SHARED, common_prefix_length
from raft.data.tokens.token_rows import PreferencePair, TokenRow
from raft.engine.losses import next_token_loss, preference_loss
from raft.engine.sums import LossSums
from raft.functional.engine_memory import can_gather_weights
from raft.functional.logprobs import kl_divergence
from raft.functional.policy_loss import NUM_COMPARED
from raft.functional.sampling import draw_tokens
from raft.models.forward import PLAIN_SAMPLING, TARGETS_AT_ONCE, in_slices, read_outputs, row_scores, target_logits
from raft.models.kv_cache import has_kv_cache, measured_cache_bytes
from raft.models.scoring import has_score_head
from raft.rewards.models.contract_resolution import context_length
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
from raft.stages.planning.meta_device import (
    cached_in_plan,
    counting,
    will_pack,
)

# The anchor stores the reference policy's likely next tokens and their probabilities.
ANCHOR_VALUES_PER_TOKEN = 2 * NUM_COMPARED + 1
# Limits on the training steps that a plan simulates with real rows, so that planning stays fast.
MAX_SIMULATED_ROWS = 1024
MAX_SIMULATED_TOKENS = 2**22
_Forward = Callable[[Any, Batch], Any]
_Collate = Callable[[Sequence[TokenRow]], Batch]


def sampling_pass(
    config: OnPolicyConfig, models: Sequence[Model], prompt_length: int, num_held_out: int, machine: Machine
) -> Pass:
    """Plan the sampling of an iteration or an evaluation, with the batch size that the run will choose.

    Args:
        models: all models that share the device, the policy first.
        num_held_out: the prompts of an evaluation, each of which gets one response.
    """
    policy, raft, sampling = models[0], config.raft, config.sampling
    memory = _memory_before_sampling(models, machine)
    num_samples = raft.num_prompts * raft.samples_per_prompt
    batch_size, advice = sampling.inference_batch_size_per_device, None
    if machine.on_gpu and not batch_size:
        slot_memory, bytes_per_slot = _memory_for_slots(config, policy, memory, machine)
        advice = batch_size_advice(config, policy.module, slot_memory, bytes_per_slot, machine.num_processes)
        batch_size = num_slots(
            policy.module, slot_memory, bytes_per_slot, num_samples=num_samples, num_processes=machine.num_processes
        )
    if config.backend.rollout_backend == "vllm":
        # vLLM is not simulated: the pass has a batch of one token, and only allocates what vLLM would reserve.
        num_bytes = _vllm_bytes(config, policy, memory, machine)
        reserve = partial(_reserve, num_bytes)
        return Pass("sampling", "policy", collate(dummy_rows(1, 1), 0), reserve, advice=advice)

    # Simulate the built-in sampler. ``extra_bytes`` omits the weight copy that outlasts sampling, which the estimate
    # adds to every phase.
    batch_size = batch_size or _batch_size_on_cpu(config, policy, num_samples, machine)
    num_responses = min(batch_size, max(num_samples, num_held_out))
    num_prompts = min(num_responses, max(raft.num_prompts, num_held_out))
    generate = partial(
        simulate_sampling,
        num_responses=num_responses,
        sampling=sampling.at(sampling.temperature),
        extra_bytes=_weight_copy_bytes(config, policy, machine) - lasting_copy_bytes(config, policy, machine),
    )
    prompts = collate(dummy_rows(num_prompts, prompt_length), 0)
    if will_pack(policy.module, machine, prompt_length + sampling.output_max_length):
        prompts = replace(prompts, attention_mask=None)  # packed prompts have no padding to mask
    gathers = _gathers_all_weights(config, policy, memory, machine)
    return Pass("sampling", "policy", prompts, generate, gathers=gathers, advice=advice)


def simulate_sampling(
    module: Any, batch: Batch, *, num_responses: int, sampling: SamplingParams, extra_bytes: int = 0
) -> None:
    """Prefill the prompts, and begin to decode the responses with a KV cache that has capacity for all their tokens.

    Args:
        batch: one row per prompt. It has no attention mask if the run packs its prompts.
        extra_bytes: other memory that sampling holds, such as merged weights.
    """
    _reserved = [_reserve(extra_bytes, module, batch)]  # counted until this function returns
    padding, positions = batch.attention_mask, batch.position_ids
    mask = torch.ones_like(positions) if padding is None else padding
    if not has_kv_cache(module):  # a recurrent model has states instead
        state_bytes = num_responses * measured_cache_bytes(module, mask.shape[1] + sampling.max_tokens)
        _reserved.append(_reserve(state_bytes, module, batch))
        module(input_ids=batch.input_ids, use_cache=False, **accepted_arguments(module, logits_to_keep=1))
        return
    # Give each response a prompt: 6 responses to 2 prompts get [0, 0, 0, 1, 1, 1].
    prompt_indices = torch.arange(num_responses, device=mask.device) * len(mask) // num_responses
    output = module(
        input_ids=batch.input_ids, attention_mask=padding, position_ids=positions, use_cache=True, logits_to_keep=1
    )
    decoder = EagerDecoder(module, cache_of(output), prompt_indices, mask, sampling.max_tokens)
    logits, uniforms = output.logits[prompt_indices, -1], torch.zeros(num_responses, device=mask.device)
    del output
    options: dict[str, Any] = {"temperature": sampling.temperature, "top_p": sampling.top_p, "top_k": sampling.top_k}
    for _ in range(2):  # later decode steps need the same memory as the second
        logits = decoder.step(draw_tokens(logits, uniforms, **options))


def _reserve(num_bytes: int, module: Any, batch: Batch) -> torch.Tensor:
    """Allocate a tensor that stands for unsimulated memory. The unused ``module`` makes this a valid ``forward``."""
    return batch.input_ids.new_empty(num_bytes, dtype=torch.uint8)


def _memory_before_sampling(models: Sequence[Model], machine: Machine) -> GpuMemory:
    """Return the device's total memory, and the part that is in use before sampling, as a run would measure them."""
    model_bytes = [model.memory(machine) for model in models]
    held = machine.libraries + sum(sizes.weights + sizes.optimizer for sizes in model_bytes)
    if machine.on_gpu:
        held += machine.taken
    return GpuMemory(machine.memory, held)


def _gathers_all_weights(config: OnPolicyConfig, policy: Model, memory: GpuMemory, machine: Machine) -> bool:
    """Whether ZeRO-3 would gather all weights for the built-in sampler."""
    if config.backend.sampling_weights == "auto":
        return can_gather_weights(memory.held, policy.memory(machine).gathered, machine.memory)
    return config.backend.sampling_weights == "whole"


def _weight_copy_bytes(config: OnPolicyConfig, policy: Model, machine: Machine) -> int:
    """Count the copies of weights that the built-in sampler makes to decode faster."""
    linear_bytes = _linear_copy_bytes(config, policy, machine)
    if machine.on_gpu and config.backend.merge_for_sampling == "true":  # that copy includes the experts
        return linear_bytes
    return linear_bytes + _expert_copy_bytes(config, policy, machine)


def _expert_copy_bytes(config: OnPolicyConfig, policy: Model, machine: Machine) -> int:
    """Count the copy of a mixture's experts with LoRA merged into them; 0 if the run would not make one."""
    merging, expert_bytes = config.backend.merge_for_sampling, merged_expert_bytes(policy.module)
    if not expert_bytes or merging == "false" or config.backend.rollout_backend == "vllm" or policy.zero_stage == 3:
        return 0
    if merging != "auto":  # "true": the run merges in any case. With "auto", it merges only if the copy fits.
        return expert_bytes
    if machine.on_gpu:
        fits = policy.memory(machine).weights + expert_bytes < machine.free
    else:
        fits = experts_fit_on_cpu(expert_bytes, machine.memory)
    return expert_bytes if fits else 0


def _linear_copy_bytes(config: OnPolicyConfig, policy: Model, machine: Machine) -> int:
    """Count the copy of the linear layers: with LoRA merged into them on a GPU, and in oneDNN's layout on a CPU."""
    must_merge = config.lora.use_lora and config.backend.merge_for_sampling == "true"
    if machine.on_gpu:
        return policy.memory(machine).weights if must_merge else 0
    # oneDNN calls its layout *packed* too. The list is empty if the copies do not fit; sys.maxsize lifts that limit.
    layers = layers_to_pack(policy.module, sys.maxsize if must_merge else machine.memory)
    return sum(layer.weight.nbytes for layer in layers)


def lasting_copy_bytes(config: OnPolicyConfig, policy: Model, machine: Machine) -> int:
    """Count the bytes of weight copies that remain after sampling: on a CPU, a LoRA policy's base in 16 bits."""
    if machine.on_gpu or config.backend.rollout_backend == "vllm" or not config.lora.use_lora:
        return 0
    merging = config.backend.merge_for_sampling
    merges = not config.uses_ratios if merging == "auto" else merging == "true"
    is_fp32 = policy.module.dtype == torch.float32  # a base in bf16 is copied again for each rollout
    return _linear_copy_bytes(config, policy, machine) // 2 if merges and is_fp32 else 0


def _batch_size_on_cpu(config: OnPolicyConfig, policy: Model, num_samples: int, machine: Machine) -> int:
    """Choose the default of ``--inference_batch_size_per_device`` without a GPU."""
    module = policy.module.eval()
    max_length = config.sampling.prompt_max_length + config.sampling.output_max_length
    with counting():
        row_bytes = measured_cache_bytes(module, max_length)
    return default_rollout_batch_size(
        module.config,
        max_length,
        module.dtype,
        num_samples=num_samples,
        num_processes=machine.num_processes,
        memory=machine.memory,
        row_bytes=row_bytes,
    )


def _memory_for_slots(
    config: OnPolicyConfig, policy: Model, memory: GpuMemory, machine: Machine
) -> tuple[GpuMemory, int]:
    """Return the GPU's memory once the sampler has its weights, and the bytes of one slot."""
    prompt_length = config.sampling.prompt_max_length
    max_length = prompt_length + config.sampling.output_max_length
    with counting():
        bytes_per_slot = cached_in_plan(
            ("slot", max_length), partial(slot_bytes, policy.module.eval(), max_length, prompt_length)
        )
    gathered = policy.memory(machine).gathered if _gathers_all_weights(config, policy, memory, machine) else 0
    return memory.holding(gathered + _weight_copy_bytes(config, policy, machine)), bytes_per_slot


def _vllm_bytes(config: OnPolicyConfig, policy: Model, memory: GpuMemory, machine: Machine) -> int:
    """Count the memory that vLLM reserves for its weights and its KV cache."""
    backend = config.backend
    if machine.on_gpu:
        backend = with_vllm_memory(backend, memory, policy.module, policy.module.dtype)
    return int((backend.vllm_gpu_memory_utilization or HOST_FRACTION) * machine.memory)


def scoring_passes(
    config: OnPolicyConfig, reward_models: Sequence[Model], prompt_length: int, machine: Machine
) -> Iterator[Pass]:
    """Plan how each reward model scores a batch of the longest responses."""
    num_samples = config.raft.num_prompts * config.raft.samples_per_prompt
    if config.reward.reward_batch_size is None:
        num_samples = math.ceil(num_samples / machine.num_processes)
    num_rows = min(config.reward.scoring_batch_size(on_gpu=machine.on_gpu), num_samples)
    num_prompts = math.ceil(num_rows / config.raft.samples_per_prompt)
    for model in reward_models:
        classifier = model.module.classifier
        num_tokens = min(prompt_length + config.sampling.output_max_length, context_length(classifier) or sys.maxsize)
        response_length = min(config.sampling.output_max_length, num_tokens - 1)
        rows = dummy_rows(num_rows, num_tokens - response_length, response_length)
        is_packed = has_score_head(classifier) and will_pack(classifier, machine)
        for collate_rows in _costliest_collations(num_prompts, machine, is_packed=is_packed):
            yield _halvable_pass("scoring", model, rows, score_batch, collate_rows)


def logprob_passes(
    config: OnPolicyConfig, policies: Sequence[Model], prompt_length: int, machine: Machine, *, penalizes_kl: bool
) -> Iterator[Pass]:
    """Plan the log-probabilities of the samples, and the measurement of the KL to the reference policy.

    Args:
        policies: the policy, and then the reference policy if that is a separate model.
        penalizes_kl: whether the loss or a KL penalty needs the reference policy's log-probabilities.
    """
    raft, is_packed = config.raft, will_pack(policies[0].module, machine)
    num_samples = raft.num_prompts * raft.samples_per_prompt

    def passes(phase: str, model: Model, forward: _Forward, *, num_rows: int, num_prompts: int) -> Iterator[Pass]:
        rows = dummy_rows(min(num_rows, num_samples), prompt_length, config.sampling.output_max_length)
        for collate_rows in _costliest_collations(num_prompts, machine, is_packed=is_packed):
            yield _halvable_pass(phase, model, rows, forward, collate_rows)

    # Plan the log-probabilities for the loss or a KL penalty, then the anchor's predictions, and then the KL metric.
    if raft.kl_coefficient > 0 or any(needs.logprobs for needs in config.needs_of_phases):
        num_rows = config.reward.scoring_batch_size(on_gpu=False)
        num_prompts = math.ceil(num_rows / raft.samples_per_prompt)
        for model in policies if penalizes_kl else policies[:1]:
            yield from passes("scoring", model, _logprobs, num_rows=num_rows, num_prompts=num_prompts)
    if config.is_anchored:  # the anchor halves its batch after an OOM, so plan one row
        yield from passes("measuring", policies[-1], _logprobs, num_rows=1, num_prompts=1)
    if num_rows := min(config.measuring.kl_num_responses, ROWS_AT_ONCE):
        for model in policies:  # the rows are spread over all prompts
            yield from passes("measuring", model, simulate_kl, num_rows=num_rows, num_prompts=raft.num_prompts)


def _costliest_collations(num_prompts: int, machine: Machine, *, is_packed: bool) -> list[_Collate]:
    """List the collate functions that need the most memory for responses to at least ``num_prompts`` prompts."""
    if not is_packed:
        return [padded(0).collate]
    without_sharing = partial(collate_packed, sharing=False)
    if machine.on_gpu:
        return [without_sharing]

    def with_shared_prompts(rows: Sequence[TokenRow]) -> Batch:
        return collate_packed([replace(row, tokens=rows[i % num_prompts].tokens) for i, row in enumerate(rows)])

    # Sharing a prompt saves activations, but on a CPU each response then needs an attention mask over the prompt.
    return [without_sharing, with_shared_prompts]


def _halvable_pass(
    phase: str, model: Model, rows: Sequence[TokenRow], forward: _Forward, collate_rows: _Collate
) -> Pass:
    """Make a pass that the run repeats with half of its rows after an OOM."""
    halved = None
    if len(rows) > 1:
        halved = partial(_halvable_pass, phase, model, rows[: (len(rows) + 1) // 2], forward, collate_rows)
    return Pass(phase, model.role, collate_rows(rows), forward, halved=halved)


def score_batch(module: Any, batch: Batch) -> LossSums:
    """Score a batch, as a reward model or critic does."""
    scores = row_scores(module, batch) if batch.tree else module(batch.input_ids, batch.attention_mask)
    return LossSums(scores.sum())


def _logprobs(module: Any, batch: Batch) -> torch.Tensor:
    return read_outputs(module, batch, partial(in_slices, PLAIN_SAMPLING.logprobs))


def simulate_kl(module: Any, batch: Batch) -> torch.Tensor:
    """Hold the logits of two policies, as ``raft.models.forward.policy_statistics`` does."""
    logits, _ = target_logits(module, batch)
    reference_logits = torch.empty_like(logits)
    return kl_divergence(*(tensor.flatten(0, 1)[:TARGETS_AT_ONCE] for tensor in (logits, reference_logits)))


def update_passes(
    config: OnPolicyConfig,
    policy: Model,
    prompt_length: int,
    prompts: Sequence[list[int]],
    num_trained: int,
    machine: Machine,
) -> Iterator[Pass]:
    """Plan the largest micro-batch under each loss of an on-policy run.

    Args:
        prompt_length: the length of the longest prompt.
        prompts: the token IDs of one iteration's prompts.
        num_trained: the rows that one iteration trains on.
    """
    num_rows = min(math.ceil(num_trained / machine.num_processes), config.training.per_device_train_batch_size)
    row_sets = _costliest_row_sets(config, prompt_length, prompts, num_trained, num_rows)
    for rows, needs in product(row_sets, config.needs_of_phases):  # a run can switch between algorithms
        if needs.pairs and isinstance(config, AlignConfig):
            pairs = [PreferencePair(row, row) for row in rows]  # one dummy row stands for both responses
            yield from preference_passes(pairs, config.dpo, planned_batching(policy.module, machine), policy, machine)
        elif needs.ratios:
            yield from _clipped_passes(config, rows, policy, machine)
        elif config.is_anchored:
            anchored = [with_sketches(row, np.zeros((row.num_targets, ANCHOR_VALUES_PER_TOKEN))) for row in rows]
            loss = anchored_loss(1, 1)  # its coefficients do not affect the memory
            yield from token_loss_passes(anchored, loss, policy, machine)
        else:
            yield from token_loss_passes(rows, next_token_loss, policy, machine)
    if config.replay.replay_dataset_path:  # these texts have a loss on every token
        rows = dummy_rows(num_rows, 0, config.sampling.prompt_max_length + config.sampling.output_max_length)
        yield from token_loss_passes(rows, next_token_loss, policy, machine)


def _costliest_row_sets(
    config: OnPolicyConfig, prompt_length: int, prompts: Sequence[list[int]], num_trained: int, num_rows: int
) -> list[list[TokenRow]]:
    """Make the sets of rows from which the costliest micro-batch of up to ``num_rows`` rows can come."""
    token_limit, response_length = config.training.micro_batch_tokens, config.sampling.output_max_length
    if not token_limit:
        return [dummy_rows(num_rows, prompt_length, response_length)]

    # A limit of 2,000 tokens fits 2 rows of 900 + 100 tokens, or 8 rows of 150 + 100, which need four times the
    # logits. Rows of 600 + 400 tokens cover both cases: they are the longest, and 2 of them have all 800 targets.
    row_length = prompt_length + response_length
    num_that_fit = min(num_rows, max(1, token_limit // row_length))
    num_targets = min(row_length - 1, response_length * num_rows // num_that_fit)
    longest = dummy_rows(num_rows, row_length - num_targets, num_targets)

    # More rows also fit if they share a long prefix, which counts once.
    limit_excludes_rows = num_that_fit < num_rows
    if limit_excludes_rows and token_limit > row_length and prompt_length > LONG_PREFIX:
        return [longest, _with_short_responses(config, prompts, num_trained, num_rows)]
    return [longest]


def _with_short_responses(
    config: OnPolicyConfig, prompts: Sequence[list[int]], num_trained: int, num_rows: int
) -> list[TokenRow]:
    """Make one iteration's rows, with responses so short that ``num_rows`` rows fit ``--micro_batch_tokens``."""
    prompts = sorted(prompts[i % len(prompts)] for i in range(num_trained))[:MAX_SIMULATED_ROWS]
    prefix_length = common_prefix_length(prompts)
    # A limit of 2,000 tokens and a shared prefix of 1,200 leave each of 8 rows 100 tokens, less a small margin.
    tokens_per_row = ((config.training.micro_batch_tokens or 0) - prefix_length) // num_rows - MIN_SHARED
    unshared_prompt_tokens = max(map(len, prompts)) - prefix_length
    length = min(config.sampling.output_max_length, max(1, tokens_per_row - unshared_prompt_tokens))
    return [
        TokenRow(prompt + [i] * length, [False] * len(prompt) + [True] * length) for i, prompt in enumerate(prompts)
    ]


def _clipped_passes(config: OnPolicyConfig, rows: Sequence[TokenRow], policy: Model, machine: Machine) -> list[Pass]:
    """Plan training with the clipped loss of PPO and GRPO. The clip range does not affect the memory."""
    entropy_coefficient = config.algorithm.entropy_coefficient if isinstance(config, AlignConfig) else 0.0
    loss = clipped_loss(PLAIN_SAMPLING, clip_low=0.2, clip_high=0.2, entropy_coefficient=entropy_coefficient)
    names = ("old_logprobs", "advantages", "weights")
    rows = [replace(row, values=dict.fromkeys(names, [0.0] * len(row.tokens))) for row in rows]
    return token_loss_passes(rows, loss, policy, machine)


def preference_passes(
    pairs: Sequence[PreferencePair],
    loss: PreferenceLossConfig,
    batching: Batching,
    policy: Model,
    machine: Machine,
    prefix_length: int = 0,
) -> list[Pass]:
    """Plan DPO's training on the longest pairs. ``batching`` is that of single rows."""
    pairs = [replace(pair, reference_logprobs=(0.0, 0.0)) for pair in pairs]
    batches = largest_batches(pairs, batching_for_pairs(batching), policy, machine, prefix_length)
    return [Pass("training", "policy", batch, preference_loss(loss), trains=True) for batch in batches]


def token_loss_passes(
    rows: Sequence[TokenRow], loss: _Forward, policy: Model, machine: Machine, prefix_length: int = 0
) -> list[Pass]:
    """Plan training on the longest rows, with a loss on each response token."""
    batching, without_sharing = planned_batching(policy.module, machine), None
    if batching is PACKED:
        without_sharing = replace(PACKED, collate=partial(collate_packed, sharing=False), beginnings=None)
    batches = largest_batches(rows, batching, policy, machine, prefix_length, without_sharing=without_sharing)
    return [Pass("training", "policy", batch, loss, trains=True) for batch in batches]


def dummy_rows(num_rows: int, prompt_length: int, response_length: int = 0) -> list[TokenRow]:
    """Make rows of equal length that share no prefix."""
    loss_mask = [False] * prompt_length + [True] * response_length
    return [TokenRow([i] * len(loss_mask), loss_mask) for i in range(num_rows)]


def planned_batching(module: Any, machine: Machine, *, may_pack: bool = True) -> Batching:
    """Predict whether the run packs or pads its rows."""
    return PACKED if may_pack and will_pack(module, machine) else padded(0)


def rows_for_plan(rows: Sequence[Any], batching: Batching, training: TrainingConfig) -> tuple[list[Any], int]:
    """Reduce a data set to one micro-batch of its longest rows or pairs, plus a random sample.

    Returns:
        These rows, and the length of the prefix that all rows of the data set share; 0 if that prefix is short.
    """
    batch_size = training.per_device_train_batch_size
    longest = heapq.nlargest(batch_size, range(len(rows)), key=lambda i: batching.size([rows[i]]))
    sampled = Random(0).sample(range(len(rows)), min(len(rows), _num_rows_to_simulate([rows[longest[0]]], batching)))
    return [rows[i] for i in dict.fromkeys([*longest, *sampled])], _shared_prefix_length(rows, batching)


def _num_rows_to_simulate(rows: Sequence[Any], batching: Batching) -> int:
    return min(MAX_SIMULATED_ROWS, MAX_SIMULATED_TOKENS // max(batching.size([row]) for row in rows))


def _shared_prefix_length(rows: Iterable[Any], batching: Batching) -> int:
    """Count the tokens of the prefix that all rows share; 0 if it is shorter than ``LONG_PREFIX``."""
    if batching.beginnings is None:  # this batching shares no prefixes; otherwise it lists the token IDs of a row
        return 0
    token_lists = chain.from_iterable(map(batching.beginnings, rows))
    common = next(token_lists, [])
    for tokens in token_lists:
        if len(common) < LONG_PREFIX:
            break
        if tokens[: len(common)] != common:
            common = tokens[: common_prefix_length([common, tokens])]
    return len(common) if len(common) >= LONG_PREFIX else 0


def largest_batches(
    rows: Sequence[Any],
    batching: Batching,
    model: Model,
    machine: Machine,
    prefix_length: int,
    *,
    without_sharing: Batching | None = None,
) -> list[Batch]:
    """Build the micro-batches that need the most memory in the training of ``model``.

    The first has as many of the longest rows or pairs as the flags allow. A long prefix that all rows have counts once.

    A prefix that only some rows share can make a batch costlier: more rows then fit the token limit, and attention
    copies the prefix's KV cache for each of them. So shuffled steps are simulated too, and their costliest batches are
    added.

    Args:
        rows, prefix_length: see :func:`rows_for_plan`.
        without_sharing: replaces ``batching`` for the longest rows if they share no long prefix.
    """
    training = model.training
    assert training is not None
    batch_size, token_limit = training.per_device_train_batch_size, training.micro_batch_tokens

    # Build the batch of the longest rows.
    longest = heapq.nlargest(batch_size, rows, key=batching.length)
    batching_of_longest = without_sharing or batching
    if _any_two_share_long_prefix(longest, batching):
        longest = [_with_shared_prefix(row, prefix_length, number) for number, row in enumerate(longest, 1)]
        batching_of_longest = batching
    # Drop rows while the others still reach the token limit. Rounding up is safe: 2,000 keeps 3 rows of 900 tokens.
    while token_limit and len(longest) > 1 and fills(longest[:-1], batching_of_longest, token_limit):
        longest.pop()
    batches: list[Batch] = [batching_of_longest.collate(longest)]
    if batch_size == 1 or not _any_two_share_long_prefix(rows, batching):
        return batches

    # ``costliest`` has one simulated batch for each of the three ``_batch_costs``. Add each batch that beats all
    # batches so far in its own cost, such as the batch with the most targets if no other has as many.
    rows_per_step = training.rows_per_step(machine.num_processes)
    row_sizes = tuple(batching.size([row]) for row in rows)
    key = ("simulated steps", row_sizes, batch_size, rows_per_step, token_limit, isinstance(token_limit, SoftLimit))
    costliest = cached_in_plan(key, lambda: _costliest_micro_batches(rows, batching, training, rows_per_step))
    for cost_index, indices in enumerate(costliest):
        batch = batching.collate([rows[i] for i in indices])
        if all(_batch_costs(batch)[cost_index] > _batch_costs(other)[cost_index] for other in batches):
            batches.append(batch)
    return batches


def _any_two_share_long_prefix(rows: Sequence[Any], batching: Batching) -> bool:
    """Whether any two rows share a prefix of at least ``LONG_PREFIX`` tokens."""
    if batching.beginnings is None or any(isinstance(row, TokenRow) and row.is_packed for row in rows):
        return False
    arranged = [rows[i] for i in batching.arranged(rows, range(len(rows)))]
    return max(Neighbours(arranged, batching).num_shared_with_previous) >= LONG_PREFIX


def _costliest_micro_batches(
    rows: Sequence[Any], batching: Batching, training: TrainingConfig, rows_per_step: int
) -> list[list[int]]:
    """Simulate shuffled steps. For each of the :func:`_batch_costs`, return the row indices of the costliest batch."""
    size, limit = training.per_device_train_batch_size, training.micro_batch_tokens
    micro_batches: list[list[int]] = []
    for epoch in range(max(1, _num_rows_to_simulate(rows, batching) // len(rows))):
        for step in plan_epoch(len(rows), rows_per_step=rows_per_step, seed=0, epoch=epoch):
            micro_batches += shard_rows(
                rows, step, batching, micro_batch_size=size, rank=0, world_size=1, max_tokens=limit
            )
    costs = [_batch_costs(batching.collate([rows[i] for i in indices])) for indices in micro_batches]
    return [micro_batches[column.index(max(column))] for column in zip(*costs, strict=True)]


def _batch_costs(batch: Batch) -> tuple[int, int, int]:
    """Return three costs of a batch: the keys that attention copies for a prefix tree, the tokens, and the targets."""
    # A segment attends to itself and its ancestors. A prompt of 100 tokens with 2 responses of 10: [100, 110, 110].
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
    tokens, shared_prefix = row.tokens, [0] * length
    rewritten = [*shared_prefix, number, *tokens[length + 1 :]]  # ``number`` is the first token that differs
    return replace(row, tokens=rewritten[: len(tokens)])

"""Compare greedy responses from the GPU with a plain forward pass over each of them on the CPU.

Rounding may decide a tie differently, after which two greedy responses have nothing in common. The checks therefore
measure how much less likely each token is than the reference's best one at the same place.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from importlib.util import find_spec
from typing import Any

import torch

from raft.commands.before.gpu_checks.models import Subject, random_tokens, weights_of
from raft.commands.before.gpu_checks.outcome import Outcome, judged
from raft.commands.before.gpu_checks.training import train
from raft.core import distributed
from raft.core.config import LoraConfig, TrainingConfig
from raft.engine.engine import Engine
from raft.models.loading import DTYPES
from raft.onpolicy._loading.sampler_setup import room_for_sampling
from raft.rollout.decoding.backend import NativeBackend, load_backend
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.decoding.backend_interface import Backend
from raft.rollout.decoding.capacity import with_vllm_memory
from raft.rollout.decoding.rollout import rollout
from raft.rollout.parameters import SamplingParams

SHORTFALL_LIMIT = {"bf16": 0.02, "fp32": 0.001}  # mean, in nats; rounding to bf16 causes less than 0.002
PROMPT_LENGTHS = (3, 17, 40, 9, 25, 12)
NUM_SAMPLES = 2  # per prompt; they share its prefill
SAMPLING = SamplingParams(temperature=0.0, max_tokens=24, max_tokens_from=4)  # rows end at different steps
BATCH_SIZE = 6  # of 12 responses, so that the second half reuses graphs and slots
TRAINING = TrainingConfig(learning_rate=1e-2)  # large, so that the old weights give other responses
LORA_TRAINING = TrainingConfig(learning_rate=5e-2)  # the same for an adapter, which starts at zero
WITH_EAGER = "Try --attn_implementation eager, which decodes without graphs and slots."


def cuda_graphs(subject: Subject) -> Outcome:
    """Check responses in chunks, whose decode steps replay a CUDA graph."""
    engine = subject.engine(TRAINING)
    outcome = _check_responses(subject, engine, NativeBackend(subject.tokenizer), WITH_EAGER, in_slots=False)
    if outcome.status == "ok" and not hasattr(engine.module, "raft_has_graphs"):
        fault = getattr(engine.module, "raft_graph_fault", "the KV cache has an unknown layout")
        return Outcome("warn", f"none was captured, so sampling is slower: {fault}", outcome.details)
    return outcome


def slots(subject: Subject) -> Outcome:
    """Check responses that start as others end."""
    engine, backend = subject.engine(TRAINING), NativeBackend(subject.tokenizer)
    with backend.sampling_from(engine.generating()):
        if not backend.streams():
            return Outcome("warn", "they failed their test, so runs sample in chunks, which is slower")
    return _check_responses(subject, engine, backend, WITH_EAGER, in_slots=True)


def vllm(subject: Subject) -> Outcome:
    """Check that vLLM samples from a LoRA policy before and after an update, with the memory that a run gives it."""
    if find_spec("vllm") is None:
        return Outcome("ok", "not used: it is not installed")
    lora = LoraConfig(use_lora=True)
    engine, config = subject.engine(LORA_TRAINING, lora=lora), BackendConfig("vllm")
    if room := room_for_sampling([engine]):
        config = with_vllm_memory(config, room, engine.module, DTYPES[subject.settings.dtype])
    width = max(PROMPT_LENGTHS) + SAMPLING.max_tokens
    backend = load_backend(config, subject.settings, subject.tokenizer, width=width)
    check = partial(_check_responses, subject, engine, backend, "Use --rollout_backend native.", in_slots=True)
    before = check(reference=subject.reference())
    train(subject, engine)
    after = check(reference=subject._adapted_reference(engine, lora))
    if before.status == "fail":
        return before
    return Outcome(after.status, f"after an update, {after.text}", after.details)


def _check_responses(
    subject: Subject, engine: Engine, backend: Backend, remedy: str, *, in_slots: bool, reference: Any = None
) -> Outcome:
    prompts = [random_tokens(length, seed=length) for length in PROMPT_LENGTHS]
    with backend.sampling_from(engine.generating()), distributed.alone():  # so that every GPU samples all responses
        responses = rollout(
            backend, prompts, num_samples=NUM_SAMPLES, sampling=SAMPLING, rollout_batch_size=BATCH_SIZE,
            seed=0, iteration=0, may_stream=in_slots,
        )  # fmt: skip
    if reference is None:
        reference = subject.reference(weights_of(engine))
    shortfalls = torch.cat(
        [_shortfalls(reference, prompts[i // NUM_SAMPLES], response.tokens) for i, response in enumerate(responses)]
    )
    error, limit = float(shortfalls.mean()), SHORTFALL_LIMIT[subject.settings.dtype]
    text = f"greedy tokens are {error:.4f} nats below the best of a plain forward pass (limit {limit})"
    return judged(error, limit, text, remedy)


@torch.no_grad()
def _shortfalls(reference: Any, prompt: Sequence[int], response: Sequence[int]) -> torch.Tensor:
    """Subtract each response token's log-probability from that of the most likely token."""
    logits = reference(torch.tensor([[*prompt, *response]])).logits[0, len(prompt) - 1 : -1]
    return logits.amax(-1) - logits[torch.arange(len(response)), torch.tensor(response)]

"""Check the run that most users make: LoRA with gradient checkpointing, also on a quantised base model."""

from __future__ import annotations

from dataclasses import replace
from importlib.util import find_spec
from typing import Any

import torch

from raft.commands.before.gpu_checks import sampling, training
from raft.commands.before.gpu_checks.models import Subject
from raft.commands.before.gpu_checks.outcome import Outcome, judged
from raft.core.config import LoraConfig
from raft.engine.build import text_batching
from raft.engine.engine import Engine
from raft.engine.losses import next_token_loss
from raft.internals.of_peft import lora_matrices
from raft.rollout.decoding.backend import NativeBackend


def lora(subject: Subject, bits: int = 0) -> Outcome:
    """Train an adapter, and then check its gradient and its responses."""
    if bits == 4 and find_spec("bitsandbytes") is None:
        return Outcome("ok", "not used: bitsandbytes is not installed")
    config = LoraConfig(use_lora=True, load_in_4bit=bits == 4, load_in_8bit=bits == 8)
    engine = subject.engine(sampling.LORA_TRAINING, replace(subject.settings, gradient_checkpointing=True), config)
    remedy = f"Train without --load_in_{bits}bit." if bits else "Train without --use_lora."
    training.train(subject, engine)
    if not all(up.any() for _, up, _ in lora_matrices(engine.module).values()):
        return Outcome("fail", f"{training.NUM_STEPS} steps did not change the adapter. {remedy}")
    reference = subject._adapted_reference(engine, config)

    error, limit = _gradient_error(subject, engine, reference), training.GRADIENT_LIMIT[subject.settings.dtype]
    gradient = judged(error, limit, f"the adapter's gradient differs by {error:.1%} (limit {limit:.0%})", remedy)
    if gradient.status == "fail":
        return gradient
    backend = NativeBackend(subject.tokenizer, merges=not bits)  # as a run of RAFT chooses
    remedy = remedy if bits else "Use --merge_for_sampling false."
    responses = sampling._check_responses(subject, engine, backend, remedy, in_slots=True, reference=reference)
    details = {**responses.details, "gradient": gradient.details}
    return Outcome(responses.status, f"{gradient.text}, and {responses.text}", details)


def _gradient_error(subject: Subject, engine: Engine, reference: Any) -> float:
    """Compare the gradients of A and B with those that follow from the gradient of W + scaling * B @ A."""
    rows = [training._row(21, num_response) for num_response in (40, 9, 1)]
    engine.accumulate([text_batching([engine], subject.tokenizer).collate(rows)], next_token_loss)
    training._plain_backward(reference, rows)
    actual, expected = [], []
    for name, (down, up, scaling) in lora_matrices(engine.module).items():
        merged = scaling * reference.get_submodule(name).weight.grad
        actual += [down.grad, up.grad]
        expected += [up.detach().to("cpu", torch.float32).T @ merged, merged @ down.detach().to("cpu", torch.float32).T]
    return float((training._flat(actual) - training._flat(expected)).norm() / training._flat(expected).norm())

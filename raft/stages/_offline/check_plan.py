"""Plan the memory of the checks after SFT, reward modelling and DPO."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import torch

from raft.data.tokens.batching import Batch
from raft.functional.engine_memory import gathers_whole
from raft.models.kv_cache import measured_cache_bytes
from raft.planning.machine import Machine
from raft.planning.parts import Pass, RunParts
from raft.stages._offline.writing_check import EXAMPLE_TOKENS, NUM_DECODED

PROMPT_TOKENS = 256  # the writing check takes short prompts, and halves its batch after an OOM


def with_checks(parts: RunParts, machine: Machine, *, decodes: bool) -> RunParts:
    """Add the weights that ZeRO-3 gathers, and the KV cache. The checks' other passes need less than training."""
    model, engines = parts.models[0], [model.memory(machine) for model in parts.models]
    held = machine.libraries + sum(engine.weights + engine.optimizer for engine in engines)
    is_whole = model.zero_stage < 3 or gathers_whole(held, engines[0].gathered, machine.memory)
    batch = parts.passes[0].batch
    width = min(PROMPT_TOKENS, batch.input_ids.shape[1]) + EXAMPLE_TOKENS

    def decoding(num_rows: int) -> Pass:
        def hold_cache(module: Any, batch: Batch) -> torch.Tensor:
            size = num_rows * measured_cache_bytes(module, width) if num_rows else 0
            return batch.input_ids.new_empty(size, dtype=torch.uint8)

        halved = partial(decoding, num_rows // 2) if num_rows > 1 else None
        return Pass("checks", model.role, batch, hold_cache, gathers=is_whole, halved=halved)

    return replace(parts, passes=[*parts.passes, decoding(NUM_DECODED if decodes and is_whole else 0)])

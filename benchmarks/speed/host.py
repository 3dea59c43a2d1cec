"""Time the work that the host does while a GPU would wait for it. This needs no GPU.

    python benchmarks/speed/host.py

The model has 28 layers, but is so thin that its arithmetic costs almost nothing. In sampling, the decode step itself is
not timed, since a GPU replays it as one CUDA graph. The prefill is timed, with its calls of the model.
"""

import argparse
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from itertools import islice
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from raft.commands.gpu_parity import Shape, number_tokenizer, random_model, random_tokens
from raft.core import distributed
from raft.core.config import LoraConfig, ModelConfig, TrainingConfig
from raft.data.tokens.batching import collate_packed
from raft.data.tokens.token_rows import TokenRow
from raft.engine.build import build_policy
from raft.engine.losses import next_token_loss
from raft.rollout.decoding.cuda_graphs import CudaGraphs
from raft.rollout.decoding.drawing import STEPS_PER_LOOK
from raft.rollout.decoding.native_backend import NativeBackend
from raft.rollout.decoding.slots import Slots
from raft.rollout.generation import SamplingParams

THIN = Shape(16, 28, 2, 1, 8, 16, 256, False)
NUM_REPEATS = 8
SAMPLING = SamplingParams(max_tokens=512, max_tokens_from=1)


class Operators(TorchDispatchMode):
    """A counter of the operators that are not views, each of which is about one kernel on a GPU."""

    count = 0

    def __torch_dispatch__(
        self, func: Any, types: Sequence[type], args: tuple[Any, ...] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Run and count an operator."""
        self.count += not func.is_view and "unsafe_view" not in str(func)
        return func(*args, **(kwargs or {}))


def training(folder: str, *, use_lora: bool) -> str:
    """Time an optimizer step in bf16 on one row of two tokens."""
    settings = ModelConfig(model_name_or_path=folder, dtype="bf16")
    engine = build_policy(settings, LoraConfig(use_lora=use_lora), TrainingConfig(), seed=0, total_steps=99)
    batches = [collate_packed([TokenRow([5, 6], [False, True])])]
    engine.train_step(batches, next_token_loss)
    with Operators() as operators:
        engine.train_step(batches, next_token_loss)
    start = time.process_time()
    for _ in range(NUM_REPEATS):
        engine.train_step(batches, next_token_loss)
    return f"{1000 * (time.process_time() - start) / NUM_REPEATS:.0f} ms, {operators.count:,} operators"


def decoding(model: Any, num_slots: int, *, notes_exits: bool) -> str:
    """Time all but the decode steps of a stream whose slots stay full, with eight responses to each prompt."""
    backend, run, step_seconds = NativeBackend(number_tokenizer(THIN.vocab_size)), CudaGraphs.run, list[float]()
    backend.notes_exits = notes_exits
    numbers, logits = range(12 * num_slots), torch.randn(num_slots, THIN.vocab_size)
    logits[:, model.config.eos_token_id] = -torch.inf
    prompts = [random_tokens(8, seed=number // 8) for number in numbers]

    def timed_run(graphs: CudaGraphs, step: Callable[[int], None], size: int) -> None:
        start = time.process_time()
        with patch.object(Slots, "step", lambda *_: logits[:size]):
            run(graphs, step, size)
        step_seconds.append(time.process_time() - start)

    with (
        backend.sampling_from(nullcontext(model)),
        patch.object(CudaGraphs, "run", timed_run),
        patch.dict(STEPS_PER_LOOK, cpu=STEPS_PER_LOOK["cuda"]),
    ):
        looks = backend.stream(prompts, [[number] for number in numbers], SAMPLING, {}, num_slots)
        list(islice(looks, 64))  # until responses end at a steady rate
        step_seconds.clear()
        start = time.process_time()
        list(islice(looks, 192))
        return f"{1000 * (time.process_time() - start - sum(step_seconds)) / len(step_seconds):.1f} ms"


def main() -> None:
    """Print a line for each measurement."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--num_slots", type=int, default=1024)
    num_slots = parser.parse_args().num_slots
    torch.set_num_threads(1)
    distributed.initialize()
    model = random_model(THIN, torch.float32, torch.device("cpu"))
    print(f"between the decode steps of {num_slots} slots, per step: {decoding(model, num_slots, notes_exits=False)}")
    print(f"the same with branches: {decoding(model, num_slots, notes_exits=True)}")
    with TemporaryDirectory() as folder:
        for part in (model, number_tokenizer(THIN.vocab_size)):
            part.save_pretrained(folder)
        print(f"a step of full fine-tuning: {training(folder, use_lora=False)}")
        print(f"a step with LoRA: {training(folder, use_lora=True)}")


if __name__ == "__main__":
    main()

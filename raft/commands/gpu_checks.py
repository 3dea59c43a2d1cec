"""The checks of `raft doctor --gpu` in their order, and its measurements of speed and memory.

A *fast path* is an optimisation, such as CUDA graphs or ZeRO. ``gpu_parity`` has the checks that compare each with a
plain computation, on a tiny random model (``Subject``). The measurements train and sample with a random model of a
realistic size, and compare its peak memory with the estimate of `raft plan`.

A *slot* is a row of the decoding batch under continuous batching: when its response ends, the next one takes it.
"""

import gc
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import torch

from raft.commands import gpu_parity
from raft.commands.gpu_parity import EOS, Outcome, Shape, Subject, lora, number_tokenizer, random_model, random_tokens
from raft.core import devices, distributed
from raft.core.config import TrainingConfig
from raft.core.devices import resolve_dtype
from raft.core.errors import reason_of
from raft.core.memory import free_memory
from raft.data.tokens.batching import PACKED, collate, padded
from raft.data.tokens.token_rows import TokenRow
from raft.engine.build import text_batching
from raft.engine.engine import Engine
from raft.engine.losses import next_token_loss
from raft.models.loading import DTYPES
from raft.models.pretrained import silence_libraries
from raft.rollout.decoding.native_backend import NativeBackend
from raft.rollout.decoding.rollout import rollout
from raft.rollout.generation import SamplingParams
from raft.runs.nodes import check_software
from raft.runs.provenance import environment
from raft.stages.planning.estimate import TIGHT, Model, Pass, ResourcePlan, RunParts, estimate
from raft.stages.planning.machine import format_bytes, this_machine
from raft.stages.planning.passes import simulate_sampling

FAST_PATHS: dict[str, Callable[[Subject], Outcome]] = {
    "padded rows": gpu_parity.padded_rows,
    "packed rows": gpu_parity.packed_attention,
    "CUDA graphs": gpu_parity.cuda_graphs,
    "slots": gpu_parity.slots,
    "bf16 updates": gpu_parity.small_updates,
    "LoRA": lora,
    "LoRA 8-bit": partial(lora, bits=8),
    "LoRA 4-bit": partial(lora, bits=4),
    "ZeRO-1": partial(gpu_parity.zero, name="raft:zero1"),
    "ZeRO-2": partial(gpu_parity.zero, name="raft:zero2"),
    "ZeRO-2 offload": partial(gpu_parity.zero, name="raft:zero2_offload"),
    "ZeRO-3": partial(gpu_parity.zero, name="raft:zero3"),
}
MAX_FRACTION = 0.7  # of free memory for the planned peak; the rest lets an underestimate be measured without OOM
NUM_MICRO_BATCHES = 2
NUM_TIMED_STEPS = 3
TRAINING = TrainingConfig(gradient_accumulation_steps=NUM_MICRO_BATCHES)


def gpu_environment() -> dict[str, Any]:
    """Describe the versions and the hardware, for the report."""
    return environment() | {"cuda": torch.version.cuda, "driver": devices.find_gpus().driver}


def checks() -> Iterator[tuple[str, Callable[[], Outcome]]]:
    """Yield the name and the function of each check. The caller must run each before it asks for the next."""
    if not torch.cuda.is_available():
        yield "GPU", lambda: Outcome("fail", "--gpu needs a GPU that torch can use, found none: see the line device")
        return
    silence_libraries()
    distributed.initialize()
    check_software()  # all nodes must have the same versions
    yield "GPU", _check_gpu_count
    with TemporaryDirectory(prefix="raft-") as folder:
        subject = Subject(Path(folder))
        for name, check in FAST_PATHS.items():
            yield name, partial(check, subject)
        yield from _measurements()
        yield "vLLM", partial(gpu_parity.vllm, subject)  # the last, because a process cannot unload it


def _measurements() -> Iterator[tuple[str, Callable[[], Outcome]]]:
    _free_memory()
    measurement = Measurement()
    yield "workload", measurement.load
    if measurement.is_loaded:
        yield "training", measurement.training
        yield "sampling", measurement.sampling


def _check_gpu_count() -> Outcome:
    num_ranks = distributed.world_size()
    text = f"checking {devices.describe(num_ranks)} against plain fp32 on the CPU"
    if num_ranks == 1 and torch.cuda.device_count() > 1:
        return Outcome("warn", f"{text}. To check ZeRO across GPUs: torchrun --nproc_per_node gpu -m raft doctor --gpu")
    return Outcome("ok", text)


def run_on_all_ranks(check: Callable[[], Outcome]) -> list[Outcome]:
    """Run a check, and return the outcome of each rank. In a single process, an exception counts as a failure."""
    _free_memory()
    try:
        outcome = check()
    except Exception as error:  # a broken driver, kernel or library raises anything
        if distributed.world_size() > 1:  # the other ranks may be waiting within the check
            raise
        outcome = Outcome("fail", f"{type(error).__name__}: {reason_of(error)}", {"traceback": traceback.format_exc()})
    return distributed.all_gather(outcome)


def _free_memory() -> None:
    gc.collect()
    with suppress(RuntimeError):  # after an illegal access, every call of CUDA fails; the next check reports that
        torch.cuda.empty_cache()


@dataclass(frozen=True)
class Workload:
    """A model size for full fine-tuning, with its batch sizes.

    ``num_slots`` responses are decoded together, and twice as many in total. Each training micro-batch has one row.
    """

    name: str
    shape: Shape
    num_slots: int = 64
    prompt_length: int = 256
    response_length: int = 768

    @property
    def sampling(self) -> SamplingParams:
        """The settings under which all responses have the full length."""
        return SamplingParams(max_tokens=self.response_length, min_tokens=self.response_length)

    def prompts(self, count: int) -> list[list[int]]:
        return [random_tokens(self.prompt_length, seed, self.shape.vocab_size) for seed in range(count)]

    def row(self) -> TokenRow:
        """Draw a prompt with its response."""
        loss_mask = [False] * self.prompt_length + [True] * self.response_length
        return TokenRow(random_tokens(len(loss_mask), 0, self.shape.vocab_size), loss_mask)


# The fields of Shape: hidden size, layers, heads, key-value heads, head size, MLP size, vocabulary, tied embeddings.
WORKLOADS = [
    Workload("1.5B", Shape(1536, 28, 12, 2, 128, 8960, 151936, True)),
    Workload("0.5B", Shape(896, 24, 14, 2, 64, 4864, 151936, True)),
    Workload("135M", Shape(576, 30, 9, 3, 64, 1536, 49152, True), num_slots=32),
]
"""The sizes of Qwen2.5 and SmolLM2, the largest first."""


class Measurement:
    """The largest workload that fits on the GPU, with its plan.

    Call :meth:`load`, :meth:`training` and :meth:`sampling` in this order, on all ranks.
    """

    def __init__(self) -> None:
        self._dtype = resolve_dtype("auto")
        self._in_use_before = torch.cuda.memory_allocated()
        self.is_loaded = False

    def load(self) -> Outcome:
        """Choose the workload, and build its engine."""
        free = min(distributed.all_gather(free_memory(distributed.device(), distributed.world_size())))
        for workload in WORKLOADS:
            self._workload = workload
            self._plan = self._make_plan()
            if self._plan.peak <= MAX_FRACTION * free:
                break
        else:
            needed = format_bytes(int(self._plan.peak / MAX_FRACTION))
            return Outcome(
                "warn", f"speed is not measured: it needs {needed} of free memory, found {format_bytes(free)}"
            )
        model = random_model(workload.shape, DTYPES[self._dtype], distributed.device())
        self._engine = Engine(model, TRAINING, total_steps=100, bf16=self._dtype == "bf16")
        self._tokenizer = number_tokenizer(workload.shape.vocab_size)
        self.is_loaded = True
        text = (
            f"{workload.name} random weights in {self._dtype}, full fine-tuning, "
            f"{workload.prompt_length} + {workload.response_length} tokens, {workload.num_slots} slots"
        )
        return Outcome("ok", text, vars(workload) | {"shape": workload.shape._asdict(), "free_bytes": free})

    def training(self) -> Outcome:
        """Measure optimizer steps."""
        row = self._workload.row()
        batches = [text_batching([self._engine], self._tokenizer).collate([row])] * NUM_MICRO_BATCHES
        torch.cuda.reset_peak_memory_stats()
        seconds = _median_seconds(lambda: self._engine.train_step(batches, next_token_loss))
        return self._compare_with_plan("training", NUM_MICRO_BATCHES * len(row.tokens) / seconds)

    def sampling(self) -> Outcome:
        """Measure a rollout while the optimizer's state is in memory, including prefill and CUDA graph capture."""
        workload, backend = self._workload, NativeBackend(self._tokenizer)
        torch.cuda.reset_peak_memory_stats()
        begin = time.perf_counter()
        # Every rank samples all responses alone. With 4 for each prompt, that is twice as many as there are slots.
        with backend.sampling_from(self._engine.generating()), distributed.alone():
            responses = rollout(
                backend, workload.prompts(workload.num_slots // 2), num_samples=4, sampling=workload.sampling,
                rollout_batch_size=workload.num_slots, seed=0, iteration=0, may_stream=True,
            )  # fmt: skip
        seconds = time.perf_counter() - begin
        return self._compare_with_plan("sampling", sum(len(response.tokens) for response in responses) / seconds)

    def _make_plan(self) -> ResourcePlan:
        """Estimate the workload's peak memory as `raft plan` does, by running each pass on torch's meta device."""
        workload = self._workload
        module = random_model(workload.shape, DTYPES[self._dtype], torch.device("meta"))
        # As in ``sampling``, 4 responses share each prompt.
        prompts = [TokenRow(prompt, [False] * len(prompt)) for prompt in workload.prompts(workload.num_slots // 4)]
        decode = partial(simulate_sampling, num_responses=workload.num_slots, sampling=workload.sampling)
        batching = PACKED if self._dtype == "bf16" else padded(EOS)
        passes = [
            Pass("sampling", "policy", collate(prompts, EOS), decode),
            Pass("training", "policy", batching.collate([workload.row()]), next_token_loss, trains=True),
        ]
        parts = RunParts([Model("policy", module, TRAINING)], passes, disk={})
        return estimate(parts, this_machine(Path(), distributed.world_size()))

    def _compare_with_plan(self, phase: str, tokens_per_second: float) -> Outcome:
        """Compare the peak memory since the last reset with the plan's estimate for a phase."""
        peak, planned = torch.cuda.max_memory_allocated() - self._in_use_before, self._plan.peaks[phase]
        details = {"tokens_per_second": tokens_per_second, "peak_bytes": peak, "planned_bytes": planned}
        details["reserved_bytes"] = torch.cuda.max_memory_reserved()
        text = (
            f"{tokens_per_second:,.0f} tokens/s per GPU; {format_bytes(peak)} at the peak, "
            f"{peak / planned:.0%} of the plan's {format_bytes(planned)}"
        )
        is_underestimated = TIGHT * peak > planned  # by more than the 15% that raft plan allows for
        if is_underestimated:
            return Outcome("warn", f"{text}. A run that fits by its plan may run out of memory.", details)
        return Outcome("ok", text, details)


def _median_seconds(function: Callable[[], Any]) -> float:
    """Measure the median seconds of a call, after a warm-up."""
    seconds = []
    for _ in range(1 + NUM_TIMED_STEPS):
        torch.cuda.synchronize()
        begin = time.perf_counter()
        function()
        torch.cuda.synchronize()
        seconds.append(time.perf_counter() - begin)
    return median(seconds[1:])

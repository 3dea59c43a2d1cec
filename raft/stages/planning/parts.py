"""Define the inputs of a memory plan: a run's models, and the largest batch of every phase.

Shapes: P prompts, R responses, L tokens.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch

from raft.core.config import TrainingConfig
from raft.core.internals.of_deepspeed import full_shape
from raft.core.internals.of_transformers import accepted_arguments, cache_of
from raft.data.tokens.batching import Batch
from raft.engine.settings import deepspeed_config, sums_in_fp32
from raft.engine.sums import LossSums
from raft.functional.engine_memory import BUCKET, EngineBytes, engine_bytes
from raft.functional.sampling import draw_tokens
from raft.models.forward import row_scores
from raft.models.kv_cache import has_kv_cache, measured_cache_bytes
from raft.models.sharding import largest_layer, num_streamed
from raft.rollout.decoding.decoders import EagerDecoder
from raft.rollout.generation import SamplingParams
from raft.stages.planning.machine import Machine


@dataclass(frozen=True)
class Model:
    """A model of a run.

    Attributes:
        role: such as policy, critic, reference policy or reward model; unique in the run.
        module: on the meta device or loaded, also partitioned by ZeRO-3.
        training: settings of its engine; None: frozen.
        shares_base: whether its base weights are another model's, so that only trained parameters take memory.
        is_sharded: whether ZeRO-3 divides a frozen model over the processes.
        is_offloaded: whether a frozen model waits in host memory between uses. Ignored if it is sharded.
        loads_narrow: whether a reward model is loaded into bf16 one weight at a time. Ignored if it is sharded.
        num_micro_batches: micro-batches per step in one process. None follows the flags.
        is_streamed: whether an offloaded model moves to the GPU one layer at a time, because only metrics use it.
    """

    role: str
    module: Any
    training: TrainingConfig | None = None
    shares_base: bool = False
    is_sharded: bool = False
    is_offloaded: bool = False
    num_micro_batches: int | None = None
    loads_narrow: bool = False
    is_streamed: bool = False

    @property
    def num_trained(self) -> int:
        """Trained parameters."""
        return sum(numel(parameter) for parameter in self.module.parameters() if parameter.requires_grad)

    @property
    def num_parameters(self) -> int:
        """Parameters that take memory, frozen ones included; quantised ones count by their bytes."""
        parameters = self.module.parameters()
        stored = (getattr(parameter, "stored_numel", None) or numel(parameter) for parameter in parameters)
        return self.num_trained if self.shares_base else sum(stored)

    @property
    def loading_bytes(self) -> int:
        """An upper bound on the host memory for loading. It assumes fp32, unless ``meta_models`` recorded a size."""
        if self.shares_base:
            return 4 * self.num_trained
        sizes = [*map(numel, self.module.parameters())]
        if self.loads_narrow and not (self.is_sharded or self.zero_stage == 3):
            return min(2 * sum(sizes) + 12 * max(sizes), 4 * sum(sizes))  # three copies of one weight in fp32
        return getattr(self.module, "raft_loading_bytes", None) or 4 * sum(sizes)

    @property
    def width(self) -> int:
        """Bytes per parameter."""
        return int(next(self.module.parameters()).element_size())

    @property
    def zero(self) -> dict[str, Any]:
        """ZeRO settings of its engine.

        Raises:
            UserError: if ``--deepspeed`` cannot be read.
        """
        return deepspeed_config(self.training, bf16=False)["zero_optimization"] if self.training else {}

    @property
    def zero_stage(self) -> int:
        """The ZeRO stage of its engine, from 0 to 3."""
        return int(self.zero.get("stage", 0))

    def memory(self, machine: Machine) -> EngineBytes:
        """Bytes in one process; a frozen model has only its weights."""
        layer = self.width * largest_layer(self.module) if self.is_sharded or self.zero_stage == 3 else 0
        if not self.training:
            num_shards = machine.num_processes if self.is_sharded else 1
            weights = self.width * -(-self.num_parameters // num_shards)
            is_on_host = self.is_offloaded and machine.on_gpu and not self.is_sharded
            if is_on_host and self.is_streamed:
                weights = self.width * num_streamed(self.module)
            return EngineBytes(0, 0, layer=weights) if is_on_host else EngineBytes(weights, optimizer=0, layer=layer)
        engine = engine_bytes(
            self.num_parameters,
            self.num_trained,
            width=self.width,
            stage=self.zero_stage,
            num_processes=machine.num_processes,
            bucket=int(self.zero.get("reduce_bucket_size", BUCKET)),
            offloads=machine.on_gpu and (self.zero.get("offload_optimizer") or {}).get("device", "none") != "none",
            fp32_sums=sums_in_fp32(self.training, self.num_micro_batches),
        )
        # A rank keeps its own shard next to the gathered weights.
        return replace(engine, layer=layer, gathered=engine.gathered and engine.gathered + engine.weights)


def numel(parameter: torch.nn.Parameter) -> int:
    """Count the elements of a parameter, even if ZeRO-3 has partitioned it."""
    return full_shape(parameter).numel()


@dataclass(frozen=True)
class Pass:
    """The largest batch that a phase runs through a model.

    Attributes:
        phase: such as sampling, scoring or training.
        role: the role of the model.
        batch: collated as in the run.
        forward: (module, batch) -> anything; with ``trains``, the :class:`LossSums` of a loss function.
        trains: whether a backward pass and an optimizer step follow.
        gathers: whether ZeRO-3 gathers all weights for the phase, instead of one layer at a time.
        halved: returns the pass with half of its rows, if the run falls back to that after an OOM.
        advice: a hint for the user on how the phase can make better use of the devices.
    """

    phase: str
    role: str
    batch: Batch
    forward: Callable[[Any, Any], Any]
    trains: bool = False
    gathers: bool = False
    halved: Callable[[], Pass] | None = None
    advice: str | None = None


@dataclass(frozen=True)
class RunParts:
    """The models, passes and files of a run, from which its memory and disk space are estimated.

    Attributes:
        models: all models that are in memory together.
        passes: in the order of the run.
        disk: bytes that the run writes, by kind.
        unwritten: bytes of the state copy from which a background thread writes a checkpoint. 0 on GPUs, where the copy
            is in host memory.
        kept_copy: bytes of the weights that the sampler keeps between iterations.
        sketches: bytes of host memory for the reference's predictions, which the KL loss reads during training.
        measured: bytes of the logits from which the KL of one response is measured.
    """

    models: Sequence[Model]
    passes: Sequence[Pass]
    disk: Mapping[str, int]
    unwritten: int = 0
    kept_copy: int = 0
    sketches: int = 0
    measured: int = 0


def score(module: Any, batch: Batch) -> LossSums:
    """Score a batch, as a reward model or critic does."""
    return LossSums((row_scores(module, batch) if batch.tree else module(batch.input_ids, batch.attention_mask)).sum())


def sample(module: Any, batch: Batch, *, num_responses: int, sampling: SamplingParams, beside: int = 0) -> None:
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

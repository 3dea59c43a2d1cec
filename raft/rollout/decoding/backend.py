"""The built-in sampler as a rollout backend, and the loader that chooses between the built-in sampler and vLLM."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import numpy as np
import torch

from raft.core.config import ModelConfig
from raft.core.internals.of_peft import merged_copies
from raft.core.internals.of_torch import KeptCopies, packed_weights
from raft.core.internals.peft_layers import merged_experts
from raft.core.memory import half_after_oom, is_out_of_memory
from raft.data.chat.markup import end_tokens
from raft.models.config_json import crosses_rope_switch, has_full_attention
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.decoding.backend_interface import Backend
from raft.rollout.decoding.generate import generate, uniforms_of
from raft.rollout.decoding.slots import Stream, takes_slots
from raft.rollout.decoding.steps import CudaGraphs
from raft.rollout.parameters import GeneratedResponse, SamplingParams


class NativeBackend(Backend):
    """The built-in sampler (:mod:`raft.rollout.decoding.generate`), run on the policy itself.

    Args:
        tokenizer: defines EOS, and decodes responses to find stop strings.
        merges: whether LoRA layers are merged into copies of their weights.
        merges_experts: whether an adapter's mixture-of-experts weights are merged, even without ``merges``.
    """

    def __init__(self, tokenizer: Any, *, merges: bool = False, merges_experts: bool = False) -> None:
        self.identity = []  # empty, so that the journal keys of stored runs stay valid
        self._tokenizer, self._merges = tokenizer, merges
        self._merges_experts = merges or merges_experts
        self._kept = KeptCopies() if merges else None  # weight copies that later rollouts reuse
        self._model: Any = None
        self._graphs: CudaGraphs | None = None
        self._streams: bool | None = None
        self._can_stream_in_window: bool | None = None

    @property
    def model(self) -> Any:
        """The policy, within :meth:`sampling_from`."""
        return self._model

    @contextmanager
    def sampling_from(self, policy: AbstractContextManager[Any]) -> Iterator[None]:
        with (
            policy as model,
            merged_copies(model, kept=self._kept) if self._merges else nullcontext(),
            merged_experts(model) if self._merges_experts else nullcontext(),
            packed_weights(model, kept=self._kept),
        ):
            self._model, self._graphs = model, CudaGraphs(model)
            try:
                yield
            finally:
                self._model = self._graphs = None

    def generate(
        self,
        prompts: Sequence[Sequence[int]],
        rows: Sequence[int],
        random_keys: Sequence[Sequence[int]],
        sampling: SamplingParams,
        on_tokens: Callable[[int], None] = lambda num_tokens: None,
    ) -> list[GeneratedResponse]:
        """See :class:`Backend`. Halves the batch on OOM, for later calls too."""
        if len(rows) > self.max_rows:
            parts = [slice(at, at + self.max_rows) for at in range(0, len(rows), self.max_rows)]
            return [
                response
                for part in parts
                for response in self.generate(prompts, rows[part], random_keys[part], sampling, on_tokens)
            ]
        uniforms = np.stack([uniforms_of(key, sampling) for key in random_keys])
        index_of = {prompt: i for i, prompt in enumerate(dict.fromkeys(rows))}  # each prompt is encoded once
        distinct, indices, randoms = (
            [prompts[i] for i in index_of],
            [index_of[i] for i in rows],
            torch.from_numpy(uniforms),
        )
        limits = [sampling.limit(key) for key in random_keys]
        arguments = (
            self._model,
            distinct,
            indices,
            randoms,
            sampling,
            self._tokenizer,
            on_tokens,
            self._graphs,
        )
        options: dict[str, Any] = {"on_step": self.on_step or (lambda tokens: None), "limits": limits}
        options["notes_exits"] = self.notes_exits
        if on_ended := self.on_ended:
            options["on_ended"] = lambda i, response: on_ended(random_keys[i], response)
        try:
            return generate(*arguments, **options)
        except (MemoryError, RuntimeError) as error:
            if len(rows) == 1 or not is_out_of_memory(error):
                raise
        del arguments
        self._halve(len(rows))  # outside the except block, whose traceback keeps the tensors alive
        return self.generate(prompts, rows, random_keys, sampling, on_tokens)

    def _halve(self, num_rows: int) -> None:
        """Free the decoding buffers after an OOM, which a smaller batch would otherwise reuse, and halve the batch."""
        self._graphs = CudaGraphs(self._model)
        self.max_rows = half_after_oom(num_rows, "responses")

    def end_tokens(self, sampling: SamplingParams) -> list[int]:
        return end_tokens(self._tokenizer, self._model, sampling.stop)

    def streams(self) -> bool:
        if self._streams is None:
            self._streams = takes_slots(self._model)
        return self._streams

    def _streams_up_to(self, length: int) -> bool:
        config = self._model.config
        if has_full_attention(config) or not has_full_attention(config, length):
            return self.streams()
        if self._can_stream_in_window is None:
            self._can_stream_in_window = takes_slots(self._model, length)
        return self._can_stream_in_window

    def has_slots_for_episodes(self) -> bool:
        return self.streams()

    def stream(
        self,
        prompts: Sequence[Sequence[int]],
        random_keys: Sequence[Sequence[int]],
        sampling: SamplingParams,
        known: Mapping[int, GeneratedResponse],
        num_slots: int,
        on_tokens: Callable[[int], None] = lambda num_tokens: None,
    ) -> Iterator[dict[int, GeneratedResponse]]:
        """See :class:`Backend`. Halves the slots on OOM, for later calls too."""
        if crosses_rope_switch(self._model.config, max(map(len, prompts), default=0) + sampling.max_tokens):
            yield from self._in_chunks(prompts, random_keys, sampling, known, num_slots, on_tokens)
            return
        known = dict(known)
        stream: Stream | None
        while len(known) < len(prompts):
            size = min(num_slots, self.max_rows, len(prompts))
            try:
                stream = Stream(
                    self._model, self._tokenizer, prompts, random_keys, sampling, known, size, self.notes_exits
                )
                for ended in stream:
                    on_tokens(len(ended) + stream.num_sampling)
                    known |= ended
                    yield ended
                return
            except (MemoryError, RuntimeError) as error:
                if size == 1 or not is_out_of_memory(error):
                    raise
            stream = None  # frees the KV cache that did not fit
            self._halve(size)

    def _in_chunks(
        self,
        prompts: Sequence[Sequence[int]],
        random_keys: Sequence[Sequence[int]],
        sampling: SamplingParams,
        known: Mapping[int, GeneratedResponse],
        size: int,
        on_tokens: Callable[[int], None],
    ) -> Iterator[dict[int, GeneratedResponse]]:
        """Emulate :meth:`stream` with fixed batches. A batch with only some ``known`` responses is sampled again."""
        first_index: dict[tuple[int, ...], int] = {}  # equal prompts share their prefill
        rows = [first_index.setdefault(tuple(prompt), i) for i, prompt in enumerate(prompts)]
        for start in range(0, len(prompts), size):
            part = slice(start, start + size)
            indices = range(len(prompts))[part]
            if any(i not in known for i in indices):
                responses = self.generate(prompts, rows[part], random_keys[part], sampling, on_tokens)
                yield {i: response for i, response in zip(indices, responses, strict=True) if i not in known}


def load_backend(
    config: BackendConfig,
    model: ModelConfig,
    tokenizer: Any,
    *,
    width: int,
    with_logprobs: bool = False,
    lora_rank: int = 0,
) -> Backend:
    """Load the backend that the flags name. All ranks call this, after the trained models are loaded.

    Args:
        model: the policy's flags.
        width: maximum tokens of prompt and response.
        with_logprobs: whether vLLM returns the log-probabilities of the sampled tokens.
        lora_rank: the rank of the policy's adapter if vLLM loads the adapter separately from the base; else 0.

    Raises:
        UserError: if vLLM is requested but is not installed or does not start.
    """
    if config.rollout_backend != "vllm":
        merging = config.merge_for_sampling
        return NativeBackend(tokenizer, merges=merging == "true", merges_experts=merging == "experts")
    from raft.rollout.decoding.vllm_backend import VllmBackend

    return VllmBackend(config, model, tokenizer, width=width, with_logprobs=with_logprobs, lora_rank=lora_rank)

"""The built-in sampler: :func:`generate` decodes one batch, and :class:`NativeBackend` makes it a rollout backend.

Unlike in transformers' ``generate``, the responses to a prompt share its prefill, finished rows leave the batch, and
one uniform random number from the caller decides each token.

A backend samples either a fixed batch (``generate``), or by continuous batching (``stream``), in which each *slot* of
the batch starts a new response when its response ends. A response's *random key* seeds its random numbers. Its *exits*
are likely tokens that it did not sample, from which a later search can continue.

Shapes: R rows (responses), V vocabulary.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import numpy as np
import torch

from raft.core.config import ModelConfig
from raft.core.internals.of_peft import merged_copies, merged_experts
from raft.core.internals.of_torch import Fp16Cache, packed_weights
from raft.core.memory import half_after_oom, is_out_of_memory
from raft.data.chat.markup import end_tokens
from raft.models.config_json import crosses_rope_switch, rope_switch
from raft.models.kv_cache import has_kv_cache
from raft.rollout.decoding.backend_config import BackendConfig
from raft.rollout.decoding.decoders import Decoder, EagerDecoder, LongRopeDecoder, decoder_kind
from raft.rollout.decoding.drawing import Drawing, Request
from raft.rollout.decoding.prefill import Prompts, prefill
from raft.rollout.decoding.shared_prompts import BranchingDecoder, SharedPromptDecoder, can_share_prompts
from raft.rollout.decoding.slots import Slots, slots_for, takes_slots
from raft.rollout.decoding.stream import Stream
from raft.rollout.generation import (
    Backend,
    GeneratedResponse,
    SamplingParams,
    uniforms_of,
)


class NativeBackend(Backend):
    """The built-in sampler, which runs on the policy itself.

    Args:
        tokenizer: defines EOS, and decodes responses to find stop strings.
        merges: whether LoRA layers are merged into copies of their weights.
        merges_experts: whether an adapter's mixture-of-experts weights are merged, even without ``merges``.
    """

    def __init__(self, tokenizer: Any, *, merges: bool = False, merges_experts: bool = False) -> None:
        self.identity = []  # this backend adds nothing to the journal keys of its samples
        self._tokenizer, self._merges = tokenizer, merges
        self._merges_experts = merges or merges_experts
        self._fp16_cache = Fp16Cache() if merges else None  # weight copies that later rollouts reuse
        self._model: Any = None

    @property
    def model(self) -> Any:
        """The policy, within :meth:`sampling_from`."""
        return self._model

    @contextmanager
    def sampling_from(self, policy: AbstractContextManager[Any]) -> Iterator[None]:
        with (
            policy as model,
            merged_copies(model, fp16_cache=self._fp16_cache) if self._merges else nullcontext(),
            merged_experts(model) if self._merges_experts else nullcontext(),
            packed_weights(model, fp16_cache=self._fp16_cache),  # weight layouts for faster matmuls on a CPU
        ):
            self._model = model
            try:
                yield
            finally:
                self._model = None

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
        uniforms = torch.from_numpy(np.stack([uniforms_of(key, sampling) for key in random_keys]))
        # Pass on only the prompts that this batch needs: the rows [5, 5, 9] become [0, 0, 1], with prompts 5 and 9.
        new_index = {prompt: i for i, prompt in enumerate(dict.fromkeys(rows))}
        on_ended = self.on_ended
        try:
            return generate(
                self._model,
                [prompts[i] for i in new_index],
                [new_index[i] for i in rows],
                uniforms,
                sampling,
                self._tokenizer,
                on_tokens,
                on_token=self.on_token,
                limits=[sampling.limit(key) for key in random_keys],
                on_ended=(lambda i, response: on_ended(random_keys[i], response)) if on_ended else None,
                notes_exits=self.notes_exits,
            )
        except (MemoryError, RuntimeError) as error:
            if len(rows) == 1 or not is_out_of_memory(error):
                raise
        self.max_rows = half_after_oom(len(rows), "responses")  # after except, whose traceback holds the tensors
        return self.generate(prompts, rows, random_keys, sampling, on_tokens)

    def end_tokens(self, sampling: SamplingParams) -> list[int]:
        return end_tokens(self._tokenizer, self._model, sampling.stop)

    def streams(self) -> bool:
        """See :class:`Backend`. The answer comes from a self-test of the model in slots."""
        return takes_slots(self._model)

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
        width = max(map(len, prompts), default=0) + sampling.max_tokens
        if crosses_rope_switch(self._model.config, width):  # LongRoPE needs separate batches for short and long rows
            yield from self._stream_in_batches(prompts, random_keys, sampling, known, num_slots, on_tokens)
            return
        known = dict(known)
        while len(known) < len(prompts):
            size = min(num_slots, self.max_rows, len(prompts))
            requests = (
                Request.seeded(i, prompt, key, sampling, known[i].tokens if i in known else None)
                for i, (prompt, key) in enumerate(zip(prompts, random_keys, strict=True))
            )
            try:
                for ended in self._stream(prompts, sampling, size, on_tokens).responses(requests):
                    known |= ended
                    yield ended
                return
            except (MemoryError, RuntimeError) as error:
                if size == 1 or not is_out_of_memory(error):
                    raise
            self.max_rows = half_after_oom(size, "responses")

    def _stream(
        self, prompts: Prompts, sampling: SamplingParams, size: int, on_tokens: Callable[[int], None]
    ) -> Stream:
        drawing = Drawing(self._model, self._tokenizer, sampling, size, on_tokens, self.notes_exits)
        return Stream(self._model, slots_for(self._model, prompts, size, sampling.max_tokens), drawing)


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


@torch.no_grad()
def generate(
    model: Any,
    prompts: Sequence[Sequence[int]],
    rows: Sequence[int],
    uniforms: torch.Tensor,
    sampling: SamplingParams,
    tokenizer: Any,
    on_tokens: Callable[[int], None] = lambda num_tokens: None,
    on_token: Callable[[int], object] | None = None,
    limits: Sequence[int] | None = None,
    on_ended: Callable[[int, GeneratedResponse], None] | None = None,
    notes_exits: bool = False,
) -> list[GeneratedResponse]:
    """Sample responses.

    Args:
        model: a causal language model in eval mode.
        prompts: token IDs; each is encoded once.
        rows: the index of the prompt, for each response.
        uniforms: (len(rows), max_tokens) in [0, 1), one per token.
        sampling: temperature, limits and stop strings.
        tokenizer: defines the end tokens (:func:`raft.data.chat.markup.end_tokens`) and finds stop strings.
        on_tokens: called every few steps with the number of new tokens.
        on_token: called with each token of the first response.
        limits: maximum length of each response; None: ``sampling.max_tokens`` for all.
        on_ended: called with the index in ``rows`` and the response, as soon as a response has ended.
        notes_exits: whether to record likely alternative tokens (see :class:`raft.rollout.generation.Exit`).

    Returns:
        One response for each of ``rows``, in that order.

    Raises:
        UserError: if the logits are not finite.
    """
    limits = limits or [sampling.max_tokens] * len(rows)
    requests = [
        Request(i, prompts[row], numbers, limit, sampling.min_tokens, on_token=None if i else on_token)
        for i, (row, numbers, limit) in enumerate(zip(rows, uniforms.numpy(force=True), limits, strict=True))
    ]
    drawing = Drawing(model, tokenizer, sampling, len(rows), on_tokens, notes_exits)
    width = max(map(len, prompts)) + sampling.max_tokens
    if prefers_slots(model, width):
        looks = Stream(model, Slots(model, len(rows), width), drawing).responses(requests)
    else:
        logits, decoder = _start(model, prompts, drawing.rows.new_tensor(rows), sampling, tokenizer)
        drawing.start(range(len(rows)), requests, logits)
        looks = _decode(decoder, drawing)
        del logits
    responses: dict[int, GeneratedResponse] = {}
    for ended in looks:
        responses |= ended
        if on_ended:
            for i, response in ended.items():
                on_ended(i, response)
    return [responses[i] for i in range(len(rows))]


def prefers_slots(model: Any, width: int) -> bool:
    """Whether a fixed batch is decoded in slots. A CPU is faster with decoders in which equal responses share a row."""
    is_on_gpu = model.get_input_embeddings().weight.is_cuda
    return is_on_gpu and not crosses_rope_switch(model.config, width) and takes_slots(model)


def _decode(decoder: Decoder, drawing: Drawing) -> Iterator[dict[int, GeneratedResponse]]:
    """Decode a fixed batch whose first tokens are drawn. Yield the responses that have ended at each look."""
    while True:
        yield {request.number: response for request, response in drawing.look()}
        running = [row for row, request in enumerate(drawing.requests) if request]
        if not running:
            return
        if len(running) <= decoder.compacts_below * len(drawing.requests):
            decoder.keep(drawing.rows.new_tensor(running))
            drawing.keep(running)
        size = len(drawing.requests)
        for _ in range(drawing.steps_until_look):
            drawing.draw(drawing.rows[:size], decoder.step(drawing.last_tokens[:size].clone()))


def _start(
    model: Any, prompts: Prompts, rows: torch.Tensor, sampling: SamplingParams, tokenizer: Any
) -> tuple[torch.Tensor, Decoder]:
    """Run the prefill. Return the logits (R, V) of every row's first token, and a decoder for the later tokens."""
    # Two kinds of model have decoders that run their own prefill.
    if not has_kv_cache(model):  # such as a recurrent model
        decoder = decoder_kind(model)(model, prompts, rows)
        return decoder.logits, decoder
    switch, length = rope_switch(model.config), max(map(len, prompts)) + sampling.max_tokens
    if switch and length > switch:  # a model with LongRoPE, whose rows may outgrow its original context
        long_rope = LongRopeDecoder(model, prompts, rows, switch, sampling.max_tokens)
        return long_rope.logits, long_rope

    # All other models share one prefill, and then get the fastest decoder that the model and the device allow.
    logits, cache, mask = prefill(model, prompts, tokenizer.pad_token_id, length)
    shares_prompts = len(rows) > 1 and can_share_prompts(model, length)
    decoder_class = SharedPromptDecoder if shares_prompts else EagerDecoder
    kv_decoder = decoder_class(model, cache, rows, mask, sampling.max_tokens)
    if len(rows) > len(prompts) and rows.is_cpu:  # responses to one prompt share a row until their tokens differ
        return logits[rows], BranchingDecoder(kv_decoder, rows)
    return logits[rows], kv_decoder

"""The built-in sampler: one prefill per prompt, then decode steps until every response has ended.

Unlike transformers' ``generate``, k responses share the prefill of their prompt, finished rows leave the batch, and
one uniform number from the caller decides each token.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import takewhile
from typing import Any

import numpy as np
import torch

from raft.core.errors import UserError
from raft.data.chat.markup import end_tokens
from raft.data.chat.sampled_text import sampled_texts
from raft.data.chat.tokenizing import vocabulary_size
from raft.functional.sampling import draw_tokens, likeliest_tokens
from raft.models.config_json import rope_switch
from raft.models.kv_cache import has_kv_cache
from raft.rollout.decoding.other_decoders import LongRopeDecoder, decoder_kind
from raft.rollout.decoding.prefill import prefill
from raft.rollout.decoding.shared_prompts import BranchingDecoder, SharedPromptDecoder, can_share_prompts
from raft.rollout.decoding.steps import CudaGraphDecoder, CudaGraphs, Decoder, EagerDecoder, can_graph
from raft.rollout.parameters import LONG_RESPONSE, NUM_ALTERNATIVES, GeneratedResponse, SamplingParams, likeliest_exits

NO_TOKEN = -1  # the response has ended
SYNC_EVERY = {False: 1, True: 8}  # decode steps between host syncs, without and with CUDA: a sync stalls the GPU


@torch.no_grad()
def generate(
    model: Any,
    prompts: Sequence[Sequence[int]],
    rows: Sequence[int],
    uniforms: torch.Tensor,
    sampling: SamplingParams,
    tokenizer: Any,
    on_tokens: Callable[[int], None] = lambda num_tokens: None,
    graphs: CudaGraphs | None = None,
    on_step: Callable[[torch.Tensor], object] = lambda tokens: None,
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
        graphs: CUDA graphs of earlier calls with this model, to reuse.
        on_step: called with the tokens of each step, (len(rows),) on the device, ``NO_TOKEN`` for ended responses.
        limits: maximum length of each response; None: ``sampling.max_tokens`` for all.
        on_ended: called with the index in ``rows`` and the response, for each response that ends before the others.
        notes_exits: whether to record likely alternative tokens (see :class:`raft.rollout.parameters.Exit`).

    Returns:
        One response for each of ``rows``, in that order.

    Raises:
        UserError: if the logits are not finite.
    """
    device = model.get_input_embeddings().weight.device
    end_ids, uniforms = torch.tensor(end_tokens(tokenizer, model, sampling.stop), device=device), uniforms.to(device)
    logits, decoder = _start(model, prompts, torch.tensor(rows, device=device), sampling, tokenizer, graphs)
    stops = StopStrings(tokenizer, sampling.stop, end_ids.tolist())
    draw = partial(draw_tokens, temperature=sampling.temperature, top_p=sampling.top_p, top_k=sampling.top_k)
    # Each row's response index, its running flag, and all tokens stay on the device, to avoid host syncs.
    active, running = torch.arange(len(rows), device=device), torch.ones(len(rows), dtype=torch.bool, device=device)
    drawn = torch.full((len(rows), sampling.max_tokens), NO_TOKEN, device=device)
    max_lengths = torch.tensor(limits or [sampling.max_tokens] * len(rows), device=device)
    num_reported, num_ids = 0, min(logits.shape[-1], vocabulary_size(tokenizer))  # logits may be padded
    ended, alternatives = set[int](), _Alternatives(drawn, num_ids) if notes_exits else None
    for step in range(sampling.max_tokens):
        if step < sampling.min_tokens:
            logits[:, end_ids] = -torch.inf
        tokens = draw(logits[:, :num_ids], uniforms[active, step])
        drawn[active, step] = tokens.where(running, NO_TOKEN)
        if alternatives and step < LONG_RESPONSE:
            alternatives.add(step, active, logits[:, :num_ids], tokens)
        running = running & (tokens[:, None] != end_ids).all(1) & ~stops.reached(drawn, active, running, step)
        running = running & (max_lengths[active] > step + 1)
        on_step(drawn[:, step])
        if step == sampling.max_tokens - 1:
            break
        if step % SYNC_EVERY[device.type == "cuda"] == 0:
            num_drawn, num_running = _counts(drawn, running, num_ids)
            on_tokens(num_drawn - num_reported)
            num_reported = num_drawn
            if num_running == 0:
                break
            if on_ended and num_running < len(rows) - len(ended):
                for i in sorted({*active[~running].tolist()} - ended):
                    ended.add(i)
                    on_ended(i, _response(drawn[i].tolist(), end_ids.tolist(), i in stops.found))
            if num_running <= decoder.compacts_below * len(running):
                decoder.keep(keep := running.nonzero().flatten())
                tokens, active, running = tokens[keep], active[keep], running[keep]
        logits = decoder.step(tokens.clamp(max=num_ids - 1))
    on_tokens(_counts(drawn, running, num_ids)[0] - num_reported)
    responses = [_response(row, end_ids.tolist(), i in stops.found) for i, row in enumerate(drawn.tolist())]
    return alternatives.with_exits(responses) if alternatives else responses


class _Alternatives:
    """The likeliest tokens of a batch's first decode steps, which stay on the device until the batch has ended."""

    def __init__(self, drawn: torch.Tensor, num_ids: int) -> None:
        self._tokens = drawn.new_zeros(*drawn[:, :LONG_RESPONSE].shape, 1 + min(NUM_ALTERNATIVES, num_ids))
        self._logprobs = torch.zeros_like(self._tokens, dtype=torch.float32)

    def add(self, step: int, active: torch.Tensor, logits: torch.Tensor, drawn: torch.Tensor) -> None:
        """Record the top tokens of one decode step for the ``active`` responses."""
        self._tokens[active, step], self._logprobs[active, step] = likeliest_tokens(logits, drawn, NUM_ALTERNATIVES)

    def with_exits(self, responses: list[GeneratedResponse]) -> list[GeneratedResponse]:
        """Set ``exits`` on the finished responses."""
        for response, tokens, logprobs in zip(responses, self._tokens.cpu(), self._logprobs.cpu(), strict=True):
            length = len(response.tokens)
            steps = map(dict, map(zip, tokens[:length].tolist(), logprobs[:length].tolist(), strict=True))
            response.exits = likeliest_exits(response.tokens, steps)
        return responses


def _counts(drawn: torch.Tensor, running: torch.Tensor, num_ids: int) -> tuple[int, int]:
    """Count sampled tokens and unfinished responses, with a single host sync."""
    num_drawn, num_running, largest = torch.stack([(drawn != NO_TOKEN).sum(), running.sum(), drawn.max()]).tolist()
    check_drawn(largest, num_ids)
    return num_drawn, num_running


def check_drawn(largest: int, num_ids: int) -> None:
    """Raise UserError if logits were not finite: ``draw_tokens`` then returns ``num_ids``, which is not a token ID."""
    if largest >= num_ids:
        raise UserError(
            "the policy's logits are NaN or infinite. Did training diverge, or does the model need --dtype fp32?"
        )


def uniforms_of(random_key: Sequence[int], sampling: SamplingParams) -> np.ndarray:
    """Generate a response's uniform random numbers, one per token, from its seed."""
    return np.random.default_rng([*random_key]).random(sampling.max_tokens, dtype=np.float32)


def _start(
    model: Any,
    prompts: Sequence[Sequence[int]],
    rows: torch.Tensor,
    sampling: SamplingParams,
    tokenizer: Any,
    graphs: CudaGraphs | None,
) -> tuple[torch.Tensor, Decoder]:
    """Run the prefill. Return the logits (R, V) of every row's first token, and a decoder for the later tokens."""
    if not has_kv_cache(model):
        decoder = decoder_kind(model)(model, prompts, rows)
        return decoder.logits, decoder
    switch, length = rope_switch(model.config), max(map(len, prompts)) + sampling.max_tokens
    if switch and length > switch:
        long_rope = LongRopeDecoder(model, prompts, rows, switch, sampling.max_tokens)
        return long_rope.logits, long_rope
    logits, cache, mask = prefill(model, prompts, tokenizer.pad_token_id, length)
    if can_graph(model, cache):
        return logits[rows], CudaGraphDecoder(graphs or CudaGraphs(model), cache, rows, mask, sampling.max_tokens)
    decoder_class = SharedPromptDecoder if len(rows) > 1 and can_share_prompts(model, length) else EagerDecoder
    stepper = decoder_class(model, cache, rows, mask, sampling.max_tokens)
    return logits[rows], BranchingDecoder(stepper, rows) if len(rows) > len(prompts) and rows.is_cpu else stepper


def _response(row: Sequence[int], ends: Sequence[int], stopped: bool) -> GeneratedResponse:
    tokens = list(takewhile(lambda token: token != NO_TOKEN, row))
    return GeneratedResponse(tokens, "stop" if stopped else "eos" if tokens[-1] in ends else "length")


class StopStrings:
    """A detector of stop strings at the end of growing responses. ``found`` has the indices of stopped responses."""

    def __init__(self, tokenizer: Any, stop: Sequence[str], ends: Sequence[int]) -> None:
        self._tokenizer, self._stop, self._ends = tokenizer, stop, ends
        # A token can be a single byte of a character. The 8 extra tokens allow for tokens without text.
        self._window = max((len(string.encode()) for string in stop), default=0) + 8
        self.found: set[int] = set()
        self._may_complete_stop: dict[int, bool] = {}

    def ends(self, tokens: Sequence[int]) -> bool:
        """Whether the last token completes a stop string; few tokens can, and only these need decoding."""
        if not self._stop:
            return False
        if (last := tokens[-1]) not in self._may_complete_stop:
            text = self._tokenizer.decode([last, last], skip_special_tokens=True)  # twice: the first may lose its space
            self._may_complete_stop[last] = (
                not text.strip() or "\ufffd" in text or any(stop[-1:] in text for stop in self._stop)
            )
        if not self._may_complete_stop[last]:
            return False
        text = self._tokenizer.decode([*tokens[-self._window :]], skip_special_tokens=True)
        return any(stop in text for stop in self._stop)

    def reached(self, drawn: torch.Tensor, active: torch.Tensor, running: torch.Tensor, step: int) -> torch.Tensor:
        """Return a mask (R,) of the rows that this step ended with a stop string. EOS takes precedence."""
        reached = torch.zeros_like(running)
        if not self._stop:
            return reached
        tails = drawn[active, max(0, step + 1 - self._window) : step + 1].tolist()
        for i, (response, is_running, tail) in enumerate(zip(active.tolist(), running.tolist(), tails, strict=True)):
            if is_running and tail[-1] not in self._ends and self.ends(tail):
                self.found.add(response)
                reached[i] = True
        return reached


def response_texts(
    generated: GeneratedResponse, sampling: SamplingParams, tokenizer: Any, tail: str | None = ""
) -> tuple[str, str | None]:
    """Decode ``Sample.response`` and ``Sample.as_sampled``. ``tail`` is the template text that ends the prompt."""
    text, full_text = sampled_texts(tokenizer, generated.tokens, tail, is_cut=generated.finish_reason == "length")
    stops = sampling.stop if generated.finish_reason == "stop" else ()
    response = _before_stop(text, stops).strip()
    if full_text is None:
        return response, None
    as_sampled = _before_stop(full_text, stops)
    if as_sampled == response:
        return response, None
    return response, as_sampled


def _before_stop(text: str, stops: Sequence[str]) -> str:
    """Cut a text before its first stop string."""
    end = min((text.find(stop) for stop in stops if stop in text), default=len(text))
    return text[:end]

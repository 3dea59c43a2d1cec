"""The responses of a decoding batch: their random numbers, their tokens so far, and the rules that end them.

All of this stays in tensors on the model's device, so that a decode step needs no host sync and fits in a CUDA graph.
The host *looks* at the batch every few steps. It then finds stop strings, and collects the responses that have ended.

A *row* holds one response at a time. A *replay* is a response that finished before a resume. Its tokens are known, and
it occupies its row as it did then, so that the other responses get the same batches and the same rounding.

Shapes: R rows, V vocabulary.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from raft.core.errors import UserError
from raft.data.chat.markup import end_tokens
from raft.data.chat.tokenizing import vocabulary_size
from raft.functional.sampling import draw_tokens, likeliest_tokens
from raft.rollout.generation import (
    LONG_RESPONSE,
    NUM_ALTERNATIVES,
    FinishReason,
    GeneratedResponse,
    SamplingParams,
    StopStrings,
    likeliest_exits,
    uniforms_of,
)

STEPS_PER_LOOK = {"cpu": 1, "cuda": 8}  # by device. A look stalls a GPU, and an ended row idles until the next look.


@dataclass(eq=False)
class Request:
    """A response to sample.

    Attributes:
        number: identifies the response for the caller.
        uniforms: its random numbers, one per token.
        limit, min_tokens: its maximum length, and the length before which it cannot sample an end token.
        known: its tokens, if it is a replay. Only the limit ends a replay.
        on_token: called with each of its tokens.
        length: the tokens that the host has seen so far.
    """

    number: int
    prompt: Sequence[int]
    uniforms: np.ndarray
    limit: int
    min_tokens: int
    known: Sequence[int] | None = None
    on_token: Callable[[int], object] | None = None
    length: int = 0

    @classmethod
    def seeded(
        cls,
        number: int,
        prompt: Sequence[int],
        random_key: Sequence[int],
        sampling: SamplingParams,
        known: Sequence[int] | None,
    ) -> Request:
        """Make the request whose random numbers and length limit follow from a seed, or a replay of ``known``."""
        if known is not None:
            known = known[: sampling.max_tokens]
            return cls(number, prompt, np.empty(0), len(known), 0, known)
        return cls(number, prompt, uniforms_of(random_key, sampling), sampling.limit(random_key), sampling.min_tokens)


class Drawing:
    """Draws the tokens of up to ``num_rows`` responses. Its tensors never move in memory, as CUDA graphs require.

    Args:
        on_tokens: called at each look with the number of newly sampled tokens.
        notes_exits: whether to record likely alternative tokens (see :class:`raft.rollout.generation.Exit`).

    Attributes:
        requests: the request in each row; None for a free row.
        rows: (R,), the numbers of the rows.
        last_tokens: (R,), the newest token of each row.
        is_used: (R,), whether a row has a request. Its response may have ended since the last look.
    """

    def __init__(
        self,
        model: Any,
        tokenizer: Any,
        sampling: SamplingParams,
        num_rows: int,
        on_tokens: Callable[[int], None],
        notes_exits: bool = False,
    ) -> None:
        device = model.get_input_embeddings().weight.device
        self._sampling, self._on_tokens = sampling, on_tokens
        self._num_ids, self._stops = vocabulary_size(tokenizer), StopStrings(tokenizer, sampling.stop)
        self._end_ids = end_tokens(tokenizer, model, sampling.stop)
        self._end_tensor = torch.tensor(self._end_ids, dtype=torch.long, device=device)
        self.requests: list[Request | None] = [None] * num_rows
        self.rows = torch.arange(num_rows, device=device)

        self._counts = self.rows.new_zeros(num_rows, 5)
        self._prompt_lengths, self._limits, self._min_lengths, self._lengths, self.last_tokens = self._counts.T
        self._flags = torch.zeros(num_rows, 4, dtype=torch.bool, device=device)
        self.is_used, self._is_running, self._is_replay, self._has_failed = self._flags.T
        # A row that has ended keeps writing to the column after its last token, so each table has one more column.
        self._tokens = self.rows.new_zeros(num_rows, sampling.max_tokens + 1)
        self._uniforms = torch.zeros_like(self._tokens, dtype=torch.float32)
        self._num_noted = min(LONG_RESPONSE, sampling.max_tokens) if notes_exits else 0
        self._top_tokens = self.rows.new_zeros(num_rows, self._num_noted + 1, 1 + NUM_ALTERNATIVES)
        self._top_logprobs = torch.full_like(self._top_tokens, -torch.inf, dtype=torch.float32)

    @property
    def needs_model(self) -> bool:
        """Whether any response is being sampled. Replays alone need no forward pass."""
        return any(request and request.known is None for request in self.requests)

    @property
    def steps_until_look(self) -> int:
        """The decode steps to run before the next look: fewer than usual if all responses reach ``max_tokens``."""
        shortest = max(1, min(request.length for request in self.requests if request))
        return min(STEPS_PER_LOOK[self.rows.device.type], self._sampling.max_tokens - shortest)

    def positions(self, size: int) -> torch.Tensor:
        """Return the positions of the ``last_tokens`` of the first ``size`` rows, counted from their prompts' start."""
        return (self._prompt_lengths[:size] + self._lengths[:size] - 1).clamp(min=0)

    def start(self, rows: Sequence[int], requests: Sequence[Request], logits: torch.Tensor | None) -> None:
        """Start requests in free rows, and draw their first tokens. ``logits`` is None if all of them are replays."""
        tokens = np.zeros((len(rows), self._tokens.shape[1]), np.int64)
        uniforms = np.zeros_like(tokens, np.float32)
        for i, (row, request) in enumerate(zip(rows, requests, strict=True)):
            self.requests[row] = request
            uniforms[i, : len(request.uniforms)] = request.uniforms
            tokens[i, : len(request.known or ())] = request.known or ()
        counts = [(len(request.prompt), request.limit, request.min_tokens, 0, 0) for request in requests]
        flags = [(True, True, request.known is not None, False) for request in requests]

        index = self.rows.new_tensor(rows)
        self._counts[index], self._flags[index] = self._counts.new_tensor(counts), self._flags.new_tensor(flags)
        self._tokens[index], self._uniforms[index] = (torch.from_numpy(x).to(index.device) for x in (tokens, uniforms))
        self.draw(index, logits)

    def draw(self, rows: torch.Tensor, logits: torch.Tensor | None) -> None:
        """Add a token to each of these rows that is running, without a host sync.

        Args:
            logits: (len(rows), V), which this may overwrite; None if all running rows are replays.
        """
        lengths, is_running, is_replay = self._lengths[rows], self._is_running[rows], self._is_replay[rows]
        tokens = self._tokens[rows, lengths]
        if logits is not None:
            tokens = tokens.where(is_replay, self._sample(rows, lengths, logits))
            self._tokens[rows, lengths] = tokens
        self.last_tokens[rows] = tokens
        self._lengths[rows] = lengths = lengths + is_running
        is_end = (tokens[:, None] == self._end_tensor).any(1) & ~is_replay
        self._is_running[rows] = is_running & ~is_end & (lengths < self._limits[rows])

    def _sample(self, rows: torch.Tensor, lengths: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
        """Sample a token for each row, and note the likeliest alternatives."""
        sampling = self._sampling
        if sampling.min_tokens:
            is_too_short = lengths < self._min_lengths[rows]
            logits[:, self._end_tensor] = logits[:, self._end_tensor].masked_fill(is_too_short[:, None], -torch.inf)
        logits = logits[:, : self._num_ids]  # the logits may be padded
        uniforms = self._uniforms[rows, lengths]
        tokens = draw_tokens(
            logits, uniforms, temperature=sampling.temperature, top_p=sampling.top_p, top_k=sampling.top_k
        )
        is_invalid = tokens == logits.shape[1]
        self._has_failed[rows] |= is_invalid & self._is_running[rows] & ~self._is_replay[rows]
        tokens = tokens.masked_fill(is_invalid, 0)
        if self._num_noted and (rows.is_cuda or lengths.min() < self._num_noted):
            top_tokens, logprobs = likeliest_tokens(logits, tokens, NUM_ALTERNATIVES)
            place = (rows, lengths.clamp(max=self._num_noted), slice(logprobs.shape[1]))
            self._top_tokens[place], self._top_logprobs[place] = top_tokens, logprobs
        return tokens

    def look(self) -> list[tuple[Request, GeneratedResponse]]:
        """Wait for the device, and free the rows whose responses have ended. Return these responses.

        Raises:
            UserError: if the logits of a response were not finite.
        """
        lengths, is_running, has_failed = torch.stack([self._lengths, self._is_running, self._has_failed]).tolist()
        if any(has_failed):
            raise UserError(
                "the policy's logits are NaN or infinite. Did training diverge, or does the model need --dtype fp32?"
            )
        used = {row: request for row, request in enumerate(self.requests) if request}
        stopped = self._find_stops(used, lengths) if self._sampling.stop else {}
        ended, num_sampled = dict[int, Request](), 0
        for row, request in used.items():
            length = stopped.get(row, lengths[row])
            assert length > request.length, "the device did not run its decode steps"  # the caller would wait forever
            if request.on_token:
                for token in self._tokens[row, request.length : length].tolist():
                    request.on_token(token)
            num_sampled += length - request.length if request.known is None else 0
            request.length = length
            if row in stopped or not is_running[row]:
                ended[row], self.requests[row] = request, None
        self._on_tokens(num_sampled)
        return self._collect(ended, stopped) if ended else []

    def _find_stops(self, used: dict[int, Request], lengths: Sequence[int]) -> dict[int, int]:
        """Find the rows that have completed a stop string since the last look, and their lengths at that token."""
        num_new = {row: lengths[row] - request.length for row, request in used.items() if request.known is None}
        width = self._stops.window + max(num_new.values(), default=0)
        columns = self._lengths[:, None] + torch.arange(-width, 0, device=self.rows.device)
        tails = self._tokens.gather(1, columns.clamp(min=0)).cpu().numpy()  # each ends with its row's newest token
        new_tokens = tails[:, self._stops.window :]
        candidates = [token for token in np.unique(new_tokens).tolist() if self._stops.may_complete(token)]
        stopped: dict[int, int] = {}
        for row, column in np.argwhere(np.isin(new_tokens, candidates)).tolist():
            num_later = new_tokens.shape[1] - column - 1
            if row not in stopped and num_later < num_new.get(row, 0):
                tail = tails[row, max(0, width - lengths[row]) : width - num_later].tolist()
                if self._stops.is_reached(tail):
                    stopped[row] = lengths[row] - num_later
        return stopped

    def _collect(self, ended: dict[int, Request], stopped: dict[int, int]) -> list[tuple[Request, GeneratedResponse]]:
        """Stop these rows, and copy their responses to the host."""
        rows, longest = self.rows.new_tensor([*ended]), max(request.length for request in ended.values())
        self._flags[rows] = False
        tables = (self._tokens, self._top_tokens, self._top_logprobs)
        all_tokens, top_tokens, logprobs = (table[rows, :longest].cpu().numpy() for table in tables)
        responses = []
        for i, (row, request) in enumerate(ended.items()):
            tokens = all_tokens[i, : request.length].tolist()
            reason: FinishReason = "eos" if tokens[-1] in self._end_ids else "stop" if row in stopped else "length"
            noted = slice(min(request.length, self._num_noted))
            exits = likeliest_exits(top_tokens[i, noted], logprobs[i, noted]) if self._num_noted else []
            responses.append((request, GeneratedResponse(tokens, reason, exits=exits)))
        return responses

    def keep(self, rows: Sequence[int]) -> None:
        """Move these rows to the front, in this order. All others must be free."""
        index = self.rows.new_tensor(rows)
        for table in (self._counts, self._flags, self._tokens, self._uniforms, self._top_tokens, self._top_logprobs):
            table[: len(rows)] = table[index]
        self._flags[len(rows) :] = False
        self.requests = [self.requests[row] for row in rows]

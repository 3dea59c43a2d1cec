"""Generation from token IDs: its parameters, its results, the rules that end a response, and the backend interface.

A *backend* turns prompt tokens into response tokens: the built-in sampler, or vLLM. A response's *random key* is the
list of integers that seeds its random numbers. Its *exits* are likely tokens that it did not sample: see :class:`Exit`.
This module does not import torch.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any, Literal, NamedTuple

import numpy as np

from raft.data.chat.markup import stop_strings
from raft.data.chat.sampled_responses import sampled_texts

FinishReason = Literal["eos", "stop", "length"]

NUM_ALTERNATIVES = 8  # top tokens that a backend records per decode step
MAX_EXITS = 16  # per response
LONG_RESPONSE = 256  # exits are sought only in the first N tokens, which nearly always have the likeliest ones


@dataclass(frozen=True)
class SamplingParams:
    """Parameters of sampling and the conditions that end a response.

    Attributes:
        temperature: 0 is greedy.
        max_tokens: maximum response length.
        max_tokens_from: draw each response's maximum from [max_tokens_from, max_tokens]; None: the same for all.
        min_tokens: EOS is masked until the response has this many tokens.
        stop: strings that end a response when they appear in its text.
    """

    temperature: float = 1.0
    top_p: float = 1.0
    top_k: int = 0
    max_tokens: int = 128
    min_tokens: int = 0
    stop: tuple[str, ...] = ()
    max_tokens_from: int | None = None

    def for_model(self, tokenizer: Any) -> SamplingParams:
        """Add the stop strings that the tokenizer's model was trained with, unless these settings have their own."""
        return replace(self, stop=self.stop or stop_strings(tokenizer))

    def limit(self, random_key: Sequence[int]) -> int:
        """Return the maximum length of the response with this seed: ``max_tokens``, or a random length up to that.

        The length has its own random generator, so it does not change which tokens are sampled.
        """
        if self.max_tokens_from is None:
            return self.max_tokens
        num_lengths = self.max_tokens - self.max_tokens_from + 1
        return self.max_tokens_from + int(num_lengths * Random(str([*random_key])).random())


@dataclass
class GeneratedResponse:
    """The output of a backend for one response: the token IDs as sampled (EOS included) and why it ended."""

    tokens: list[int]
    finish_reason: FinishReason
    logprobs: list[float] | None = None  # one per token, if vLLM reports them
    exits: list[Exit] = field(default_factory=list)  # only if ``Backend.notes_exits`` is set

    def as_json(self) -> list[Any]:
        """Return the record that a run stores for a resume: [tokens, finish reason, None, logprobs, exits].

        Empty items at the end are omitted. The None is the place at which the record of an episode has its turns.
        """
        if self.exits:
            return [self.tokens, self.finish_reason, None, self.logprobs, [[*item] for item in self.exits]]
        if self.logprobs:
            return [self.tokens, self.finish_reason, None, self.logprobs]
        return [self.tokens, self.finish_reason]

    @classmethod
    def from_json(cls, value: Sequence[Any]) -> GeneratedResponse:
        """Undo :meth:`as_json`."""
        logprobs = value[3] if len(value) > 3 else None
        exits = value[4] if len(value) > 4 else ()
        return cls(value[0], value[1], logprobs, [Exit(*item) for item in exits])


class Exit(NamedTuple):
    """A likely alternative token that the model did not sample. A search for a correct response can continue from it.

    If the model wrote "2+2=5" and "4" was also likely, then "4" is an *exit* and "2+2=4" is its *beginning*. A new
    response that continues a beginning is a *branch*.

    Attributes:
        logprob: log-probability of the whole beginning: the tokens before ``position``, and then ``token``.
    """

    position: int
    token: int
    logprob: float


def likeliest_exits(tokens: np.ndarray, logprobs: np.ndarray) -> list[Exit]:
    """Find a response's exits with the likeliest beginnings. Of equally likely ones, the earlier comes first.

    Args:
        tokens, logprobs: (positions, 1 + alternatives). Column 0 has the sampled token, and the other columns have the
            likeliest tokens, which may include it. A log-probability of -inf marks an unused entry.
    """
    before = np.concatenate([[0.0], logprobs[:-1, 0].cumsum(dtype=np.float64)])
    beginnings = np.where(tokens == tokens[:, :1], -np.inf, before[:, None] + logprobs).ravel()
    count = min(MAX_EXITS, len(beginnings))
    likely = np.flatnonzero((beginnings >= np.partition(beginnings, -count)[-count]) & (beginnings > -np.inf))
    best = likely[np.argsort(-beginnings[likely], kind="stable")[:count]]
    columns = (best // tokens.shape[1], tokens.ravel()[best], beginnings[best])
    return [*map(Exit, *(column.tolist() for column in columns), strict=True)]


class Backend:
    """Samples responses from the current policy.

    A backend defines ``identity``, :meth:`sampling_from` and :meth:`generate`. All other members have defaults.

    Attributes:
        identity: JSON values that distinguish this backend's samples from others in the journal, the on-disk record
            from which a run resumes.
        max_rows: maximum responses per batch. Lowered after an OOM.
        on_token: optional callback with each token of a batch's first response, to show it. A backend may ignore it.
        on_ended: optional callback with the random key and the response of each row that ends before the rest of its
            batch. A backend may ignore it.
        notes_exits: whether to record likely alternative tokens (see :class:`Exit`). A backend may ignore it.
    """

    identity: list[Any]
    max_rows: int = sys.maxsize
    on_token: Callable[[int], object] | None = None
    on_ended: Callable[[Sequence[int], GeneratedResponse], None] | None = None
    notes_exits: bool = False

    @property
    def model(self) -> Any:
        """The transformers model within :meth:`sampling_from`; None if the backend samples from its own copy."""
        return None

    def sampling_from(self, policy: AbstractContextManager[Any]) -> AbstractContextManager[None]:
        """Sample from ``policy`` within this context; on exit its memory is free for training again.

        Args:
            policy: not yet entered; yields a causal language model in eval mode with full weights
                (``Engine.generating``), the same on every rank.
        """
        raise NotImplementedError

    def generate(
        self,
        prompts: Sequence[Sequence[int]],
        rows: Sequence[int],
        random_keys: Sequence[Sequence[int]],
        sampling: SamplingParams,
        on_tokens: Callable[[int], None] = lambda num_tokens: None,
    ) -> list[GeneratedResponse]:
        """Sample responses on this rank's device.

        Args:
            prompts: token IDs.
            rows: for each response, the index of its prompt.
            on_tokens: called now and then with the number of new tokens, for a progress bar.
            random_keys: the seed of each response. The rest of the batch must not change a response.

        Returns:
            One response for each of ``rows``, in that order.
        """
        raise NotImplementedError

    def end_tokens(self, sampling: SamplingParams) -> list[int]:
        """Return the token IDs that end a response. Needed only for exits, and called within :meth:`sampling_from`."""
        raise NotImplementedError

    def streams(self) -> bool:
        """Whether :meth:`stream` works for the current policy."""
        return False

    def stream(
        self,
        prompts: Sequence[Sequence[int]],
        random_keys: Sequence[Sequence[int]],
        sampling: SamplingParams,
        known: Mapping[int, GeneratedResponse],
        num_slots: int,
        on_tokens: Callable[[int], None] = lambda num_tokens: None,
    ) -> Iterator[dict[int, GeneratedResponse]]:
        """Sample one response per prompt by continuous batching: start the next response whenever another ends.

        Args:
            known: the responses that finished before a resume, by prompt index. They are not yielded again.
            num_slots: how many responses are decoded together.

        Yields:
            The responses that have just ended, by prompt index.
        """
        raise NotImplementedError

    def _stream_in_batches(
        self,
        prompts: Sequence[Sequence[int]],
        random_keys: Sequence[Sequence[int]],
        sampling: SamplingParams,
        known: Mapping[int, GeneratedResponse],
        batch_size: int,
        on_tokens: Callable[[int], None],
    ) -> Iterator[dict[int, GeneratedResponse]]:
        """Emulate :meth:`stream` with :meth:`generate`. A batch with only some ``known`` responses is sampled again."""
        first_index: dict[tuple[int, ...], int] = {}  # equal prompts share their prefill
        rows = [first_index.setdefault(tuple(prompt), i) for i, prompt in enumerate(prompts)]
        for start in range(0, len(prompts), batch_size):
            batch = slice(start, start + batch_size)
            indices = range(len(prompts))[batch]
            if any(i not in known for i in indices):
                responses = self.generate(prompts, rows[batch], random_keys[batch], sampling, on_tokens)
                yield {i: response for i, response in zip(indices, responses, strict=True) if i not in known}


def uniforms_of(random_key: Sequence[int], sampling: SamplingParams) -> np.ndarray:
    """Generate a response's uniform random numbers, one per token, from its seed."""
    return np.random.default_rng([*random_key]).random(sampling.max_tokens, dtype=np.float32)


class StopStrings:
    """A detector of stop strings at the end of growing responses.

    Attributes:
        window: how many of a response's last tokens a stop string can span.
    """

    def __init__(self, tokenizer: Any, stop: Sequence[str]) -> None:
        self._tokenizer, self._stop = tokenizer, stop
        # A token can be a single byte of a character. The 8 extra tokens allow for tokens without text.
        self.window = max((len(string.encode()) for string in stop), default=0) + 8
        self._may_complete_stop: dict[int, bool] = {}

    def may_complete(self, token: int) -> bool:
        """Whether a token can complete a stop string. Few tokens can, and only these need decoding."""
        # Such a token is blank, is part of a character (which decodes as U+FFFD), or contains the last character of a
        # stop string, such as ">" for "</answer>".
        if token not in self._may_complete_stop:
            text = self._tokenizer.decode([token, token], skip_special_tokens=True)  # the first may lose its space
            self._may_complete_stop[token] = (
                not text.strip() or "\ufffd" in text or any(stop[-1:] in text for stop in self._stop)
            )
        return self._may_complete_stop[token]

    def is_reached(self, tokens: Sequence[int]) -> bool:
        """Whether the last token completes a stop string."""
        if not (self._stop and self.may_complete(tokens[-1])):
            return False
        text = self._tokenizer.decode([*tokens[-self.window :]], skip_special_tokens=True)
        return any(stop in text for stop in self._stop)


def response_texts(
    generated: GeneratedResponse, sampling: SamplingParams, tokenizer: Any, tail: str | None = ""
) -> tuple[str, str | None]:
    """Decode a response up to its stop string. ``tail`` is the template text that ends the prompt.

    Returns:
        The stripped text (``Sample.response``), and the text with its white space and any thoughts from a separate
        channel (``Sample.as_sampled``). The second is None if it adds nothing.
    """
    text, full_text = sampled_texts(tokenizer, generated.tokens, tail, is_cut=generated.finish_reason == "length")
    stops = sampling.stop if generated.finish_reason == "stop" else ()
    response = before_stop(text, stops).strip()
    if full_text is None:
        return response, None
    as_sampled = before_stop(full_text, stops)
    if as_sampled == response:
        return response, None
    return response, as_sampled


def before_stop(text: str, stops: Sequence[str]) -> str:
    """Cut a text before its first stop string."""
    end = min((text.find(stop) for stop in stops if stop in text), default=len(text))
    return text[:end]


def finish_reason(tokens: Sequence[int], limit: int, end_ids: Sequence[int], stops: StopStrings) -> FinishReason | None:
    """Return why a response ends at its last token, or None if it continues."""
    if tokens[-1] in end_ids:
        return "eos"
    if stops.is_reached(tokens):
        return "stop"
    return "length" if len(tokens) == limit else None

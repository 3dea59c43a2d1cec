"""A language model on this run's devices as a sampler: the policy in training, or a saved model.

A *backend*, the built-in decoder or vLLM, generates token IDs. :class:`ModelSampler` starts it and turns its output
into samples. A *draw* holds the seed and options of one sampling call.

``prompt.context`` is the token IDs that the model continues, whereas ``model.context`` is a length in tokens.
``prompt.tail`` is the template's text after the last message, such as ``<|im_start|>assistant``.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

from raft.core import distributed
from raft.core.internals.patching import patched
from raft.data.chat.sampled_responses import (
    INCOMPLETE,
    answer_start,
    called_in_tokens,
    sampled_texts,
    with_sorted_turns,
)
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tool_calls import schemas_of
from raft.data.messages import PREFILL
from raft.data.tokens.prefix_tree import common_prefix_length
from raft.rollout.decoding.rollout import rollout
from raft.rollout.generation import (
    Backend,
    GeneratedResponse,
    SamplingParams,
    StopStrings,
    finish_reason,
    response_texts,
)
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw, EpisodeSetup, Sampler, Texts, TurnDraw, sample_of
from raft.rollout.samples import Sample


@dataclass(frozen=True)
class ReadyBackend:
    """A backend that has its weights and is ready to sample.

    Attributes:
        batch_size: maximum responses that the backend decodes together.
        may_stream: whether a new response may start as soon as another one ends.
    """

    backend: Backend
    batch_size: int
    may_stream: bool = True

    def rollout_of(self, draw: Draw) -> Callable[..., list[GeneratedResponse]]:
        """Return :func:`raft.rollout.decoding.rollout.rollout` with this backend and the draw's arguments bound."""
        return partial(
            rollout,
            self.backend,
            rollout_batch_size=min(self.batch_size, draw.max_batch_size),
            seed=draw.seed,
            iteration=draw.iteration,
            purpose=draw.purpose,
            attempt=draw.attempt,
            first_id=draw.first_id,
            numbers=draw.numbers,
            may_stream=self.may_stream,
            notes_exits=draw.notes_exits,
        )


class Model(Protocol):
    """Weights that can be put on a backend.

    Attributes:
        identity: changes when the weights change.
        context: maximum tokens of prompt and response.
    """

    @property
    def identity(self) -> str: ...
    @property
    def context(self) -> int: ...

    def start(self, width: int, num_samples: int) -> AbstractContextManager[ReadyBackend]:
        """Yield a backend for ``num_samples`` rows of up to ``width`` tokens (prompt + response). Call on all ranks."""
        ...


@dataclass(frozen=True)
class LiveModel:
    """A model that is already in memory, such as the policy in training.

    Attributes:
        running: the backend that gets the weights.
        weights: returns a context manager that yields the model, as ``Engine.generating`` does.
    """

    running: ReadyBackend
    weights: Callable[[], AbstractContextManager[Any]]
    context: int
    identity: str = ""

    @contextmanager
    def start(self, width: int, num_samples: int) -> Iterator[ReadyBackend]:
        """See :meth:`Model.start`."""
        with self.running.backend.sampling_from(self.weights()):
            yield self.running


class ModelSampler(Sampler):
    """Samples token IDs from a model. Its prompts must be encoded with ``template``."""

    template: ConversationTemplate

    def __init__(self, template: ConversationTemplate, model: Model) -> None:
        self.template = template
        self.model = model
        self.identity = model.identity
        self.context = model.context
        self._running: ReadyBackend | None = None

    def sample(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Sample]:
        if isinstance(draw, TurnDraw):  # a user's sampler gets turns through sample(), and may delegate them here
            return self.next_turn(prompts, params, draw)
        tokenizer = self.template.tokenizer
        params = params.for_model(tokenizer)

        def report(number: int, response: GeneratedResponse) -> None:
            if draw.on_ended:
                index = number // k  # of the prompt, since each prompt has k consecutive responses
                draw.on_ended(self._as_sample(draw.first_id + number, index, prompts[index], response, params))

        contexts = [prompt.context for prompt in prompts]
        with self.running(_width(prompts, params), len(prompts) * k) as running:
            if draw.beginnings:
                responses = self._continue_beginnings(running, contexts, params, draw)
            else:
                on_ended = report if draw.on_ended else None
                responses = running.rollout_of(draw)(contexts, num_samples=k, sampling=params, on_ended=on_ended)
        samples = make_samples(dict(enumerate(prompts)), responses, k, params, tokenizer, first_id=draw.first_id)
        return [with_calls_parsed(sample, self.template) for sample in samples]

    def _continue_beginnings(
        self, running: ReadyBackend, contexts: Sequence[Sequence[int]], params: SamplingParams, draw: Draw
    ) -> list[GeneratedResponse]:
        """Sample one response per prompt that starts with the forced tokens in ``draw.beginnings``.

        For example, the beginning "2+2=4" is a corrected prefix of a wrong response, and the model writes the rest.
        """
        end_ids = running.backend.end_tokens(params)
        stops = StopStrings(self.template.tokenizer, params.stop)

        def cut_at_end(tokens: list[int], min_length: int) -> GeneratedResponse | None:
            """Cut the tokens where the response first ends, from ``min_length`` on; None if it does not end."""
            for length in range(min_length, len(tokens) + 1):
                if reason := finish_reason(tokens[:length], params.max_tokens, end_ids, stops):
                    return GeneratedResponse(tokens[:length], reason)
            return None

        # A beginning that ends with EOS, a stop string or the length limit is already a whole response.
        responses: dict[int, GeneratedResponse] = {}
        unfinished: dict[int, tuple[int, ...]] = {}
        for i, beginning in enumerate(draw.beginnings):
            if response := cut_at_end([*beginning], len(beginning)):
                responses[i] = response
            else:
                unfinished[i] = beginning

        # Sample the rest of the others, with each beginning appended to its prompt.
        if unfinished:
            extended = [[*contexts[i], *beginning] for i, beginning in unfinished.items()]
            # All rows share one limit, so a row with a longer beginning may exceed max_tokens, and is cut afterwards.
            rest_params = replace(params, max_tokens=params.max_tokens - min(map(len, unfinished.values())))
            suffixes = running.rollout_of(draw)(extended, num_samples=1, sampling=rest_params)
            for (i, beginning), suffix in zip(unfinished.items(), suffixes, strict=True):
                tokens = [*beginning, *suffix.tokens]
                responses[i] = cut_at_end(tokens, len(beginning)) or GeneratedResponse(tokens, suffix.finish_reason)
                # Exits are likely tokens that were not sampled. Count their positions from the start of the response.
                exits = (item._replace(position=len(beginning) + item.position) for item in suffix.exits)
                responses[i].exits = [item for item in exits if item.position < len(responses[i].tokens)]
        return [responses[i] for i in range(len(contexts))]

    def _as_sample(
        self, sample_id: int, index: int, prompt: Prompt, response: GeneratedResponse, params: SamplingParams
    ) -> Sample:
        """Decode a response on this rank, and parse its tool calls."""
        texts = response_texts(response, params, self.template.tokenizer, prompt.tail)
        return with_calls_parsed(sample_of(sample_id, index, prompt, response, texts), self.template)

    def next_turn(self, conversations: Sequence[Prompt], params: SamplingParams, draw: TurnDraw) -> list[Sample]:
        tokenizer = self.template.tokenizer
        params = params.for_model(tokenizer)
        contexts, context_indices = _distinct_contexts(conversations)
        # To stream the first conversation's answer, hook into each decoding step of the backend during this call.
        stream = TextStream(tokenizer, params.stop, draw.on_text, conversations[0].tail) if draw.on_text else None
        (beginning,) = draw.beginnings or [()]  # only a single conversation can have one
        contexts = [[*context, *beginning] for context in contexts]
        rest_params = replace(params, max_tokens=params.max_tokens - len(beginning)) if beginning else params
        if stream:
            stream.tokens += beginning

        with (
            self.running(_width(conversations, params), len(conversations)) as running,
            patched(running.backend, {"on_token": stream.add if stream else None}),
        ):
            responses = running.backend.generate(contexts, context_indices, draw.keys, rest_params, draw.on_tokens)
        responses[0].tokens[:0] = beginning
        return [self._as_sample(i, i, conversations[i], response, params) for i, response in enumerate(responses)]

    @contextmanager
    def running(self, width: int, num_samples: int) -> Iterator[ReadyBackend]:
        """See :meth:`Sampler.running`. If the model is running already, it stays as it is."""
        if self._running:
            yield self._running
            return
        try:
            with self.model.start(width, num_samples) as ready:
                self._running = ready
                yield ready
        finally:
            self._running = None

    @property
    def language_model(self) -> Any:
        if self._running is None:
            return None
        return self._running.backend.model

    @contextmanager
    def ready_for_episodes(self, prompts: Sequence[Prompt], width: int, num_episodes: int) -> Iterator[EpisodeSetup]:
        """See :meth:`Sampler.ready_for_episodes`. The model starts once for all turns."""
        with self.running(width, num_episodes) as running:
            yield EpisodeSetup(running.batch_size, running.backend.identity, running.backend, running.may_stream)


def _width(prompts: Sequence[Prompt], params: SamplingParams) -> int:
    """Count the tokens of the longest prompt with the longest response."""
    return max(len(prompt.context) for prompt in prompts) + params.max_tokens


def _distinct_contexts(prompts: Sequence[Prompt]) -> tuple[list[list[int]], list[int]]:
    """Return the distinct contexts and each prompt's index among them, so that equal prompts share a prefill.

    The contexts A, B, A give ``([A, B], [0, 1, 0])``.
    """
    index_of: dict[tuple[int, ...], int] = {}
    indices = [index_of.setdefault(tuple(prompt.context), len(index_of)) for prompt in prompts]
    return [list(context) for context in index_of], indices


def make_samples(
    prompts: Mapping[int, Prompt],
    generated: Sequence[GeneratedResponse],
    num_samples: int,
    sampling: SamplingParams,
    tokenizer: Any,
    *,
    first_id: int = 0,
) -> list[Sample]:
    """Join the responses of a rollout with their prompts. All ranks call this, and each decodes a share.

    Args:
        prompts: by the ``prompt_index`` that their samples get.
        generated: ``num_samples`` responses to the first prompt, then those to the second, and so on.
    """
    indices = [index for index in prompts for _ in range(num_samples)]
    pairs = list(zip(indices, generated, strict=True))

    def decode(share: Sequence[tuple[int, GeneratedResponse]]) -> list[Texts]:
        return [response_texts(response, sampling, tokenizer, prompts[index].tail) for index, response in share]

    decoded = distributed.map_shares(decode, pairs)
    samples = []
    for number, (index, response) in enumerate(pairs):
        samples.append(sample_of(first_id + number, index, prompts[index], response, decoded[number]))
    return samples


class TextStream:
    """Streams a response in pieces that add up to its ``Sample.response``.

    Incomplete characters, possible stop strings and trailing whitespace wait for the next tokens.

    Args:
        tokenizer: decodes the tokens.
        stop: strings that end the response and are not shown.
        on_text: called with every piece.
        tail: the end of the prompt.
    """

    def __init__(
        self, tokenizer: Any, stop: Sequence[str], on_text: Callable[[str], None], tail: str | None = ""
    ) -> None:
        self._tail = tail
        self._tokenizer, self._stop, self._on_text = tokenizer, stop, on_text
        self.tokens: list[int] = []
        self.shown = ""

    def add(self, token: int) -> None:
        """Add the next token."""
        self.tokens.append(token)
        if answer_start(self._tokenizer, self.tokens) is not None:  # the answer has begun, after any marker
            text, _ = sampled_texts(self._tokenizer, self.tokens, self._tail)
            text = text.rstrip(INCOMPLETE)  # the bytes of a character that is not complete yet
            self._show(text[: self._num_safe_characters(text)].strip())

    def _show(self, text: str) -> None:
        """Pass on the characters that ``text``, the whole response so far, adds to those already shown."""
        if len(text) > len(self.shown) and text.startswith(self.shown):
            piece, self.shown = text[len(self.shown) :], text
            self._on_text(piece)

    def _num_safe_characters(self, text: str) -> int:
        """Count the characters before the first stop string, even a partial one: 3 for "Hi EN" and the stop "END"."""
        ends = [text.find(stop) for stop in self._stop if stop in text]
        for stop in self._stop:
            overlaps = (size for size in range(min(len(stop), len(text)), 0, -1) if text.endswith(stop[:size]))
            ends.append(len(text) - next(overlaps, 0))
        return min(ends, default=len(text))


def rest_of(text: str, shown: str) -> str:
    """Return the part of a response that was not shown yet."""
    # Some tokenizers revise earlier text (spaces before punctuation); what was shown stays.
    return text[common_prefix_length([shown, text]) :]


def with_calls_parsed(sample: Sample, template: ConversationTemplate) -> Sample:
    """Parse the tool calls in a new sample's tokens, and store them in ``called_in_tokens``."""
    messages, tail = sample.prompt.messages, sample.prompt.tail
    if schemas_of(messages):
        prefill = messages[-1].get(PREFILL, "")  # the start of the answer, if the prompt dictates it
        sample.called_in_tokens = called_in_tokens(template, messages, sample.response_tokens, tail, prefill)
    return sample


def with_served_order(sample: Sample, template: ConversationTemplate) -> Sample:
    """Re-encode a training sample's tool calls with their arguments in the only order that llama-server allows.

    That order is the required arguments first, then the others as in the schema. A model that learns another order
    loses arguments when it is served.
    """
    prompt, sampled = sample.prompt, sample.response_tokens
    sampled_mask = sample.episode.loss_mask if sample.episode else [True] * len(sampled)
    tokens, loss_mask = with_sorted_turns(template, prompt.messages, prompt.tail, sampled, sampled_mask)
    if tokens == sampled:
        return sample
    episode = replace(sample.episode, loss_mask=loss_mask) if sample.episode else None
    return replace(sample, response_tokens=tokens, episode=episode, sampled_with=None)

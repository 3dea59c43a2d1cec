"""A language model on this run's devices as a sampler: the policy in training, or a saved model."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any, Protocol

from raft.core import distributed
from raft.data.chat.templates import ConversationTemplate
from raft.rollout.decoding.backend import Backend, NativeBackend
from raft.rollout.decoding.generate import NO_TOKEN, response_texts
from raft.rollout.decoding.rollout import rollout
from raft.rollout.parameters import GeneratedResponse, SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw, TurnDraw
from raft.rollout.samples import Sample
from raft.rollout.text_stream import TextStream


@dataclass(frozen=True)
class Running:
    """A backend that has its weights, with the responses per batch, and whether they may stream through slots."""

    backend: Backend
    batch_size: int
    may_stream: bool = True


class Model(Protocol):
    """Weights that can be put on a backend.

    Attributes:
        context: the most tokens of a prompt with its response.
    """

    @property
    def identity(self) -> str: ...
    @property
    def context(self) -> int: ...

    def start(self, width: int, num_samples: int) -> AbstractContextManager[Running]:
        """Be ready to sample ``num_samples`` rows of up to ``width`` tokens within this context; on all ranks."""
        ...


@dataclass(frozen=True)
class LiveModel:
    """A model that is in memory already; ``weights`` lends them, as ``Engine.generating`` does."""

    running: Running
    weights: Callable[[], AbstractContextManager[Any]]
    context: int
    identity: str = ""

    @contextmanager
    def start(self, width: int, num_samples: int) -> Iterator[Running]:
        """See :class:`Model`."""
        with self.running.backend.sampling_from(self.weights()):
            yield self.running


class ModelSampler:
    """See :class:`raft.rollout.samplers.interface.Sampler`. Prompts must be encoded with ``template``."""

    def __init__(self, template: ConversationTemplate, model: Model) -> None:
        self.template, self.model = template, model
        self._running: Running | None = None

    @property
    def identity(self) -> str:
        """That of the weights."""
        return self.model.identity

    @contextmanager
    def running(self, width: int, num_samples: int) -> Iterator[Running]:
        """Start the model, unless it runs already: within this context, calls of :meth:`sample` share one start."""
        before = self._running
        try:
            with nullcontext(before) if before else self.model.start(width, num_samples) as self._running:
                yield self._running
        finally:
            self._running = before

    def sample(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Sample]:
        """See :class:`raft.rollout.samplers.interface.Sampler`."""
        tokenizer, tokens = self.template.tokenizer, [prompt.context for prompt in prompts]
        params = params.for_model(tokenizer)

        def on_ended(i: int, one: GeneratedResponse) -> None:
            if draw.on_ended:
                texts = response_texts(one, params, tokenizer, prompts[i // k].tail)
                draw.on_ended(sample_of(draw.first_id + i, i // k, prompts[i // k], one, texts))

        with self.running(max(map(len, tokens)) + params.max_tokens, len(prompts) * k) as running:
            if isinstance(draw, TurnDraw):
                return self._next_turn(running.backend, prompts, params, draw)
            generated = rollout(
                running.backend,
                tokens,
                num_samples=k,
                sampling=params,
                rollout_batch_size=running.batch_size,
                may_stream=running.may_stream,
                **vars(draw) | {"on_ended": draw.on_ended and on_ended},
            )
        return make_samples(dict(enumerate(prompts)), generated, k, params, tokenizer, first_id=draw.first_id)

    def _next_turn(
        self, backend: Backend, prompts: Sequence[Prompt], params: SamplingParams, draw: TurnDraw
    ) -> list[Sample]:
        tokenizer, distinct = self.template.tokenizer, dict[tuple[int, ...], int]()
        rows = [distinct.setdefault(tuple(prompt.context), len(distinct)) for prompt in prompts]  # share their prefill
        if isinstance(backend, NativeBackend):
            backend.on_step = (
                _streaming(TextStream(tokenizer, params.stop, draw.on_text, prompts[0].tail)) if draw.on_text else None
            )
        generated = backend.generate([*map(list, distinct)], rows, draw.keys, params, draw.on_tokens)
        return [
            sample_of(i, i, prompt, one, response_texts(one, params, tokenizer, prompt.tail))
            for i, (prompt, one) in enumerate(zip(prompts, generated, strict=True))
        ]


def sample_of(
    sample_id: int, index: int, prompt: Prompt, one: GeneratedResponse, texts: tuple[str, str | None]
) -> Sample:
    """Join a response with its prompt and its texts: see :func:`raft.rollout.decoding.generate.response_texts`."""
    return Sample(
        sample_id, index, prompt, texts[0], one.tokens, one.finish_reason, logprobs=one.logprobs, as_sampled=texts[1]
    )


def _streaming(stream: TextStream) -> Callable[[Any], None]:
    def on_step(tokens: Any) -> None:
        if (token := int(tokens[0])) != NO_TOKEN:
            stream.add(token)

    return on_step


def make_samples(
    prompts: Mapping[int, Prompt],
    generated: Sequence[GeneratedResponse],
    num_samples: int,
    sampling: SamplingParams,
    tokenizer: Any,
    *,
    first_id: int = 0,
) -> list[Sample]:
    """Join the responses of a rollout, ``num_samples`` to each prompt, with their prompts; on all ranks together."""
    pairs = [*zip((number for number in prompts for _ in range(num_samples)), generated, strict=True)]
    texts = distributed.map_shares(
        lambda part: [response_texts(one, sampling, tokenizer, prompts[number].tail) for number, one in part], pairs
    )
    return [
        sample_of(sample_id, number, prompts[number], one, its)
        for sample_id, ((number, one), its) in enumerate(zip(pairs, texts, strict=True), first_id)
    ]

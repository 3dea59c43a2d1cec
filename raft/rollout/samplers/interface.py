"""The interface of a sampler (prompts in, samples out), and of sampling episodes turn by turn. Does not import torch.

The *journal* is the on-disk record of finished work, from which a run resumes. An *episode* is a conversation in which
tools or a user reply to the model. A *draw* describes one call of a sampler. A *local* model runs in this process, on a
*backend*: the built-in decoder or vLLM. A *text-only* sampler, such as an endpoint, returns texts without token IDs.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from raft.data.chat.templates import ConversationTemplate
from raft.rollout.generation import (
    Backend,
    GeneratedResponse,
    SamplingParams,
)
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample
from raft.runs.provenance import digest

PURPOSES = {"sampling": 0, "held_out": 1, "first_responses": 2, "second_try": 3}
"""The reasons for which a run samples. Each number is part of the seeds, so the purposes get independent samples."""
AS_SENT = "as_sent"
"""The key of a message that holds ``Sample.as_sent``, so that a sampler gets its own earlier turns back unchanged."""
UNLIMITED = 10**9  # tokens of context
EPISODES_AT_ONCE = 64  # episodes per chunk for a text-only sampler

Written = tuple[int, str, str]  # a response as text: the index of its prompt, the text, and the finish reason
Texts = tuple[str, str | None]  # a sample's response and as_sampled, from response_texts

_NO_ANSWER = "no answer"


@dataclass(frozen=True)
class Draw:
    """The identity and options of one sampling call. The identity decides its random numbers and its journal name.

    Attributes:
        purpose: a key of ``PURPOSES``, such as ``sampling`` or ``held_out``.
        first_id: the ID of the first sample. Calls with different IDs get different random numbers.
        attempt: distinguishes calls that use the same random numbers, such as the evaluations of a run.
        on_ended: a sampler may call it with each sample of this rank as soon as that sample has ended.
        numbers: if given, one number per sample, which replaces that sample's ID in its seed: see :meth:`key`.
        max_batch_size: limits the responses that a local model decodes together, as for unusually long prompts.
        notes_exits: whether a local model records likely alternative tokens: see ``raft.rollout.generation.Exit``.
        beginnings: forced first tokens of each prompt's response, only for a local model. They count towards
            ``max_tokens``, but the context must still hold the prompt, the beginning and ``max_tokens`` more tokens.
    """

    seed: int = 0
    purpose: str = "sampling"
    iteration: int = 0
    first_id: int = 0
    attempt: str = ""
    on_ended: Callable[[Sample], None] | None = field(default=None, compare=False, kw_only=True)
    numbers: tuple[int, ...] = field(default=(), kw_only=True)
    max_batch_size: int = field(default=UNLIMITED, kw_only=True)
    notes_exits: bool = field(default=False, kw_only=True)
    beginnings: tuple[tuple[int, ...], ...] = field(default=(), kw_only=True)

    def key(self, number: int) -> Sequence[int]:
        """Return the seed of a sample's random numbers; ``number`` counts from 0 in this draw.

        With seed 42, purpose "held_out", iteration 3 and first_id 100, number 5 gives [42, 1, 3, 105].
        """
        sample_number = self.numbers[number] if self.numbers else self.first_id + number
        return [self.seed, PURPOSES[self.purpose], self.iteration, sample_number]

    @property
    def name(self) -> str:
        """The name of the call in the journal, such as "sampling/3//100" without an attempt. It is unique in a run."""
        name = f"{self.purpose}/{self.iteration}/{self.attempt}"
        if self.first_id:
            name += f"/{self.first_id}"
        return name


@dataclass(frozen=True)
class TurnDraw(Draw):
    """The draw of :meth:`Sampler.next_turn`, in which every conversation has its own seed.

    Attributes:
        keys: the seed of each conversation's turn.
        choices: each conversation's index among the k samples of its prompt.
        turn: the number of answers that the sampler has already given in these conversations.
        on_tokens: called with the number of new tokens, for a progress bar.
        on_text: called with each new piece of a single conversation's answer, if the sampler can stream.
    """

    keys: Sequence[Sequence[int]] = ()
    choices: Sequence[int] = (0,)
    turn: int = 0
    on_tokens: Callable[[int], None] = lambda num_tokens: None
    on_text: Callable[[str], None] | None = None

    def key(self, number: int) -> Sequence[int]:
        return list(self.keys[number])


@dataclass(frozen=True)
class EpisodeSetup:
    """The batch size, journal identity and backend with which a sampler plays episodes.

    Attributes:
        size: maximum concurrent episodes.
        identity: JSON values that are added to each episode's journal key.
        backend: the backend of a local model; None for a text-only sampler.
        may_stream: whether new episodes may start as others end.
    """

    size: int
    identity: list[Any]
    backend: Backend | None = None
    may_stream: bool = False


class Sampler:
    """A source of responses to prompts: a model, an endpoint, a data column, or any of them playing episodes.

    A sampler defines ``identity`` and :meth:`sample`. The defaults of all other members suit a text-only sampler, which
    has no tokenizer and no weights. Commands use only these members, and never check a sampler's class.

    Attributes:
        identity: changes when the sampler's answers would change. A resumed run compares it.
        template: the template that encodes the prompts and samples. None for a text-only sampler.
        context: maximum tokens of prompt and response.
        base_model: the path or hub name of the full model, or of an adapter's base. Empty without a local model.
        is_recorded: whether the answers exist already, so that another temperature or length cannot change them.
        warns_of_missing_answers: whether the sampler warns of unanswered prompts itself, so a command can continue.
        may_ask_again: whether a cut-off response can be requested again with a higher limit, as at an endpoint.
    """

    identity: str
    template: ConversationTemplate | None = None
    context: int = UNLIMITED
    base_model: str = ""
    is_recorded: bool = False
    warns_of_missing_answers: bool = False
    may_ask_again: bool = False

    def sample(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Sample]:
        """Return k samples for each prompt, in the order of the prompts. All ranks call this, and get every sample.

        A sample's ``prompt_index`` is the place of its prompt in ``prompts``. IDs count from ``draw.first_id``. A
        sampler that reads a data column returns as many answers as that column has, and an endpoint as many as it got.
        """
        raise NotImplementedError

    def next_turn(self, conversations: Sequence[Prompt], params: SamplingParams, draw: TurnDraw) -> list[Sample]:
        """Return one answer to each conversation, as in a chat or an episode.

        Only this rank has these conversations. A sampler must override this method if its :meth:`sample` waits for
        other ranks or uses the journal.
        """
        return self.sample(conversations, 1, params, draw)

    def responses_per_prompt(self, prompts: Sequence[Prompt], wanted: int) -> int:
        """Return the k to call :meth:`sample` with, if the user asks for ``wanted`` responses to each prompt."""
        return wanted

    def check_tokenizer(self) -> None:
        """Raise UserError if the sampler's tokenizer does not match its model."""

    def check_prompts(self, prompts: Sequence[Prompt]) -> None:
        """Raise UserError if the sampler cannot answer these prompts."""

    def running(self, width: int, num_samples: int) -> AbstractContextManager[object]:
        """Keep the weights loaded within this context, so that several calls of :meth:`sample` share them.

        Args:
            width: maximum tokens of prompt and response.
            num_samples: maximum samples per call.
        """
        return nullcontext()

    @property
    def language_model(self) -> Any:
        """The sampler's transformers model within :meth:`running`; None if the sampler has no such model."""
        return None

    @contextmanager
    def ready_for_episodes(self, prompts: Sequence[Prompt], width: int, num_episodes: int) -> Iterator[EpisodeSetup]:
        """Start the sampler for episodes of up to ``width`` tokens, and yield the settings with which to play them."""
        # ``guided`` are the messages with extra context for sampling, if any, and ``extra`` are the other columns.
        prompts_digest = digest([prompt.guided or prompt.messages, prompt.extra] for prompt in prompts)
        yield EpisodeSetup(EPISODES_AT_ONCE, [self.identity, prompts_digest])

    def draw_for_candidates(self, draw: Draw, name: str) -> Draw:
        """Adapt a draw for ``--candidates``, where this sampler's responses compete with those of the policy.

        ``name`` distinguishes this sampler from the others of that flag.
        """
        return draw

    def asking(
        self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw
    ) -> AbstractContextManager[None]:
        """Prepare a later call of :meth:`sample` in the background within this context, while the policy samples."""
        return nullcontext()


class _WithDefaults(Sampler):
    """A wrapper that adds the default members to an object with only ``identity``, ``template`` and ``sample``."""

    def __init__(self, plain: Any) -> None:
        self.plain = plain
        self.identity = plain.identity
        self.template = plain.template

    def sample(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Sample]:
        samples: list[Sample] = self.plain.sample(prompts, k, params, draw)
        return samples


def as_sampler(sampler: object) -> Sampler:
    """Accept a sampler whose class does not inherit from :class:`Sampler`."""
    if isinstance(sampler, Sampler):
        return sampler
    return _WithDefaults(sampler)


def sample_of(sample_id: int, index: int, prompt: Prompt, response: GeneratedResponse, texts: Texts) -> Sample:
    """Join a backend's response with its prompt, which has the index ``index``, and with its decoded texts."""
    text, as_sampled = texts
    sample = Sample(sample_id, index, prompt, text, response.tokens, response.finish_reason, as_sampled=as_sampled)
    sample.logprobs, sample.exits = response.logprobs, response.exits
    return sample


def text_samples(written: Sequence[Written], prompts: Sequence[Prompt], draw: Draw, source: str) -> list[Sample]:
    """Join texts with their prompts, as samples without tokens."""
    return [
        Sample(sample_id, index, prompts[index], text, finish_reason=reason, source=source)
        for sample_id, (index, text, reason) in enumerate(written, draw.first_id)
    ]


def count_missing_as_wrong(samples: Sequence[Sample]) -> None:
    """Mark the placeholders that :func:`first_sample_per_prompt` adds for unanswered prompts as wrong.

    Otherwise a sampler could improve its accuracy by not answering. Nothing changes if no sample was checked.
    """
    if any(sample.correct is not None for sample in samples):
        for sample in samples:
            if sample.discarded == _NO_ANSWER:
                sample.correct = False


def first_sample_per_prompt(samples: Sequence[Sample], prompts: Sequence[Prompt]) -> list[Sample]:
    """Take the first sample of each prompt. A prompt without a sample gets an empty response that is discarded."""
    first_samples: dict[int, Sample] = {}
    for sample in samples:
        first_samples.setdefault(sample.prompt_index, sample)
    for index, prompt in enumerate(prompts):
        if index not in first_samples:
            first_samples[index] = Sample(index, index, prompt, "", finish_reason="length", discarded=_NO_ANSWER)
    return [first_samples[index] for index in range(len(prompts))]


@dataclass(frozen=True)
class TurnRequest:
    """A request for the next turn of an episode.

    Attributes:
        number: the episode's number.
        prompt: the conversation so far.
        key: the seed of the turn. After the first turn, its last item is the episode's remaining token budget.
        choice: the episode's index among the episodes of its prompt.
        turn: the number of answers that the episode already has; 0 for its first turn.
        known: the turn's tokens, if the episode finished before a resume and is only replayed.
    """

    number: int
    prompt: Prompt
    key: Sequence[int]
    choice: int = 0
    turn: int = 0
    known: Sequence[int] | None = None


class TurnSampler(Protocol):
    """A sampler of the turns of several episodes, to which new turns can be added while others are being sampled.

    :class:`Rounds` works with any sampler, by sending the whole conversation for every turn.
    ``raft.rollout.decoding.turn_slots.TurnSlots`` keeps each conversation's KV cache instead.

    Attributes:
        is_busy: whether a requested turn has not ended.
    """

    @property
    def is_busy(self) -> bool: ...

    def ask(self, turns: Sequence[TurnRequest], finished: Sequence[int], *, is_last: bool) -> None:
        """Start turns, and forget the ``finished`` episodes; ``is_last`` if no new episode will follow."""

    def advance(self) -> dict[int, Sample | None]:
        """Sample some steps. Return the ended turns by episode number, with None for an unanswered or replayed turn."""


class LaterTurn(SamplingParams):
    """Sampling parameters for turns after the first.

    Each episode has a different number of tokens left, but a batch has only one set of parameters. A turn's length
    limit therefore travels as the last item of its seed, ``TurnRequest.key``.
    """

    @classmethod
    def after(cls, params: SamplingParams) -> LaterTurn:
        """Return ``params`` for later turns, in which ``min_tokens`` does not apply."""
        return cls(**vars(replace(params, min_tokens=0)))

    def limit(self, random_key: Sequence[int]) -> int:
        return random_key[-1]


class Rounds:
    """The implementation of :class:`TurnSampler` for any sampler: one batch per turn index, each sampled to its end."""

    def __init__(self, sampler: Sampler, params: SamplingParams, on_tokens: Callable[[int], None]) -> None:
        self.sampler, self.params, self.on_tokens = sampler, params, on_tokens
        self._waiting: list[TurnRequest] = []

    @property
    def is_busy(self) -> bool:
        """See :class:`TurnSampler`."""
        return bool(self._waiting)

    def ask(self, turns: Sequence[TurnRequest], finished: Sequence[int], *, is_last: bool) -> None:
        """See :class:`TurnSampler`."""
        self._waiting += turns

    def advance(self) -> dict[int, Sample | None]:
        """See :class:`TurnSampler`."""
        waiting, self._waiting = self._waiting, []
        ended: dict[int, Sample | None] = {}
        for turn in sorted({request.turn for request in waiting}):
            batch = [request for request in waiting if request.turn == turn]
            keys, choices = [request.key for request in batch], [request.choice for request in batch]
            draw = TurnDraw(keys=keys, choices=choices, turn=turn, on_tokens=self.on_tokens)
            params = LaterTurn.after(self.params) if turn else self.params
            answers = self.sampler.next_turn([request.prompt for request in batch], params, draw)
            first_answer = {answer.prompt_index: answer for answer in reversed(answers)}  # reversed: the first wins
            ended |= {request.number: first_answer.get(i) for i, request in enumerate(batch)}
        return ended

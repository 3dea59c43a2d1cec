"""Sample multi-turn episodes: the sampler writes a turn, tools or the user's function reply, and the sampler continues.

:class:`Episodes` wraps a sampler, :class:`Scheduler` plays the episodes of one rank, and :class:`RunningEpisode` is the
state of one episode. A local model continues its own tokens, and a text-only sampler gets the conversation so far.

* The *agent* is the user's code: tools, environments and the reply function. An *answer* is a turn of the sampler, and
  a *reply* is a turn of the agent.
* Episodes run in fixed batches (*chunks*), or as a *stream*, in which a new episode starts whenever another ends.
* A *slot* is a row of the decoding batch that keeps its episode's KV cache between turns.
* The *journal* stores each finished *unit* of work, a chunk or one episode of a stream, so that a run can resume. A
  resumed stream *replays* its finished episodes without the model, so that the others get the same slots as before.
* A *draw* identifies one sampling call, and gives each episode its seed.
"""

import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from typing import Any

from raft.core import distributed, signals
from raft.core.errors import UserError
from raft.core.memory import half_after_oom, is_out_of_memory
from raft.data.chat.sampled_responses import called_in_text
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.tool_calls import Call, schemas_of
from raft.data.messages import PREFILL, Message
from raft.models.config_json import crosses_rope_switch
from raft.rollout.decoding.rollout import Chunk, in_sample_order, plan_chunks, share_of_rank, shared_chunks
from raft.rollout.decoding.turn_slots import TurnSlots
from raft.rollout.discards import REJECTED, UNREAD, abort_reason, warn_of_aborted
from raft.rollout.episodes.agent import Agent, Session, StartAgain
from raft.rollout.generation import Backend, SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import (
    AS_SENT,
    Draw,
    EpisodeSetup,
    Rounds,
    Sampler,
    TurnDraw,
    TurnRequest,
    TurnSampler,
    as_sampler,
)
from raft.rollout.samples import POLICY, Episode, Sample, Turn, turns_as_json, turns_from_json
from raft.runs.journal import Units

RESET_TOKENS = 1024  # tokens that reset() may add to the longest prompt, if no flag sets a limit
PATIENCE = 0.25  # seconds that sampling pauses for replies. Once a reply has taken longer, it makes no more pauses.
Record = list[Any] | None  # an episode as the journal stores it; None if the sampler gave no answer
OnTokens = Callable[[int], None]
Replay = deque[TurnRequest]  # the remaining turns of an episode that finished before a resume
PendingReply = Future[list[Turn]]


def with_episodes(sampler: Sampler, agent: Agent | None, max_prompt_length: int | None = None) -> Sampler:
    """Return a sampler of episodes; without an agent, the sampler itself."""
    return Episodes(sampler, agent, max_prompt_length) if agent else sampler


@dataclass(frozen=True)
class _SamplingCall:
    """One call of :class:`Episodes`, which plays k episodes for each prompt. Episode i belongs to prompt ``i // k``.

    Attributes:
        limit: maximum tokens of a prompt, including the text that an environment's ``reset`` returns.
        slots: the backend that keeps the KV cache of the episodes between turns; None if every turn is encoded again.
        streams: whether new episodes start as others end.
    """

    prompts: Sequence[Prompt]
    k: int
    params: SamplingParams
    draw: Draw
    setup: EpisodeSetup
    limit: int
    slots: Backend | None = None
    streams: bool = False

    def prompt(self, number: int) -> Prompt:
        return self.prompts[number // self.k]

    def report(self, number: int, record: Record) -> None:
        """Pass an episode that has ended to ``draw.on_ended``."""
        if record and self.draw.on_ended:
            self.draw.on_ended(_from_record(record, self.draw.first_id + number, number // self.k, self.prompt(number)))

    def samples(self, records: Sequence[Record]) -> list[Sample]:
        """Convert the records of all episodes, and skip those without an answer."""
        samples: list[Sample] = []
        for number, record in enumerate(records):
            if record:
                sample_id = self.draw.first_id + len(samples)
                samples.append(_from_record(record, sample_id, number // self.k, self.prompt(number)))
        warn_of_aborted(samples)
        return samples


class Episodes(Sampler):
    """A sampler that wraps another sampler and returns whole episodes. Prompts must include their tool schemas.

    Args:
        max_prompt_length: maximum tokens of a prompt, including the text that ``reset`` returns.
    """

    def __init__(self, sampler: Sampler, agent: Agent, max_prompt_length: int | None = None) -> None:
        self.sampler = as_sampler(sampler)
        self.agent = agent
        self.max_prompt_length = max_prompt_length
        self.identity = self.sampler.identity
        self.template = self.sampler.template
        self.context = self.sampler.context

    def sample(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Sample]:
        """See :meth:`Sampler.sample`. A prompt that the sampler does not answer has no episode."""
        contexts = [prompt.context for prompt in prompts]
        with self._sampling_call(prompts, k, params, draw) as call:
            call = self._with_slots(call)
            chunk_size = 1 if call.streams else call.setup.size
            chunks = plan_chunks([len(context) for context in contexts], k, chunk_size)
            identity = [*call.setup.identity, "episodes"]
            with shared_chunks(chunks, contexts, call.params, draw, identity) as (units, on_tokens):
                if call.streams:
                    self._play_stream(call, chunks, units, on_tokens)
                else:
                    self._play_chunks(call, chunks, units, on_tokens)
        return call.samples(in_sample_order(chunks, units.results))

    def next_turn(self, conversations: Sequence[Prompt], params: SamplingParams, draw: TurnDraw) -> list[Sample]:
        """See :meth:`Sampler.next_turn`. The answer to a conversation is a whole episode."""
        numbers = range(len(conversations))
        with self._sampling_call(conversations, 1, params, draw) as call:
            records = dict(self._play(call, numbers, draw.on_tokens, known={}))
        return call.samples([records[number] for number in numbers])

    def draw_for_candidates(self, draw: Draw, name: str) -> Draw:
        """See :meth:`Sampler.draw_for_candidates`.

        If one sampler of ``--candidates`` yields no episode, the next has the same first ID. The journal therefore
        needs the name too.
        """
        return replace(draw, attempt=name)

    @contextmanager
    def _sampling_call(
        self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw
    ) -> Iterator[_SamplingCall]:
        """Start the sampler once for all turns."""
        if self.template:
            params = params.for_model(self.template.tokenizer)
        limit = max((len(prompt.context) for prompt in prompts), default=0)
        if self.agent.factories:  # there are environments, whose reset() may lengthen a prompt
            requested = self.max_prompt_length or limit + RESET_TOKENS
            limit = max(limit, min(requested, self.context - params.max_tokens))
        with self.sampler.ready_for_episodes(prompts, limit + params.max_tokens, len(prompts) * k) as setup:
            yield _SamplingCall(prompts, k, params, draw, setup, limit)

    def _with_slots(self, call: _SamplingCall) -> _SamplingCall:
        """Use the slots of the sampler's backend, if it has them on every rank. All ranks call this."""
        backend = call.setup.backend
        if backend is None:
            return call
        if not all(distributed.all_gather(backend.model is not None and backend.streams())):
            return call
        # LongRoPE needs separate batches for short and long rows.
        if crosses_rope_switch(backend.model.config, call.limit + call.params.max_tokens):
            return call
        exceeds_slots = len(call.prompts) * call.k > call.setup.size
        # Reward functions that read the environments need a whole chunk at a time, which rules out streaming.
        streams = call.setup.may_stream and exceeds_slots and not self.agent.scorers
        return replace(call, slots=backend, streams=streams)

    def _play_chunks(self, call: _SamplingCall, chunks: Sequence[Chunk], units: Units, on_tokens: OnTokens) -> None:
        """Take one chunk after the other, and journal each when all of its episodes have ended."""
        for unit in units:
            numbers = chunks[unit].sample_ids
            records = dict(self._play(call, numbers, on_tokens, known={}))
            units.finish(unit, [records[number] for number in numbers])

    def _play_stream(self, call: _SamplingCall, chunks: Sequence[Chunk], units: Units, on_tokens: OnTokens) -> None:
        """Play this rank's share of the episodes, and journal each when it ends. Every chunk is one episode."""
        # Map each episode's number to its unit in the journal. The two can differ, since chunks are sorted by length.
        unit_of = {chunks[unit].sample_ids[0]: unit for unit in share_of_rank(len(chunks), call.k)}
        known = {}  # the turns of the episodes that the journal already has. A replay needs no sample ID or index.
        for number, unit in unit_of.items():
            if unit in units.known:
                (record,) = units.known[unit]
                known[number] = _replayed_turns(number, _from_record(record, 0, 0, call.prompt(number)))
        for number, record in self._play(call, list(unit_of), on_tokens, known):
            units.finish(unit_of[number], [record])

    def _play(
        self, call: _SamplingCall, numbers: Sequence[int], on_tokens: OnTokens, known: Mapping[int, list[TurnRequest]]
    ) -> Iterator[tuple[int, Record]]:
        """Play episodes on this rank, and yield the number and record of each. Halves the slots on OOM.

        Args:
            known: the turns of episodes that finished before a resume. They are replayed only to occupy their slots.
        """
        remaining = dict.fromkeys(numbers)  # an ordered set
        while any(number not in known for number in remaining):  # repeats only after an OOM or StartAgain
            size = min(call.setup.size, len(numbers))
            if call.slots:
                size = min(size, call.slots.max_rows)
            try:
                for records in self._attempt(call, list(remaining), size, on_tokens, known):
                    for number, record in records.items():
                        del remaining[number]
                        yield number, record
                    for number, record in records.items():
                        call.report(number, record)
                return
            except StartAgain:  # the user's code needs the main thread; this happens at most once
                continue
            except (MemoryError, RuntimeError) as error:
                if call.slots is None or size == 1 or not is_out_of_memory(error):
                    raise
            call.slots.max_rows = half_after_oom(size, "episodes")  # after except, whose traceback holds the tensors

    def _attempt(
        self,
        call: _SamplingCall,
        numbers: Sequence[int],
        size: int,
        on_tokens: OnTokens,
        known: Mapping[int, list[TurnRequest]],
    ) -> Iterator[dict[int, Record]]:
        """Play ``size`` episodes at a time. Yield their records as they end in a stream, and otherwise all together."""
        turn_sampler: TurnSampler = Rounds(self.sampler, call.params, on_tokens)
        patience: float | None = PATIENCE
        if self.template and call.slots:
            width = call.limit + call.params.max_tokens
            turn_sampler = TurnSlots(call.slots.model, self.template.tokenizer, call.params, size, width, on_tokens)
        elif self.template:
            # A local model without slots waits for all replies, since each late reply would need its own small batch.
            patience = None

        schedule = Scheduler(self.agent, self.template, turn_sampler, partial(self._start, call), size, patience)
        ended: dict[int, RunningEpisode] = {}
        for just_ended in schedule(numbers, known):
            ended |= just_ended
            if ended and (call.streams or len(ended) == len(numbers)):
                records = self._finish({number: ended[number] for number in numbers if number in ended})
                yield records
                ended = {}
            if call.streams and signals.requested():  # the run was asked to stop
                break

    def _start(self, call: _SamplingCall, number: int) -> RunningEpisode:
        """Create the environment of an episode, and add the text of its ``reset`` to the prompt."""
        prompt, key = call.prompt(number), call.draw.key(number)
        session, text = self.agent.start(prompt)
        if text:
            prompt = prompt.extended(text, self.template)
            if len(prompt.context) > call.limit:
                remedy = " Raise --prompt_max_length." if call.limit == self.max_prompt_length else ""
                raise UserError(
                    f"--environment: {prompt.source} has {len(prompt.context)} tokens with the text of reset, "
                    f"expected at most {call.limit}.{remedy}"
                )
        return RunningEpisode(prompt, session, key, number % call.k, call.params.limit(key))

    def _finish(self, episodes: Mapping[int, RunningEpisode]) -> dict[int, Record]:
        """Ask for the rewards that need the environments, close the sessions, and return the records."""
        played = {number: episode for number, episode in episodes.items() if episode.turns}
        samples = [episode.as_sample(self.agent.reward(episode.session)) for episode in played.values()]
        environments = [episode.session.environment for episode in played.values()]
        scores = {}  # by the key of a reward function: one score per played episode
        if played:
            for key, scorer in self.agent.scorers.items():
                scores[key] = scorer([sample.as_candidate() for sample in samples], environments)
        for episode in episodes.values():
            episode.session.close()

        records: dict[int, Record] = dict.fromkeys(episodes)  # an episode without any turn keeps None
        for index, number in enumerate(played):
            episode_scores = {key: values[index] for key, values in scores.items()}
            records[number] = _as_record(samples[index], episode_scores, with_prompt=bool(self.agent.factories))
        return records


@dataclass
class Scheduler:
    """The schedule of one rank's episodes: the sampler writes turns for some episodes while tools reply to others.

    Fast replies rejoin the batch at steps that depend only on the lengths of the turns, so that a run is reproducible.
    A slow reply rejoins whenever it arrives, and the other episodes do not wait for it.

    Attributes:
        turns: samples the turns.
        start: creates the episode with a given number.
        size: maximum concurrent episodes.
        patience: see ``PATIENCE``; None: the sampler waits for all replies.
    """

    agent: Agent
    template: ConversationTemplate | None
    turns: TurnSampler
    start: Callable[[int], RunningEpisode]
    size: int
    patience: float | None = PATIENCE

    def __call__(
        self, numbers: Sequence[int], known: Mapping[int, list[TurnRequest]]
    ) -> Iterator[dict[int, RunningEpisode]]:
        """Yield the episodes that have ended, by number, in every step of the schedule.

        Args:
            known: the turns of episodes that finished before a resume. They are replayed, and not yielded.
        """
        waiting = deque(numbers)
        running: dict[int, RunningEpisode | Replay] = {}
        replies: dict[int, PendingReply | None] = {}  # for each episode whose turn has ended; None: nothing replies
        requests: list[TurnRequest] = []
        finished: list[int] = []
        with self.agent.sessions.answering() as submit:
            while waiting or running:
                # 1. Start waiting episodes while there is room.
                while waiting and len(running) < self.size:
                    number = waiting.popleft()
                    if number in known:
                        running[number] = replay = deque(known[number])
                        requests.append(replay.popleft())
                    else:
                        running[number] = episode = self.start(number)
                        requests.append(episode.request(number))

                # 2. Sample for a while, and start the reply to each turn that has ended.
                self.turns.ask(requests, finished, is_last=not waiting)
                answers = self.turns.advance() if self.turns.is_busy else {}
                for number, answer in answers.items():
                    replies[number] = self._start_reply(running[number], answer, submit)
                pending = [reply for reply in replies.values() if reply]
                self._wait(pending, is_idle=len(pending) == len(replies))

                # 3. Each episode whose reply has arrived, or that needs none, requests its next turn or ends.
                requests, finished = [], []
                for number in sorted(number for number, reply in replies.items() if reply is None or reply.done()):
                    if request := self._next_request(number, running[number], replies.pop(number)):
                        requests.append(request)
                    else:
                        finished.append(number)
                ended = {number: running.pop(number) for number in finished}
                yield {number: episode for number, episode in ended.items() if isinstance(episode, RunningEpisode)}

    def _start_reply(
        self, episode: RunningEpisode | Replay, answer: Sample | None, submit: Callable[..., PendingReply]
    ) -> PendingReply | None:
        """Add the sampler's answer to its episode. Start the tools or the user's function, if any must reply."""
        if not (answer and isinstance(episode, RunningEpisode)):
            return None
        episode.add_answer(answer, self.template)
        if episode.turns[-1].calls or self.agent.reply:
            return submit(partial(self._reply, episode))
        return None

    def _reply(self, episode: RunningEpisode) -> list[Turn]:
        """Run the tool calls of an episode's last turn, or get the user's reply. An empty list ends the episode."""
        results = self.agent.sessions.results(episode.session, episode.turns[-1].calls)
        if results or episode.finish_reason == "length":
            return results
        return self.agent.replies(episode.session, episode.messages, episode.prompt.extra)

    def _wait(self, replies: Sequence[PendingReply], *, is_idle: bool) -> None:
        """Wait up to ``patience`` for all replies. If there is nothing else to do, then wait for the first reply.

        Args:
            is_idle: whether every episode whose turn has ended is waiting for a reply.
        """
        if wait(replies, self.patience).not_done:
            self.patience = 0.0  # some replies are slow, so later steps do not pause for them
            if is_idle and not self.turns.is_busy:
                wait(replies, return_when=FIRST_COMPLETED)
                time.sleep(0.01)  # replies that started together often end together, and can share a forward pass

    def _next_request(
        self, number: int, episode: RunningEpisode | Replay, reply: PendingReply | None
    ) -> TurnRequest | None:
        """Return the request for an episode's next turn, or None if the episode has ended."""
        if not isinstance(episode, RunningEpisode):  # a replay, which is the queue of its remaining turns
            return episode.popleft() if episode else None
        if reply is None:  # nothing replies to the last turn
            return None
        # This call also appends the replies to the episode.
        continues = episode.continues(reply.result(), self.template, self.agent.config.max_turns)
        return episode.request(number) if continues else None


@dataclass
class RunningEpisode:
    """An episode in progress; ``mask`` is true for those of its ``tokens`` that the model wrote.

    Attributes:
        key: the seed of its first turn.
        choice: its index among the episodes of its prompt.
        budget: maximum tokens after the prompt, replies included.
    """

    prompt: Prompt
    session: Session
    key: Sequence[int]
    choice: int
    budget: int
    tokens: list[int] = field(default_factory=list)
    mask: list[bool] = field(default_factory=list)
    turns: list[Turn] = field(default_factory=list)
    answers: dict[int, Sample] = field(default_factory=dict)  # the sampler's answers, by their index in turns
    finish_reason: str = "eos"
    aborted: str | None = None

    @property
    def last(self) -> Sample | None:
        """The sampler's last turn."""
        return next(reversed(self.answers.values()), None)

    @property
    def messages(self) -> list[Message]:
        """The whole conversation."""
        return [*self.prompt.messages, *(turn.as_message() for turn in self.turns)]

    def as_prompt(self) -> Prompt:
        """Return the conversation so far as the prompt of the next turn."""
        prompt = self.prompt
        # An endpoint needs some fields of its earlier messages back, such as its IDs of tool calls.
        sent = {i: {AS_SENT: answer.as_sent} for i, answer in self.answers.items() if answer.as_sent}
        turns = (turn.as_message() | sent.get(i, {}) for i, turn in enumerate(self.turns))
        messages = (*(prompt.guided or prompt.messages), *turns)  # guided: with extra context for sampling only
        tail = prompt.tail or ""  # the template's text after the last message
        if self.turns:  # only the first answer has a prefilled start, a text that the prompt dictates
            tail = tail.removesuffix(prompt.messages[-1].get(PREFILL, ""))
        return replace(
            prompt, messages=messages, tokens=[*prompt.context, *self.tokens], tail=tail, guided=(), guided_tokens=None
        )

    def extend(self, tokens: Sequence[int], *, is_sampled: bool) -> None:
        """Append tokens. ``is_sampled`` is true for the model's tokens, and false for tool results and user replies."""
        self.tokens += tokens
        self.mask += [is_sampled] * len(tokens)

    def as_sample(self, reward: float | None) -> Sample:
        """Convert the finished episode to a sample."""
        answer = next((turn.content for turn in reversed(self.turns) if turn.role == "assistant"), "")
        # Keep the reasoning that the sampler returned outside a turn's text.
        separate_thoughts = {
            i: sampled.reading.thoughts for i, sampled in self.answers.items() if not self.turns[i].reading.thoughts
        }
        thoughts = {i: text for i, text in separate_thoughts.items() if text}
        episode = Episode(tuple(self.turns), self.mask, self.session.num_failed_calls, reward, thoughts=thoughts)
        source = self.last.source if self.last else POLICY
        # The last turn's unstripped text applies only if parsing its tool calls has not changed the answer.
        as_sampled = self.last.as_sampled if self.last and self.last.response == answer else None
        sample = Sample(0, 0, self.prompt, answer, self.tokens, self.finish_reason, source=source, episode=episode)
        return replace(sample, as_sampled=as_sampled, aborted=self.aborted)

    def request(self, number: int) -> TurnRequest:
        """Return the request for the next turn."""
        turn = len(self.answers)
        # A later turn's seed ends with the remaining token budget, which the sampler reads as its length limit.
        # With a budget of 500 and 120 tokens so far, the second turn has the key [*self.key, 1, 380].
        key = [*self.key, turn, self.budget - len(self.tokens)] if turn else self.key
        return TurnRequest(number, self.as_prompt(), key, self.choice, turn)

    def add_answer(self, answer: Sample, template: ConversationTemplate | None) -> None:
        """Add a turn that the sampler wrote. The tool calls of a truncated turn are dropped."""
        self.finish_reason, self.aborted = answer.finish_reason, answer.aborted
        messages = self.prompt.messages
        prefill = "" if self.turns else messages[-1].get(PREFILL, "")  # the first answer's start, if the prompt has it
        content, calls = "", list[Call]()  # these stay empty if parsing fails
        with self._aborting(UNREAD):
            content, calls = _text_and_calls(answer, messages, prefill, template)
        if calls and answer.finish_reason != "length":
            turn = Turn(content.removeprefix(prefill.strip()).lstrip(), tuple(calls))
        else:
            turn = Turn(answer.response)
        self.answers[len(self.turns)] = answer
        self.turns.append(turn)
        self.extend(answer.response_tokens, is_sampled=True)

    @contextmanager
    def _aborting(self, cause: str) -> Iterator[None]:
        """Abort only this episode on an error. Parsers and templates can raise any exception on unexpected text."""
        try:
            yield
        except Exception as error:
            self.finish_reason, self.aborted = "length", abort_reason(cause, error)

    def continues(self, replies: Sequence[Turn], template: ConversationTemplate | None, max_turns: int) -> bool:
        """Append the replies. Return whether the episode continues: there are replies, and no limit is reached."""
        if not replies:
            return False
        tokens, messages = list[int](), [turn.as_message() for turn in replies]
        if template and self.last:
            # Encode the replies as the template writes them between two answers. The text of earlier answers is left
            # out, because a stray tag in it could hide their calls.
            turns = [(Turn("", turn.calls) if turn.role == "assistant" else turn).as_message() for turn in self.turns]
            with self._aborting(REJECTED):
                tokens = template.tool_turns.between(
                    [*self.prompt.messages, *turns], messages, self.last.response_tokens
                )
        self.turns += replies
        is_out_of_turns = len(self.answers) == max_turns
        is_out_of_tokens = len(self.tokens) + len(tokens) >= self.budget
        if self.aborted or is_out_of_turns or is_out_of_tokens:
            self.finish_reason = "length"
            return False
        self.extend(tokens, is_sampled=False)
        return True


def _text_and_calls(
    answer: Sample, messages: Sequence[Message], prefill: str, template: ConversationTemplate | None
) -> tuple[str, list[Call]]:
    """Parse the tool calls of an answer to the prompt ``messages``, and return them with the text around them."""
    if template:  # a local model, whose tokens are parsed
        return template.tool_turns.read(messages, answer.response_tokens, answer.prompt.tail, prefill)
    schemas = schemas_of(messages)
    if not schemas:  # the prompt offers no tools
        return "", []
    # An endpoint may have parsed the calls already. Otherwise, search the text.
    called = answer.called_in_tokens or called_in_text(prefill + answer.response, schemas)
    return (called.content, [*called.calls]) if called else ("", [])


def _replayed_turns(number: int, sample: Sample) -> list[TurnRequest]:
    """Rebuild the turns of a finished episode, so that on resume it occupies its slot for the same steps as before.

    Each run of sampled tokens is a turn: the loss mask [1, 1, 0, 0, 1] gives a turn of two tokens and a turn of one.
    """
    turns, end, tokens = list[TurnRequest](), 0, sample.response_tokens
    for is_sampled, run in groupby(sample.loss_mask):
        start, end = end, end + len([*run])
        if is_sampled:
            prompt = replace(sample.prompt, tokens=[*sample.prompt.context, *tokens[:start]], guided_tokens=None)
            unused_seed = [0]
            turns.append(TurnRequest(number, prompt, unused_seed, turn=len(turns), known=tokens[start:end]))
    return turns


def _as_record(sample: Sample, scores: dict[str, Any], *, with_prompt: bool) -> list[Any]:
    """Convert an episode to its journal record. The keys are part of the on-disk format of runs."""
    episode, prompt = sample.episode, sample.prompt
    assert episode is not None
    record: dict[str, Any] = {"turns": turns_as_json(episode.turns), "mask": episode.loss_mask}
    record |= {"answer": sample.response, "failed": episode.num_failed_calls}
    if with_prompt:  # an environment's reset may have added text
        record |= {"messages": prompt.messages, "prompt_tokens": prompt.tokens}
    record |= {"reward": episode.reward, "scores": scores}
    if sample.source != POLICY:
        record["source"] = sample.source
    if sample.as_sampled is not None:
        record["as_sampled"] = sample.as_sampled
    if episode.thoughts:
        record["thoughts"] = [*episode.thoughts.items()]
    if sample.aborted:
        record["aborted"] = sample.aborted
    return [sample.response_tokens, sample.finish_reason, record]


def _from_record(value: Sequence[Any], sample_id: int, prompt_index: int, prompt: Prompt) -> Sample:
    """Undo :func:`_as_record`."""
    tokens, finish_reason, record = value
    if "messages" in record:  # with the text of reset
        prompt = replace(prompt, messages=tuple(record["messages"]), tokens=record["prompt_tokens"])
    turns, thoughts = turns_from_json(record["turns"]), dict(record.get("thoughts", ()))
    episode = Episode(turns, record["mask"], record["failed"], record["reward"], record["scores"], thoughts)
    sample = Sample(sample_id, prompt_index, prompt, record["answer"], tokens, finish_reason, episode=episode)
    sample.source = record.get("source", POLICY)
    sample.as_sampled, sample.aborted = record.get("as_sampled"), record.get("aborted")
    return sample

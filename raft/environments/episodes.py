"""An agent around a sampler: the sampler writes a turn, tools or the user's function answer, and the sampler continues.

A model continues its own tokens; a sampler of texts gets the conversation so far. Episodes stream through slots like
other responses, or are played in chunks: see ``raft.rollout.decoding.rollout``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

from raft.core import distributed, signals
from raft.core.errors import UserError
from raft.core.memory import half_after_oom, is_out_of_memory
from raft.environments.agent import Agent
from raft.environments.play import PATIENCE, Play
from raft.environments.playing import Playing, as_record, from_record, replayed
from raft.environments.sessions import StartAgain
from raft.models.kv_cache import crosses_rope_switch
from raft.rollout._aborted import warn_of_aborted
from raft.rollout.decoding.backend_interface import Backend
from raft.rollout.decoding.rollout import Chunk, in_order, own_share, plan_chunks, shared_chunks
from raft.rollout.decoding.turn_slots import TurnSlots
from raft.rollout.parameters import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw, Sampler, Stage, TurnDraw, as_sampler
from raft.rollout.samplers.turns import Asked, Rounds, Turns
from raft.rollout.samples import Sample
from raft.runs.journal import Units

RESET_TOKENS = 1024  # that the text of reset may add to the longest prompt, if no flag sets a limit
Record = list[Any] | None  # an episode as the journal stores it; None if the sampler gave no answer
OnTokens = Callable[[int], None]


def acting(sampler: Sampler, agent: Agent | None, max_prompt_length: int | None = None) -> Sampler:
    """Return a sampler of episodes; without an agent, the sampler itself."""
    return Episodes(sampler, agent, max_prompt_length) if agent else sampler


@dataclass(frozen=True)
class _Call:
    """One call of :class:`Episodes`, which plays k episodes for each prompt. Episode i belongs to prompt ``i // k``.

    Attributes:
        limit: the most tokens of a prompt, with the text of ``reset``.
        slots: the backend whose slots keep the KV cache of the episodes; None if they are played in rounds.
        streams: whether new episodes start as others end.
    """

    prompts: Sequence[Prompt]
    k: int
    params: SamplingParams
    draw: Draw
    stage: Stage
    limit: int
    slots: Backend | None = None
    streams: bool = False

    def prompt(self, number: int) -> Prompt:
        return self.prompts[number // self.k]

    def report(self, number: int, record: Record) -> None:
        """Pass an episode that has ended to ``draw.on_ended``."""
        if record and self.draw.on_ended:
            self.draw.on_ended(from_record(record, self.draw.first_id + number, number // self.k, self.prompt(number)))

    def samples(self, records: Sequence[Record]) -> list[Sample]:
        """Convert the records of all episodes, and skip those without an answer."""
        samples: list[Sample] = []
        for number, record in enumerate(records):
            if record:
                sample_id = self.draw.first_id + len(samples)
                samples.append(from_record(record, sample_id, number // self.k, self.prompt(number)))
        warn_of_aborted(samples)
        return samples


class Episodes(Sampler):
    """A sampler whose samples are whole episodes of another one. Prompts must have their tools' schemas.

    Args:
        max_prompt_length: limits a prompt with the text of ``reset``, in tokens.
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
        with self._calling(prompts, k, params, draw) as call:
            call = self._with_slots(call)
            chunk_size = 1 if call.streams else call.stage.size
            chunks = plan_chunks([len(context) for context in contexts], k, chunk_size)
            identity = [*call.stage.identity, "episodes"]
            with shared_chunks(chunks, contexts, call.params, draw, identity) as (units, on_tokens):
                if call.streams:
                    self._play_stream(call, chunks, units, on_tokens)
                else:
                    self._play_chunks(call, chunks, units, on_tokens)
        return call.samples(in_order(chunks, units.results))

    def next_turn(self, conversations: Sequence[Prompt], params: SamplingParams, draw: TurnDraw) -> list[Sample]:
        """See :meth:`Sampler.next_turn`. The answer to a conversation is a whole episode."""
        numbers = range(len(conversations))
        with self._calling(conversations, 1, params, draw) as call:
            records = dict(self._play(call, numbers, draw.on_tokens, known={}))
        return call.samples([records[number] for number in numbers])

    def draw_for_candidates(self, draw: Draw, name: str) -> Draw:
        """See :meth:`Sampler.draw_for_candidates`.

        Two sources have the same first ID if the first one has no episode, so the journal needs their names.
        """
        return replace(draw, attempt=name)

    @contextmanager
    def _calling(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> Iterator[_Call]:
        """Start the sampler once for all turns."""
        if self.template:
            params = params.for_model(self.template.tokenizer)
        limit = max((len(prompt.context) for prompt in prompts), default=0)
        if self.agent.factories:
            wanted = self.max_prompt_length or limit + RESET_TOKENS
            limit = max(limit, min(wanted, self.context - params.max_tokens))
        with self.sampler.stage(prompts, limit + params.max_tokens, len(prompts) * k) as stage:
            yield _Call(prompts, k, params, draw, stage, limit)

    def _with_slots(self, call: _Call) -> _Call:
        """Use the slots of the sampler's backend, if it has them on every rank. All ranks call this."""
        backend = call.stage.backend
        if backend is None:
            return call
        if not all(distributed.all_gather(backend.has_slots_for_episodes())):
            return call
        if crosses_rope_switch(backend.model.config, call.limit + call.params.max_tokens):
            return call
        exceeds_slots = len(call.prompts) * call.k > call.stage.size
        # Reward functions that read the environments get those of a whole chunk.
        streams = call.stage.may_stream and exceeds_slots and not self.agent.scorers
        return replace(call, slots=backend, streams=streams)

    def _play_chunks(self, call: _Call, chunks: Sequence[Chunk], units: Units, on_tokens: OnTokens) -> None:
        """Take one chunk after the other, and journal each when all of its episodes have ended."""
        for unit in units:
            numbers = chunks[unit].sample_ids
            records = dict(self._play(call, numbers, on_tokens, known={}))
            units.finish(unit, [records[number] for number in numbers])

    def _play_stream(self, call: _Call, chunks: Sequence[Chunk], units: Units, on_tokens: OnTokens) -> None:
        """Play this rank's share of the episodes, and journal each when it ends. Every chunk is one episode."""
        unit_of = {chunks[unit].sample_ids[0]: unit for unit in own_share(len(chunks), call.k)}
        known = {}
        for number, unit in unit_of.items():
            if unit in units.known:
                (record,) = units.known[unit]
                known[number] = replayed(number, from_record(record, 0, 0, call.prompt(number)))
        for number, record in self._play(call, list(unit_of), on_tokens, known):
            units.finish(unit_of[number], [record])

    def _play(
        self, call: _Call, numbers: Sequence[int], on_tokens: OnTokens, known: Mapping[int, list[Asked]]
    ) -> Iterator[tuple[int, Record]]:
        """Play episodes on this rank, and yield the number and record of each. Halves the slots on OOM.

        Args:
            known: the turns of episodes that were finished before a restart. These episodes only hold their slots.
        """
        left = dict.fromkeys(numbers)
        while left.keys() - known.keys():
            size = min(call.stage.size, len(numbers))
            if call.slots:
                size = min(size, call.slots.max_rows)
            try:
                for records in self._attempt(call, list(left), size, on_tokens, known):
                    for number, record in records.items():
                        del left[number]
                        yield number, record
                    for number, record in records.items():
                        call.report(number, record)
                return
            except StartAgain:  # once at most
                continue
            except (MemoryError, RuntimeError) as error:
                if call.slots is None or size == 1 or not is_out_of_memory(error):
                    raise
            call.slots.max_rows = half_after_oom(size, "episodes")  # not above: the traceback holds the tensors

    def _attempt(
        self, call: _Call, numbers: Sequence[int], size: int, on_tokens: OnTokens, known: Mapping[int, list[Asked]]
    ) -> Iterator[dict[int, Record]]:
        """Play ``size`` episodes at a time. Yield their records as they end in a stream, and otherwise all together."""
        turns: Turns = Rounds(self.sampler, call.params, on_tokens)
        patience: float | None = PATIENCE
        if self.template and call.slots:
            width = call.limit + call.params.max_tokens
            turns = TurnSlots(call.slots.model, self.template.tokenizer, call.params, size, width, on_tokens)
        elif self.template:
            patience = None  # a model without slots would pay for each slow reply with a small batch

        play = Play(self.agent, self.template, turns, lambda number: self._start(call, number), size, patience)
        ended: dict[int, Playing] = {}
        for just_ended in play(numbers, known):
            ended |= just_ended
            if ended and (call.streams or len(ended) == len(numbers)):
                yield self._finish({number: ended[number] for number in numbers if number in ended})
                ended = {}
            if call.streams and signals.requested():
                break

    def _start(self, call: _Call, number: int) -> Playing:
        """Create the environment of an episode, and add the text of its ``reset`` to the prompt."""
        prompt, key = call.prompt(number), call.draw.key(number)
        session, text = self.agent.start(prompt)
        if text:
            prompt = prompt.extended(text, self.template)
            if len(prompt.context) > call.limit:
                remedy = " Raise --prompt_max_length." * (call.limit == self.max_prompt_length)
                raise UserError(
                    f"--environment: {prompt.source} has {len(prompt.context)} tokens with the text of reset, "
                    f"expected at most {call.limit}.{remedy}"
                )
        return Playing(prompt, session, key, number % call.k, call.params.limit(key))

    def _finish(self, episodes: Mapping[int, Playing]) -> dict[int, Record]:
        """Ask for the rewards that need the environments, close the sessions, and return the records."""
        played = {number: episode for number, episode in episodes.items() if episode.turns}
        samples = [episode.as_sample(self.agent.reward(episode.session)) for episode in played.values()]
        environments = [episode.session.environment for episode in played.values()]
        scores = {}
        if played:
            for key, score in self.agent.scorers.items():
                scores[key] = score([sample.as_candidate() for sample in samples], environments)
        for episode in episodes.values():
            episode.session.close()

        records: dict[int, Record] = dict.fromkeys(episodes)
        for place, number in enumerate(played):
            its_scores = {key: values[place] for key, values in scores.items()}
            records[number] = as_record(samples[place], its_scores, with_prompt=bool(self.agent.factories))
        return records

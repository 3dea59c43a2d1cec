"""An agent around a sampler: the sampler writes a turn, tools or the user's function answer, and the sampler continues.

A model continues its own tokens; a sampler of texts gets the conversation so far. Episodes stream through slots like
other responses, or are played in chunks: see ``raft.rollout.decoding.rollout``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from raft.core import distributed, signals
from raft.core.errors import UserError
from raft.core.memory import half_after_oom, is_out_of_memory
from raft.core.versions import Since
from raft.data.chat.templates import ConversationTemplate
from raft.environments.agent import Agent
from raft.environments.play import PATIENCE, Play
from raft.environments.playing import Playing, as_record, from_record, replayed
from raft.environments.sessions import StartAgain
from raft.rollout.decoding.backend import NativeBackend
from raft.rollout.decoding.rollout import in_order, own_share, plan_chunks, shared_chunks
from raft.rollout.decoding.turn_slots import TurnSlots
from raft.rollout.parameters import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw, Sampler, TurnDraw
from raft.rollout.samplers.model_sampler import ModelSampler
from raft.rollout.samplers.turns import Asked, Rounds, Turns
from raft.rollout.samples import Sample
from raft.runs.provenance import digest

EPISODES_AT_ONCE = 64  # in a chunk of a sampler of texts
RESET_TOKENS = 1024  # that the text of reset may add to the longest prompt, if no flag sets a limit


def acting(sampler: Sampler, agent: Agent | None, max_prompt_length: int | None = None) -> Sampler:
    """Return a sampler of episodes; without an agent, the sampler itself."""
    return Episodes(sampler, agent, max_prompt_length) if agent else sampler


@dataclass(frozen=True)
class _Stage:
    """Where episodes are played.

    Attributes:
        size: episodes at a time.
        identity: of the sampler, for the journal.
        limit: tokens of a prompt.
        backend: one whose model takes slots, or None.
        streams: whether new episodes start as others end.
    """

    size: int
    identity: list[Any]
    limit: int = 0
    backend: NativeBackend | None = None
    streams: bool = False


@dataclass(frozen=True)
class Episodes:
    """A sampler whose samples are whole episodes of another one. Prompts must have their tools' schemas.

    Attributes:
        max_prompt_length: limits a prompt with the text of ``reset``, in tokens.
    """

    sampler: Sampler
    agent: Agent
    max_prompt_length: int | None = None

    @property
    def identity(self) -> str:
        """That of the sampler."""
        return self.sampler.identity

    @property
    def template(self) -> ConversationTemplate | None:
        """That of the sampler."""
        return self.sampler.template

    def sample(self, prompts: Sequence[Prompt], k: int, params: SamplingParams, draw: Draw) -> list[Sample]:
        """See :class:`Sampler`. A prompt that the sampler does not answer has no episode."""
        params = params.for_model(self.template.tokenizer) if self.template else params
        tokens, total = [prompt.context for prompt in prompts], len(prompts) * k
        with self._stage(prompts, k, params, has_all_ranks=not isinstance(draw, TurnDraw)) as stage:

            def play(ids: Sequence[int], on_tokens: Callable[[int], None], known: Mapping[int, list[Asked]]) -> Any:
                def start(i: int) -> Playing:
                    return self._start(prompts[i // k], draw.key(i), i % k, params, stage.limit)

                for records in self._play(stage, start, params, on_tokens, ids, known):
                    yield from records.items()
                    for i, record in records.items():
                        if record and draw.on_ended:
                            draw.on_ended(from_record(record, draw.first_id + i, i // k, prompts[i // k]))

            if isinstance(draw, TurnDraw):
                records = [record for _, record in sorted(play(range(total), draw.on_tokens, {}))]
            else:
                chunks = plan_chunks([*map(len, tokens)], k, 1 if stage.streams else stage.size)
                with shared_chunks(chunks, tokens, params, draw, [*stage.identity, "episodes"]) as (units, on_tokens):
                    if stage.streams:
                        mine = {chunks[number].sample_ids[0]: number for number in own_share(total, k)}
                        done = {i: units.known[number][0] for i, number in mine.items() if number in units.known}
                        known = {i: replayed(i, from_record(one, 0, 0, prompts[i // k])) for i, one in done.items()}
                        for i, record in play([*mine], on_tokens, known) if len(done) < len(mine) else ():
                            units.finish(mine[i], [record])
                    for number in () if stage.streams else units:
                        found = dict(play(chunks[number].sample_ids, on_tokens, {}))
                        units.finish(number, [found[i] for i in chunks[number].sample_ids])
                records = in_order(chunks, units.results)
        played = [(i // k, record) for i, record in enumerate(records) if record]
        return [from_record(record, n, i, prompts[i]) for n, (i, record) in enumerate(played, draw.first_id)]

    @contextmanager
    def _stage(
        self, prompts: Sequence[Prompt], k: int, params: SamplingParams, *, has_all_ranks: bool
    ) -> Iterator[_Stage]:
        """Start a model once for all turns."""
        if not isinstance(self.sampler, ModelSampler):
            asked = digest([prompt.guided or prompt.messages, prompt.extra] for prompt in prompts)
            yield _Stage(EPISODES_AT_ONCE, [self.identity, asked])
            return
        longest, room = max(len(prompt.context) for prompt in prompts), self.sampler.model.context - params.max_tokens
        limit = min(self.max_prompt_length or longest + RESET_TOKENS, room) if self.agent.factories else longest
        with self.sampler.running(max(longest, limit) + params.max_tokens, len(prompts) * k) as running:
            backend, slotted = running.backend, None
            if has_all_ranks and Since.EPISODES_IN_SLOTS.applies() and isinstance(backend, NativeBackend):
                slotted = backend if all(distributed.all_gather(backend.streams())) else None
            # Functions that read the environments get those of a whole chunk.
            streams = slotted is not None and running.may_stream and not self.agent.scorers
            streams &= len(prompts) * k > running.batch_size
            yield _Stage(running.batch_size, backend.identity, max(longest, limit), slotted, streams)

    def _play(
        self,
        stage: _Stage,
        start: Callable[[int], Playing],
        params: SamplingParams,
        on_tokens: Callable[[int], None],
        ids: Sequence[int],
        known: Mapping[int, list[Asked]],
    ) -> Iterator[dict[int, Any]]:
        """Play episodes on this rank, and yield their records for the journal by sample ID, as they end."""
        left, backend = dict.fromkeys(ids), stage.backend
        while left.keys() - known.keys():
            size = min(stage.size, len(ids), backend.max_rows if backend else stage.size)
            try:
                turns: Turns = Rounds(self.sampler, params, on_tokens)
                if backend and self.template:
                    width = stage.limit + params.max_tokens
                    turns = TurnSlots(backend.model, self.template.tokenizer, params, size, width, on_tokens)
                # A model without slots would pay for each slow reply with a small batch.
                patience = None if self.template and backend is None else PATIENCE
                kept: dict[int, Playing] = {}
                for ended in Play(self.agent, self.template, turns, start, size, patience)([*left], known):
                    kept |= ended
                    if kept and (stage.streams or len(kept) == len(left)):
                        records, kept = self._finish({i: kept[i] for i in left if i in kept}), {}
                        left = {i: None for i in left if i not in records}
                        yield records
                    if stage.streams and signals.requested():
                        break
                return
            except StartAgain:  # once at most
                continue
            except (MemoryError, RuntimeError) as error:
                if backend is None or size == 1 or not is_out_of_memory(error):
                    raise
            del turns
            backend.max_rows = half_after_oom(size, "episodes")

    def _start(self, prompt: Prompt, key: Sequence[int], choice: int, params: SamplingParams, limit: int) -> Playing:
        session, text = self.agent.start(prompt)
        if text:
            prompt = prompt.extended(text, self.template)
            if len(prompt.context) > limit:
                flag = "--prompt_max_length" if limit == self.max_prompt_length else "--environment: prompts end at"
                raise UserError(
                    f"{flag} {limit}: {prompt.source} has {len(prompt.context)} tokens with the text of reset."
                )
        return Playing(prompt, session, key, choice, params.limit(key))

    def _finish(self, episodes: Mapping[int, Playing]) -> dict[int, Any]:
        """Ask for the rewards that need the environments; the record of an episode without a turn is None."""
        played = {i: one for i, one in episodes.items() if one.turns}
        samples = [one.as_sample(self.agent.reward(one.session)) for one in played.values()]
        environments = [one.session.environment for one in played.values()]
        scorers = self.agent.scorers if played else {}
        scores = {flag: score([one.as_candidate() for one in samples], environments) for flag, score in scorers.items()}
        for one in episodes.values():
            one.session.close()
        records = (
            as_record(sample, {flag: its[i] for flag, its in scores.items()}, with_prompt=bool(self.agent.factories))
            for i, sample in enumerate(samples)
        )
        return dict.fromkeys(episodes) | dict(zip(played, records, strict=True))

"""An agent around a sampler: the sampler writes a turn, tools or the user's function answer, and the sampler continues.

A model continues its own tokens; a sampler of texts gets the conversation so far. All running episodes of a chunk
share a batch in each round. One rank plays a chunk, which is a unit of the journal.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

from raft.core.errors import UserError
from raft.data.call_reading import before_calls, read_calls
from raft.data.dialogues import PREFILL, Message
from raft.data.templates import ConversationTemplate
from raft.data.thoughts import split_thoughts
from raft.data.tool_calls import Call, Schema, schemas_of, split_calls
from raft.environments.agent import Agent
from raft.environments.sessions import Session, StartAgain
from raft.rollout.model_sampler import ModelSampler
from raft.rollout.prompts import Prompt
from raft.rollout.rollout import in_order, plan_chunks, shared_chunks
from raft.rollout.samplers import AS_SENT, Draw, Sampler, TurnDraw
from raft.rollout.samples import POLICY, Episode, Sample, Turn, turns_as_json, turns_from_json
from raft.rollout.sampling import SamplingParams
from raft.runs.provenance import digest

Start = tuple[Prompt, Sequence[int], int]  # with its random key, and its number among the prompt's episodes
EPISODES_AT_ONCE = 64  # in a chunk of a sampler of texts
RESET_TOKENS = 1024  # that the text of reset may add to the longest prompt, if no flag sets a limit


def acting(sampler: Sampler, agent: Agent | None, max_prompt_length: int | None = None) -> Sampler:
    """Return a sampler of episodes; without an agent, the sampler itself."""
    return Episodes(sampler, agent, max_prompt_length) if agent else sampler


@dataclass
class Playing:
    """An episode in progress; ``mask`` is true for those of its ``tokens`` that the model wrote."""

    prompt: Prompt
    session: Session
    key: Sequence[int]
    choice: int
    budget: int
    tokens: list[int] = field(default_factory=list)
    mask: list[bool] = field(default_factory=list)
    turns: list[Turn] = field(default_factory=list)
    answers: dict[int, Sample] = field(default_factory=dict)  # of the sampler, by their index in the turns
    finish_reason: str = "eos"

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
        sent = {i: {AS_SENT: answer.as_sent} for i, answer in self.answers.items() if answer.as_sent}
        turns = (turn.as_message() | sent.get(i, {}) for i, turn in enumerate(self.turns))
        messages = (*(prompt.guided or prompt.messages), *turns)
        tail = (prompt.tail or "").removesuffix(prompt.messages[-1].get(PREFILL, "") if self.turns else "")
        return replace(
            prompt, messages=messages, tokens=[*prompt.context, *self.tokens], tail=tail, guided=(), guided_tokens=None
        )

    def extend(self, tokens: Sequence[int], *, is_own: bool) -> None:
        """Append tokens of the model, or of what answers it."""
        self.tokens += tokens
        self.mask += [is_own] * len(tokens)

    def as_sample(self, reward: float | None) -> Sample:
        """Return the episode as it has ended."""
        answer = next((turn.content for turn in reversed(self.turns) if turn.role == "assistant"), "")
        beside = {i: one.reading.thoughts for i, one in self.answers.items() if not self.turns[i].reading.thoughts}
        thoughts = {i: text for i, text in beside.items() if text}
        episode = Episode(tuple(self.turns), self.mask, self.session.num_failed_calls, reward, thoughts=thoughts)
        source = self.last.source if self.last else POLICY
        whole = self.last.as_sampled if self.last and self.last.response == answer else None
        return Sample(
            0, 0, self.prompt, answer, self.tokens, self.finish_reason, source=source, episode=episode, as_sampled=whole
        )


class _LaterTurn(SamplingParams):
    """The random key of a later turn ends with the tokens that its episode has left."""

    def limit(self, random_key: Sequence[int]) -> int:
        return random_key[-1]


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
        """See :class:`raft.rollout.samplers.Sampler`. A prompt that the sampler does not answer has no episode."""
        params = params.for_model(self.template.tokenizer) if self.template else params
        tokens = [prompt.context for prompt in prompts]
        with self._running(prompts, k, params) as (batch_size, identity, limit):
            if isinstance(draw, TurnDraw):
                starts = [(prompt, draw.key(i), 0) for i, prompt in enumerate(prompts)]
                records = self._start_and_play(starts, params, limit, draw.on_tokens)
            else:
                chunks = plan_chunks([*map(len, tokens)], k, batch_size)
                with shared_chunks(chunks, tokens, params, draw, [*identity, "episodes"]) as (units, on_tokens):
                    for number in units:
                        starts = [(prompts[i // k], draw.key(i), i % k) for i in chunks[number].sample_ids]
                        units.finish(number, self._start_and_play(starts, params, limit, on_tokens))
                records = in_order(chunks, units.results)
        played = [(i // k, record) for i, record in enumerate(records) if record]
        return [_from_record(record, n, i, prompts[i]) for n, (i, record) in enumerate(played, draw.first_id)]

    @contextmanager
    def _running(
        self, prompts: Sequence[Prompt], k: int, params: SamplingParams
    ) -> Iterator[tuple[int, list[Any], int]]:
        """Start a model once for all turns; yield episodes per chunk, their journal key, and the limit of a prompt."""
        if not isinstance(self.sampler, ModelSampler):
            asked = digest([prompt.guided or prompt.messages, prompt.extra] for prompt in prompts)
            yield EPISODES_AT_ONCE, [self.identity, asked], 0
            return
        longest, room = max(len(prompt.context) for prompt in prompts), self.sampler.model.context - params.max_tokens
        limit = min(self.max_prompt_length or longest + RESET_TOKENS, room) if self.agent.factories else longest
        with self.sampler.running(max(longest, limit) + params.max_tokens, len(prompts) * k) as running:
            yield running.batch_size, running.backend.identity, limit

    def _start_and_play(
        self, starts: Sequence[Start], params: SamplingParams, limit: int, on_tokens: Callable[[int], None]
    ) -> list[Any]:
        while True:  # twice at most
            with suppress(StartAgain):
                return self._play([self._start(*start, params, limit) for start in starts], params, on_tokens)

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

    def _play(self, episodes: Sequence[Playing], params: SamplingParams, on_tokens: Callable[[int], None]) -> list[Any]:
        """Play episodes to their end on this rank, and return their records for the journal."""
        running, max_turns = [*episodes], self.agent.config.max_turns
        later = _LaterTurn(**vars(replace(params, min_tokens=0)))
        for turn in range(max_turns):
            keys = [[*one.key, turn, one.budget - len(one.tokens)] if turn else one.key for one in running]
            draw = TurnDraw(keys=keys, choices=[one.choice for one in running], turn=turn, on_tokens=on_tokens)
            answers = self.sampler.sample([one.as_prompt() for one in running], 1, later if turn else params, draw)
            first = {answer.prompt_index: answer for answer in reversed(answers)}
            running = [self._take(one, first[i]) for i, one in enumerate(running) if i in first]
            answered = zip(running, self._respond(running), strict=True)
            running = [one for one, new in answered if new and self._continue(one, new, turn == max_turns - 1)]
            if not running:
                break
        return self._finish(episodes)

    def _take(self, episode: Playing, answer: Sample) -> Playing:
        """Add a turn of the sampler; the calls of one that was cut off are not run."""
        if self.template:
            said, calls = self.template.tool_turns.read(
                episode.prompt.messages, answer.response_tokens, answer.prompt.tail
            )
        else:
            said, calls = _calls_in_text(answer.response, schemas_of(episode.prompt.messages))
        has_calls = calls and answer.finish_reason != "length"
        episode.answers[len(episode.turns)] = answer
        episode.turns.append(Turn(said, tuple(calls)) if has_calls else Turn(answer.response))
        episode.extend(answer.response_tokens, is_own=True)
        episode.finish_reason = answer.finish_reason
        return episode

    def _respond(self, episodes: Sequence[Playing]) -> list[list[Turn]]:
        """Run the calls of each episode's last turn, or ask for the user's reply; nothing ends an episode."""
        results = self.agent.sessions.results([(one.session, one.turns[-1].calls) for one in episodes])
        asking = [i for i, one in enumerate(episodes) if not results[i] and one.finish_reason != "length"]
        turns = [(episodes[i].session, episodes[i].messages, episodes[i].prompt.extra) for i in asking]
        for i, replies in zip(asking, self.agent.replies(turns), strict=True):
            results[i] = replies
        return results

    def _continue(self, episode: Playing, replies: Sequence[Turn], is_last: bool) -> bool:
        """Append the replies; return whether the limits leave room for another turn."""
        tokens, messages = list[int](), [turn.as_message() for turn in replies]
        if self.template and episode.last:
            tokens = self.template.tool_turns.between(episode.messages, messages, episode.last.response_tokens)
        episode.turns += replies
        if is_last or len(episode.tokens) + len(tokens) >= episode.budget:
            episode.finish_reason = "length"
            return False
        episode.extend(tokens, is_own=False)
        return True

    def _finish(self, episodes: Sequence[Playing]) -> list[Any]:
        """Ask for the rewards that need the environments; the record of an episode without a turn is None."""
        played = [one for one in episodes if one.turns]
        samples = [one.as_sample(self.agent.reward(one.session)) for one in played]
        candidates, environments = [one.as_candidate() for one in samples], [one.session.environment for one in played]
        scores = {flag: score(candidates, environments) for flag, score in self.agent.scorers.items() if played}
        for one in episodes:
            one.session.close()
        records = (
            _as_record(sample, {flag: its[i] for flag, its in scores.items()}, with_prompt=bool(self.agent.factories))
            for i, sample in enumerate(samples)
        )
        return [next(records) if one.turns else None for one in episodes]


def _calls_in_text(text: str, schemas: Sequence[Schema]) -> tuple[str, list[Call]]:
    """Read the calls after the thoughts of a text: a server without a parser leaves them in the model's own form."""
    split = split_thoughts(text)
    split = split and before_calls(split, schemas)
    rest = text if split is None else split.rest or ""
    said, calls = split_calls(rest)
    said, calls = (said, calls) if calls else read_calls(rest, schemas, None)
    return (text[: len(text) - len(rest)] + said).strip(), calls if schemas else []


def _as_record(sample: Sample, scores: dict[str, Any], *, with_prompt: bool) -> list[Any]:
    """Convert an episode to its value in the journal, whose keys are part of the format of runs."""
    episode, prompt = sample.episode, sample.prompt
    assert episode is not None
    record = {"turns": turns_as_json(episode.turns), "mask": episode.loss_mask, "answer": sample.response}
    record |= {"failed": episode.num_failed_calls}
    record |= {"messages": prompt.messages, "prompt_tokens": prompt.tokens} if with_prompt else {}
    record |= {"reward": episode.reward, "scores": scores} | (
        {} if sample.source == POLICY else {"source": sample.source}
    )
    record |= {} if sample.as_sampled is None else {"as_sampled": sample.as_sampled}
    record |= {"thoughts": [*episode.thoughts.items()]} if episode.thoughts else {}
    return [sample.response_tokens, sample.finish_reason, record]


def _from_record(value: Sequence[Any], sample_id: int, prompt_index: int, prompt: Prompt) -> Sample:
    """Undo :func:`_as_record`."""
    tokens, finish_reason, record = value
    if "messages" in record:  # with the text of reset
        prompt = replace(prompt, messages=tuple(record["messages"]), tokens=record["prompt_tokens"])
    turns, thoughts = turns_from_json(record["turns"]), dict(record.get("thoughts", ()))
    episode = Episode(turns, record["mask"], record["failed"], record["reward"], record["scores"], thoughts)
    further = {"source": record.get("source", POLICY), "episode": episode, "as_sampled": record.get("as_sampled")}
    return Sample(sample_id, prompt_index, prompt, record["answer"], tokens, finish_reason, **further)

"""Responses from other samplers than the policy, in the tokens that the policy would write."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace

from raft.core.config import require
from raft.core.versions import Since
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.thoughts import THINK, THOUGHT, open_thoughts, split_thoughts, with_thoughts
from raft.data.dialogues import PREFILL, Message
from raft.endpoints.http_client import RemoteSettings
from raft.environments.agent import Agent
from raft.environments.episodes import Episodes, acting
from raft.onpolicy.config import AlignConfig, OnPolicyConfig
from raft.onpolicy.rejection_config import PoolConfig
from raft.onpolicy.teacher_thoughts import with_thoughts_as_wanted
from raft.rewards.config import RewardConfig
from raft.rollout.answering_config import LoadingConfig
from raft.rollout.parameters import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.column import Column
from raft.rollout.samplers.endpoint import Endpoint
from raft.rollout.samplers.interface import Draw, Sampler
from raft.rollout.samplers.kinds import SamplerOptions, load_sampler, short_name
from raft.rollout.samples import POLICY, Sample, Turn

FLAG = "--candidates"


@dataclass(frozen=True)
class Candidates:
    """A source of ``--candidates``, which gives each prompt up to ``k`` responses."""

    name: str
    sampler: Sampler
    k: int
    template: ConversationTemplate  # of the policy
    keeps_thoughts: bool | None = None

    def asking(self, prompts: Sequence[Prompt], params: SamplingParams, draw: Draw) -> AbstractContextManager[None]:
        """Let an endpoint work on these prompts within this context, so that :meth:`sample` need not wait."""
        if isinstance(self.sampler, Endpoint) and Since.SCORED_ONCE.applies():
            return self.sampler.asking(prompts, self.k, params, replace(draw, attempt=self.name))
        return nullcontext()

    def sample(self, prompts: Sequence[Prompt], params: SamplingParams, draw: Draw) -> list[Sample]:
        """Return the responses to the policy's prompts; those beyond ``params.max_tokens`` count as cut off."""
        asked = [prompt.encoded(self.sampler.template) for prompt in prompts]
        samples, is_acting = [], isinstance(self.sampler, Episodes)
        is_named = is_acting or (isinstance(self.sampler, Endpoint) and Since.SCORED_ONCE.applies())
        draw = replace(draw, attempt=self.name) if is_named else draw  # a column may have had no episode before it
        for sample in self.sampler.sample(asked, self.k, params, draw):
            sample = with_thoughts_as_wanted(sample, self.keeps_thoughts)
            prompt = sample.prompt.encoded(self.template) if sample.episode else prompts[sample.prompt_index]
            if Since.ONE_READING.applies():
                sample = _self_contained(sample, prompt)
            tokens, mask = encode_turns(prompt.messages, sample.turns, self.template)
            limit = params.max_tokens
            episode = sample.episode and replace(sample.episode, loss_mask=mask[:limit])
            reason = "length" if len(tokens) > limit else sample.finish_reason
            own = replace(sample, prompt=prompt, response_tokens=tokens[:limit], episode=episode, logprobs=None)
            samples.append(replace(own, finish_reason=reason, source=self.name))
        return samples


def _self_contained(sample: Sample, prompt: Prompt) -> Sample:
    """Keep the text that is trained, and make it read the same whichever of the two prompts opens thoughts."""
    if sample.episode and (reading := sample.reading).answer is None:
        return replace(sample, as_sampled=THINK + reading.thoughts)
    if sample.episode or PREFILL in prompt.messages[-1]:
        sample = sample if sample.episode else replace(sample, response=sample.as_candidate().continuation)
    elif open_thoughts(sample.prompt.tail) and (reading := sample.reading).thoughts:
        sample = replace(sample, response=with_thoughts(reading.thoughts, reading.answer or ""))
    lacks_thoughts = PREFILL not in prompt.messages[-1] and split_thoughts(sample.response) is None
    is_closed = open_thoughts(prompt.tail) and lacks_thoughts  # by the template, before the answer
    return replace(sample, as_sampled=THINK + THOUGHT + sample.response if is_closed else None)


def encode_turns(
    prompt: Sequence[Message], turns: Sequence[Turn], template: ConversationTemplate
) -> tuple[list[int], list[bool]]:
    """Encode turns as an episode of the template's model has them; return the tokens and their loss mask."""
    messages, replies, tokens, mask = [*prompt], list[Message](), list[int](), list[bool]()
    for turn in turns:
        if turn.role != "assistant":
            replies.append(turn.as_message())
            continue
        gap = template.tool_turns.between(messages, replies, tokens) if replies else []
        before, replies = [*messages, *replies], []
        messages = [
            *before,
            replace(turn, content=template.space_before(before, turn.content) + turn.content).as_message(),
        ]
        parts = template.encode_segments(template.segments(messages, last_only=True))
        own = [token for part in parts for token in part.tokens][len(template.encode_prompt(before)) :]
        tokens += gap + own
        mask += [False] * len(gap) + [True] * len(own)
    return tokens, mask


def load_candidates(
    config: OnPolicyConfig, prompts: Sequence[Prompt], template: ConversationTemplate, agent: Agent | None
) -> list[Candidates]:
    """Load the sources of ``--candidates``; raise UserError if one does not exist."""
    pool, reward = config.pool if isinstance(config, AlignConfig) else PoolConfig(), config.reward
    loading = LoadingConfig(dtype=config.model.dtype, trust_remote_code=config.model.trust_remote_code)
    loading = replace(loading, chat_template_kwargs=config.model.chat_template_kwargs)
    is_set = reward.reward_timeout != RewardConfig.reward_timeout  # a teacher writes for longer than a judge
    timeout = reward.reward_timeout if is_set else SamplerOptions().remote.timeout
    remote = RemoteSettings(timeout, reward.reward_retries, 1, reward.reward_requests)
    options, sources = SamplerOptions(loading, remote=remote, is_guest=True), dict[str, Candidates]()
    for text in pool.candidates:
        name, target = text.split("=", 1) if re.match(r"[\w.-]+=", text) else (short_name(text), text)
        require(name not in (POLICY, *sources), f"{FLAG}: the name {name} is taken; write NAME={target}.")
        sampler = load_sampler(target, FLAG, options)
        k = sampler.max_per_prompt(prompts) if isinstance(sampler, Column) else pool.candidates_per_prompt
        sources[name] = Candidates(name, acting(sampler, agent), k, template, pool.teacher_thoughts)
    return [*sources.values()]

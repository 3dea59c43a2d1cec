"""Responses from other samplers than the policy, in the tokens that the policy would write."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace

from raft.core.config import require
from raft.core.errors import UserError
from raft.core.origins import given_settings
from raft.data.chat._malformed import MALFORMED
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.thoughts import THINK, THOUGHT, open_thoughts, split_thoughts, with_thoughts
from raft.data.dialogues import PREFILL, Message
from raft.endpoints.http_client import RemoteSettings
from raft.environments.agent import Agent
from raft.environments.episodes import acting
from raft.onpolicy._collecting.teacher_thoughts import with_thoughts_as_wanted
from raft.onpolicy._collecting.written import WrittenResponses
from raft.onpolicy._settings.teachers import names_file
from raft.onpolicy.config import AlignConfig, OnPolicyConfig
from raft.rewards.config import RewardConfig
from raft.rollout._aborted import REJECTED, because, has_malformed_call, warn_of_aborted
from raft.rollout.answering_config import LoadingConfig
from raft.rollout.length_limits import _given_limits
from raft.rollout.parameters import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw, Sampler
from raft.rollout.samplers.kinds import SamplerOptions, load_sampler, short_name
from raft.rollout.samples import POLICY, Sample, Turn

FLAG = "--candidates"


@dataclass(frozen=True)
class Candidates:
    """A source of ``--candidates``, which gives each prompt up to ``k`` responses.

    Attributes:
        template: the policy's template.
        teacher_thoughts: the value of ``--teacher_thoughts``.
    """

    name: str
    sampler: Sampler
    k: int
    template: ConversationTemplate
    teacher_thoughts: bool | None = None

    def asking(self, prompts: Sequence[Prompt], params: SamplingParams, draw: Draw) -> AbstractContextManager[None]:
        """Let the sampler work on these prompts within this context, so that :meth:`sample` need not wait."""
        draw = self.sampler.draw_for_candidates(draw, self.name)
        return self.sampler.asking(prompts, self.k, params, draw)

    def sample(self, prompts: Sequence[Prompt], params: SamplingParams, draw: Draw) -> list[Sample]:
        """Return the responses to the policy's prompts, in the policy's tokens."""
        asked = [prompt.encoded(self.sampler.template) for prompt in prompts]
        draw = self.sampler.draw_for_candidates(draw, self.name)
        candidates = []
        for sample in self.sampler.sample(asked, self.k, params, draw):
            sample = with_thoughts_as_wanted(sample, self.teacher_thoughts)
            prompt = prompts[sample.prompt_index]
            if sample.episode:  # an environment may have added its own text to the prompt
                prompt = sample.prompt.encoded(self.template)
            sample = _with_adapted_thoughts(sample, prompt)
            candidates.append(self._encoded(sample, prompt, params.max_tokens))
        warn_of_aborted(candidates, f"{FLAG} {self.name}: ")
        return candidates

    def _encoded(self, sample: Sample, prompt: Prompt, max_tokens: int) -> Sample:
        """Give a sample the policy's prompt and tokens. A response with more than ``max_tokens`` is cut off."""
        tokens, loss_mask = list[int](), list[bool]()
        aborted = MALFORMED if has_malformed_call(sample) else sample.aborted
        try:
            if not aborted:
                tokens, loss_mask = encode_turns(prompt.messages, sample.turns, self.template)
        except UserError as error:
            aborted = because(REJECTED, str(error))
        if aborted or len(tokens) > max_tokens:
            sample = replace(sample, finish_reason="length", aborted=aborted)
        if sample.episode:
            sample = replace(sample, episode=replace(sample.episode, loss_mask=loss_mask[:max_tokens]))
        return replace(sample, prompt=prompt, response_tokens=tokens[:max_tokens], logprobs=None, source=self.name)


def _with_adapted_thoughts(sample: Sample, prompt: Prompt) -> Sample:
    """Make a teacher's sample read as the same thoughts and answer after the policy's prompt.

    Either model's prompt may end in ``<think>``. If only the teacher's does, its response ``a</think>b`` becomes
    ``<think>a</think>b``. If the policy's does, a response without thoughts must not be read as unfinished thoughts.
    """
    if sample.episode and sample.reading.answer is None:
        return replace(sample, as_sampled=THINK + sample.reading.thoughts)

    has_prefill = PREFILL in prompt.messages[-1]
    if not sample.episode:
        sample = replace(sample, response=_response_to_train(sample, has_prefill))

    lacks_thoughts = not has_prefill and split_thoughts(sample.response) is None
    if lacks_thoughts and open_thoughts(prompt.tail):  # the template closes the thoughts before such an answer
        return replace(sample, as_sampled=THINK + THOUGHT + sample.response)
    return replace(sample, as_sampled=None)


def _response_to_train(sample: Sample, has_prefill: bool) -> str:
    """Return the text of a single response, with the thoughts that the teacher's prompt has opened."""
    if has_prefill:
        return sample.as_candidate().continuation
    if open_thoughts(sample.prompt.tail) and sample.reading.thoughts:
        return with_thoughts(sample.reading.thoughts, sample.reading.answer or "")
    return sample.response


def encode_turns(
    prompt: Sequence[Message], turns: Sequence[Turn], template: ConversationTemplate
) -> tuple[list[int], list[bool]]:
    """Encode turns as if the template's model had played them; return the tokens and their loss mask."""
    messages = list(prompt)
    replies: list[Message] = []  # of tools or the user, since the last answer
    tokens: list[int] = []
    loss_mask: list[bool] = []
    for turn in turns:
        if turn.role != "assistant":
            replies.append(turn.as_message())
            continue
        if replies:
            reply_tokens = template.tool_turns.between(messages, replies, tokens)
            tokens += reply_tokens
            loss_mask += [False] * len(reply_tokens)
            messages, replies = messages + replies, []
        answer = replace(turn, content=template.space_before(messages, turn.content) + turn.content).as_message()
        answer_tokens = _encode_answer(messages, answer, template)
        tokens += answer_tokens
        loss_mask += [True] * len(answer_tokens)
        messages = [*messages, answer]
    return tokens, loss_mask


def _encode_answer(messages: Sequence[Message], answer: Message, template: ConversationTemplate) -> list[int]:
    """Return the tokens that an answer adds to the prompt of these messages."""
    segments = template.encode_segments(template.segments([*messages, answer], last_only=True))
    all_tokens = [token for segment in segments for token in segment.tokens]
    return all_tokens[len(template.encode_prompt(messages)) :]


def load_candidates(
    config: OnPolicyConfig,
    prompts: Sequence[Prompt],
    template: ConversationTemplate,
    agent: Agent | None,
    held_out: Sequence[Prompt],
    recorded_names: Mapping[str, str],
) -> list[Candidates]:
    """Load the sources of ``--candidates``; raise UserError if one does not exist. A resumed run keeps their names."""
    if not isinstance(config, AlignConfig):
        return []
    options = _sampler_options(config)
    sources: dict[str, Candidates] = {}
    names = Counter(_name_and_target(text)[0] for text in config.pool.candidates)
    for text in config.pool.candidates:
        name, target = _name_and_target(text)
        if names[name] > 1 and text.startswith("llm:"):  # one model with other options, such as max_tokens=64
            name = re.split("[/:=]", text)[-1]
        name = recorded_names.get(text, name)
        require(name != POLICY and name not in sources, f"{FLAG}: the name {name} is taken; write NAME={target}.")
        if names_file(target):
            require(agent is None, f"{FLAG}: got a file with tools or an environment, expected column:NAME.")
            sampler: Sampler = WrittenResponses(target, FLAG, config.reading.encoding, held_out)
        else:
            sampler = load_sampler(target, FLAG, options)
        sources[name] = Candidates(
            name=name,
            k=sampler.responses_per_prompt(prompts, config.pool.candidates_per_prompt),
            sampler=acting(sampler, agent),
            template=template,
            teacher_thoughts=config.pool.teacher_thoughts,
        )
    return list(sources.values())


def _name_and_target(text: str) -> tuple[str, str]:
    """Split ``NAME=SAMPLER``. A sampler without a name is named after the end of its text."""
    if re.match(r"[\w.-]+=", text):
        name, target = text.split("=", 1)
        return name, target
    return short_name(text), text


def _sampler_options(config: OnPolicyConfig) -> SamplerOptions:
    """Return the options of a teacher, which shares the device of the policy and the HTTP flags of the rewards."""
    model, reward = config.model, config.reward
    loading = LoadingConfig(
        dtype=model.dtype, trust_remote_code=model.trust_remote_code, chat_template_kwargs=model.chat_template_kwargs
    )
    timeout = reward.reward_timeout
    if not _has_own_timeout(config):  # the default suits a scorer, and a teacher writes for longer
        timeout = SamplerOptions().remote.timeout
    remote = RemoteSettings(timeout, reward.reward_retries, 1, reward.reward_requests)
    return SamplerOptions(loading, remote=remote, is_guest=True, length_flags=_given_limits(config))


def _has_own_timeout(config: OnPolicyConfig) -> bool:
    """Whether ``--reward_timeout`` was chosen. In a config.yaml without ``origins``, only its value tells."""
    given = given_settings(config)
    if all(map(given.is_choice, ("reward_requests", "adam_epsilon"))):
        return config.reward.reward_timeout != RewardConfig.reward_timeout
    return given.is_choice("reward_timeout")

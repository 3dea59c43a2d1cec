"""The settings that follow from the lengths of a few trial responses: their limit, and the anchor's budget."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from statistics import fmean
from typing import TypeVar

from raft.core import distributed
from raft.core._open_defaults import is_open
from raft.core.origins import with_derived
from raft.data.chat.templates import ConversationTemplate
from raft.data.split import spread
from raft.engine.engine import Engine
from raft.onpolicy._anchoring import KL_BUDGET, budget_for_length
from raft.onpolicy.config import AlignConfig, OnPolicyConfig
from raft.onpolicy.sampler_setup import _samples_by_layer_now
from raft.rewards._learned import has_checker
from raft.rollout.decoding.backend import NativeBackend
from raft.rollout.length_limits import response_limit
from raft.rollout.parameters import GeneratedResponse, SamplingParams
from raft.rollout.prompts import Guide, Prompt
from raft.rollout.samplers.interface import UNLIMITED, Draw, Sampler
from raft.rollout.samplers.model_sampler import LiveModel, ModelSampler, Running

C = TypeVar("C", bound=OnPolicyConfig)
SET_HIGHER = ". If this model needs longer responses, set a higher limit"
_NUM_RESPONSES = 16
_ENOUGH_FOR_BUDGET = 400  # tokens
_TOO_LARGE = "the model is too large to sample before vLLM starts"


def trial_responses(
    config: OnPolicyConfig, engine: Engine, template: ConversationTemplate, prompts: Sequence[Prompt], guide: Guide
) -> list[GeneratedResponse]:
    """Sample a few responses of the policy to training prompts.

    The built-in sampler generates them, because vLLM needs the limit to start. If it would have to gather each layer
    for each token, a run with vLLM gets none.
    """
    sampling, by_layer = config.sampling, _samples_by_layer_now(config, engine)
    if by_layer and config.backend.rollout_backend == "vllm":
        return []
    size = sampling.inference_batch_size_per_device or _NUM_RESPONSES
    running = Running(NativeBackend(template.tokenizer), size, may_stream=False)
    weights = partial(engine.generating, by_layer=by_layer)
    sampler = ModelSampler(template, LiveModel(running, weights, UNLIMITED))
    guided = [guide.applied(prompt, template) for prompt in spread(prompts, _NUM_RESPONSES)]
    return first_responses(sampler, guided, sampling.for_training(), config.run.seed)


def first_responses(
    sampler: Sampler, prompts: Sequence[Prompt], params: SamplingParams, seed: int
) -> list[GeneratedResponse]:
    """Sample a few responses of any model."""
    prompts = spread(prompts, _NUM_RESPONSES)
    samples = sampler.sample(prompts, _NUM_RESPONSES // len(prompts), params, Draw(seed, "first_responses"))
    return [GeneratedResponse.from_json([one.response_tokens, one.finish_reason]) for one in samples]


def limit_for(
    responses: Sequence[GeneratedResponse], least: int, most: int, template: ConversationTemplate
) -> tuple[int, str]:
    """Return the limit that responses like these need, and the reason."""
    num_ended = sum(response.finish_reason != "length" for response in responses)
    longest = max(len(response.tokens) for response in responses)
    reason = f"{num_ended} of {len(responses)} first responses ended within {longest} tokens"
    if num_ended < len(responses) / 2:
        reason += SET_HIGHER
    return response_limit(responses, least=least, most=most, template=template.template), reason


def with_limit(config: C, responses: Sequence[GeneratedResponse], least: int, template: ConversationTemplate) -> C:
    """Lower the highest limit that the run may choose to what its responses need, but not below ``least``."""
    limit = config.sampling.output_max_length  # vLLM reserves no KV cache for it
    reason = f"the longest default, because {_TOO_LARGE}"
    if responses:
        limit, reason = limit_for(responses, least, limit, template)
    if distributed.is_main():
        print(f"--output_max_length {limit}: {reason}")
    return with_derived(config, output_max_length=limit)


def chooses_budget(config: OnPolicyConfig) -> bool:
    """Whether the budget of the anchor is a default that follows the length of the responses.

    A learned reward has favourites even among good responses, so the model spends any budget on their words. A
    checker's pressure ends once the responses are correct, and correct ones may be far away.
    """
    if not isinstance(config, AlignConfig) or config.acting.acts:
        return False
    has_default_budget = config.is_anchored and config.algorithm.kl_budget > 0 and is_open(config, "kl_budget")
    return has_default_budget and not has_checker(vars(config.reward))


def for_budget(config: C) -> C:
    """Shorten the responses of a trial that only the budget needs. That budget stops growing at 100 tokens."""
    sampling = config.sampling
    enough = max(_ENOUGH_FOR_BUDGET, sampling.output_min_length, sampling.output_max_length_from or 0)
    return with_derived(config, output_max_length=min(sampling.output_max_length, enough))


def with_budget(config: C, responses: Sequence[GeneratedResponse]) -> C:
    """Fit ``--kl_budget`` to the responses."""
    budget, reason = KL_BUDGET, f"the highest default, because {_TOO_LARGE}"
    if responses:
        length = fmean(len(response.tokens) for response in responses)
        budget = budget_for_length(length)
        reason = f"the first responses average {length:.0f} tokens. A higher budget gains reward, and costs variety"
    if distributed.is_main():
        print(f"--kl_budget {budget:g}: {reason}")
    return with_derived(config, kl_budget=budget)

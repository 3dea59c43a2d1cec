"""Measure a run's data and model, for the defaults that depend on them: see ``raft.algorithms.loop.defaults``.

The results become part of the config before the run starts, so config.yaml stores them and a resumed run keeps them.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from fractions import Fraction
from functools import partial

from transformers import AutoModelForCausalLM

from raft.algorithms.loop.config import OnPolicyConfig
from raft.algorithms.loop.sampler_setup import samples_by_layer_now
from raft.algorithms.loop.task import Task
from raft.core import distributed
from raft.core.config import StageConfig
from raft.core.default_rules import decided
from raft.core.errors import UserError
from raft.core.settings import is_open, with_derived
from raft.core.terminal import note, warn_once
from raft.data.chat.templates import ConversationTemplate
from raft.data.loading import Dataset
from raft.data.split import spread
from raft.engine.engine import Engine
from raft.models.adapter_loading import load_merged_config
from raft.models.config_json import max_context_length
from raft.rollout.decoding.native_backend import NativeBackend
from raft.rollout.generation import GeneratedResponse, SamplingParams
from raft.rollout.length_limits import is_chosen, response_limit
from raft.rollout.prompts import Guide, Prompt
from raft.rollout.samplers.interface import UNLIMITED, Draw, Sampler
from raft.rollout.samplers.model_sampler import LiveModel, ModelSampler, ReadyBackend

_NUM_TRIAL_RESPONSES = 16
_LONGEST_ON_CPU, _LONGEST_ON_GPU = 256, 1024  # tokens; longer responses could turn a run of minutes into one of hours
_SET_HIGHER = ". If this model needs longer responses, set a higher limit"


def with_data_defaults[C: OnPolicyConfig](config: C, template: ConversationTemplate, task: Task, data: Dataset) -> C:
    """Resolve the defaults of ``--validation_split_percentage`` and ``--prompt_max_length`` from the data."""

    def prompt_limit() -> int:
        return task.prompt_limit(data, template, context_length_of(config) - config.sampling.output_max_length)

    percentage = data.held_out_percentage or config.held_out.validation_split_percentage
    return decided(config, held_out_percentage=percentage, needed_by_prompts=prompt_limit)


def with_budget_defaults[C: OnPolicyConfig](config: C, num_prompts: int, num_held_out: int) -> C:
    """Let a run with ``--max_minutes`` plan for all of its prompts, and keep evaluations to a small part of a run."""
    raft = config.raft
    return decided(
        config,
        iterations_per_pass=math.ceil(num_prompts / raft.num_prompts),
        held_out_share=Fraction(num_held_out, raft.num_prompts * raft.samples_per_prompt),
    )


def chooses_response_limit(config: OnPolicyConfig) -> bool:
    """Whether trial responses of the model decide ``--output_max_length``."""
    return is_open(config, "output_max_length") and _can_measure_responses(config)


def _can_measure_responses(config: OnPolicyConfig) -> bool:
    """Whether trial responses can set the limit: no other length flag depends on it, and there are no episodes."""
    sampling = config.sampling
    has_other_length_flag = sampling.output_max_length_from is not None or sampling.output_min_length > 1
    return not has_other_length_flag and not config.acting.acts


def fitted_to_longest_responses[C: OnPolicyConfig](config: C, longest_prompt: int, fit: Callable[[C], C]) -> C:
    """Plan memory for the highest ``--output_max_length`` that the run may choose. Lower it if it does not fit."""
    min_limit = config.sampling.output_max_length
    config = with_longest_responses(config, longest_prompt, on_gpu=distributed.device().type != "cpu")
    wanted = config.sampling.output_max_length
    while True:
        limit = config.sampling.output_max_length
        try:
            fitted = fit(config)
        except UserError:  # on all ranks
            if limit <= min_limit:
                raise
            config = decided(config, needed_by_responses=max(min_limit, limit // 4))
            continue
        if limit < wanted:  # only now is it known that the length was the cause
            warn_once(f"memory: responses of {wanted} tokens do not fit; trying {limit}")
        return fitted


def with_longest_responses[C: OnPolicyConfig](config: C, longest_prompt: int, *, on_gpu: bool) -> C:
    """Set ``--output_max_length`` to the highest value that the run may choose, so that memory is planned for it."""
    if not chooses_response_limit(config):
        return config
    room = context_length_of(config) - longest_prompt
    longest = min(_LONGEST_ON_GPU if on_gpu else _LONGEST_ON_CPU, room)
    return decided(config, needed_by_responses=max(config.sampling.output_max_length, longest))


def with_response_limit[C: OnPolicyConfig](
    config: C, least: int, engine: Engine, template: ConversationTemplate, prompts: Sequence[Prompt], guide: Guide
) -> C:
    """Sample a few responses, and lower the limit of :func:`with_longest_responses` to what they need.

    The built-in sampler generates them, because vLLM needs the limit to start. If that sampler would have to gather
    each layer for each token, a vLLM run keeps the highest limit instead. vLLM reserves no KV cache for that limit.

    Args:
        least: the lowest limit to choose.
        prompts: the training prompts.
    """
    sampling, by_layer = config.sampling, samples_by_layer_now(config, engine)
    if by_layer and config.backend.rollout_backend == "vllm":
        reason = "the longest default, because the model is too large to sample before vLLM starts"
        return decided(config, needed_by_responses=sampling.output_max_length, first_responses=reason)
    size = sampling.inference_batch_size_per_device or _NUM_TRIAL_RESPONSES
    running = ReadyBackend(NativeBackend(template.tokenizer), size, may_stream=False)
    weights = partial(engine.generating, by_layer=by_layer)
    sampler = ModelSampler(template, LiveModel(running, weights, UNLIMITED))
    guided = [guide.applied(prompt, template) for prompt in spread(prompts, _NUM_TRIAL_RESPONSES)]
    limit, reason = _measure_response_limit(sampler, guided, sampling.for_training(), least=least, seed=config.run.seed)
    return decided(config, needed_by_responses=limit, first_responses=reason)


def with_common_limit[C: OnPolicyConfig](
    config: C, asked: Mapping[str, tuple[Sampler, Sequence[Prompt]]], room: int
) -> C:
    """Choose one limit on responses for an evaluation: the highest that a run would choose for any of its samplers.

    A limit that a stored run has derived is the minimum.

    Args:
        asked: each sampler with its prompts, by name.
        room: the tokens that every model's context has for a response.
    """
    asked = {name: pair for name, pair in asked.items() if not pair[0].is_recorded}
    if not asked or is_chosen(config, "output_max_length") or not _can_measure_responses(config):
        return config
    min_limit = config.sampling.output_max_length
    remote = next((name for name, (sampler, _) in asked.items() if not sampler.base_model), None)
    longest = _LONGEST_ON_GPU if remote or distributed.device().type != "cpu" else _LONGEST_ON_CPU
    if longest <= min_limit or room < min_limit:
        return config
    max_limit = min(longest, room)
    limit, reason = (max_limit, f"the longest default, because {remote} is not a local model") if remote else (0, "")
    params = replace(config.sampling.at(config.held_out.eval_temperature), max_tokens=max_limit)
    for name, (sampler, prompts) in asked.items():
        if limit < max_limit:
            needed, why = _measure_response_limit(sampler, prompts, params, least=min_limit, seed=config.run.seed)
            if needed > limit:
                limit, reason = needed, f"with {name}, {why}" if len(asked) > 1 else why
    if limit == room:
        reason = (
            f"{reason.removesuffix(_SET_HIGHER)}. The longest prompt leaves only {room} tokens of the context. For "
            "longer responses, drop long prompts with --prompt_max_length"
        )
    note(f"--output_max_length {limit}: {reason}")
    return with_derived(config, output_max_length=limit)


def _measure_response_limit(
    sampler: Sampler, prompts: Sequence[Prompt], params: SamplingParams, *, least: int, seed: int
) -> tuple[int, str]:
    """Sample a few responses. Return the length limit that they need, at most ``params.max_tokens``, and the reason."""
    assert sampler.template is not None
    prompts = spread(prompts, _NUM_TRIAL_RESPONSES)
    samples = sampler.sample(prompts, _NUM_TRIAL_RESPONSES // len(prompts), params, Draw(seed, "first_responses"))
    responses = [GeneratedResponse.from_json([sample.response_tokens, sample.finish_reason]) for sample in samples]
    limit = response_limit(responses, least=least, most=params.max_tokens, template=sampler.template.template)

    num_ended = sum(response.finish_reason != "length" for response in responses)
    longest = max(len(response.tokens) for response in responses)
    reason = f"{num_ended} of {len(responses)} first responses ended within {longest} tokens"
    if num_ended < len(responses) / 2:
        reason += _SET_HIGHER
    return limit, reason


def context_length_of(config: StageConfig) -> int:
    """Read the model's context length from its config, without loading its weights."""
    model = config.model
    settings = load_merged_config(
        model.model_name_or_path, AutoModelForCausalLM, trust_remote_code=model.trust_remote_code
    )
    return max_context_length(settings)

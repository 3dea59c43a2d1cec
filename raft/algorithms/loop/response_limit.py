"""Choose ``--output_max_length`` from a few trial responses of the model, unless the user has set it.

A run must plan its memory before it can sample, so it takes two steps:

1. :func:`fit_longest_responses` raises the limit to the highest that the run may choose, and plans memory for that.
2. :func:`choose_response_limit` samples once the model is loaded, and lowers the limit to what the responses need.

A run stores the limit in config.yaml, and keeps it on resume. ``raft evaluate`` takes neither step, and calls
:func:`choose_common_limit`. ``decided(config, needed_by_responses=N)`` returns a config with ``--output_max_length N``.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from transformers import AutoModelForCausalLM

from raft.algorithms.loop.config import OnPolicyConfig
from raft.algorithms.loop.sampler_setup import samples_by_layer_now
from raft.core import distributed
from raft.core.config import StageConfig
from raft.core.default_rules import decided
from raft.core.errors import UserError
from raft.core.settings import is_open, with_derived
from raft.core.terminal import note, warn_once
from raft.data.chat.templates import ConversationTemplate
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


def chooses_response_limit(config: OnPolicyConfig) -> bool:
    """Whether the run chooses ``--output_max_length``: no one has set it, and trial responses can measure it."""
    return is_open(config, "output_max_length") and _can_measure_responses(config)


def _can_measure_responses(config: OnPolicyConfig) -> bool:
    """Whether trial responses show the length needed: there is no other length flag, and no multi-turn episode."""
    sampling = config.sampling
    has_other_length_flag = sampling.output_max_length_from is not None or sampling.output_min_length > 1
    return not has_other_length_flag and not config.acting.acts


def fit_longest_responses[C: OnPolicyConfig](config: C, longest_prompt: int, fit: Callable[[C], C]) -> C:
    """Plan memory for the highest ``--output_max_length`` that the run may choose. Lower it if it does not fit.

    Args:
        longest_prompt: in tokens.
        fit: adapts a config to the memory, and raises UserError if that is impossible.
    """
    min_limit = config.sampling.output_max_length  # the default, or the user's value
    config = assume_longest_responses(config, longest_prompt, on_gpu=distributed.device().type != "cpu")
    max_limit = config.sampling.output_max_length
    while True:  # try 1024, then 256, and so on down to min_limit
        limit = config.sampling.output_max_length
        try:
            fitted = fit(config)
        except UserError:  # all ranks raise it together, so all try the same limits
            if limit <= min_limit:
                raise
            config = decided(config, needed_by_responses=max(min_limit, limit // 4))
            continue
        if limit < max_limit:
            warn_once(f"memory: responses of {max_limit} tokens do not fit; trying {limit}")
        return fitted


def assume_longest_responses[C: OnPolicyConfig](config: C, longest_prompt: int, *, on_gpu: bool) -> C:
    """Set ``--output_max_length`` to the highest value that the run may choose, so that memory is planned for it."""
    if not chooses_response_limit(config):
        return config
    room = context_length_of(config) - longest_prompt
    longest = min(_LONGEST_ON_GPU if on_gpu else _LONGEST_ON_CPU, room)
    return decided(config, needed_by_responses=max(config.sampling.output_max_length, longest))


def choose_response_limit[C: OnPolicyConfig](
    config: C, min_limit: int, engine: Engine, template: ConversationTemplate, prompts: Sequence[Prompt], guide: Guide
) -> C:
    """Sample a few responses, and lower the limit of :func:`assume_longest_responses` to what they need.

    The built-in sampler generates them, because vLLM needs the limit to start.

    Under ZeRO-3, that sampler may have to gather each layer for each token, which is too slow. A vLLM run then keeps
    the highest limit, which costs nothing because vLLM reserves no KV cache for it.

    Args:
        min_limit: the lowest limit to choose.
        prompts: the training prompts.
        guide: the system text and worked examples that are added to prompts for sampling.
    """
    sampling, by_layer = config.sampling, samples_by_layer_now(config, engine)
    if by_layer and config.backend.rollout_backend == "vllm":
        reason = "the longest default, because the model is too large to sample before vLLM starts"
        return decided(config, needed_by_responses=sampling.output_max_length, response_limit_reason=reason)
    batch_size = sampling.inference_batch_size_per_device or _NUM_TRIAL_RESPONSES
    backend = ReadyBackend(NativeBackend(template.tokenizer), batch_size, may_stream=False)
    weights = partial(engine.generating, by_layer=by_layer)
    sampler = ModelSampler(template, LiveModel(backend, weights, UNLIMITED))
    guided = [guide.applied(prompt, template) for prompt in spread(prompts, _NUM_TRIAL_RESPONSES)]
    limit, reason = _measure_response_limit(sampler, guided, sampling.for_training(), min_limit, config.run.seed)
    return decided(config, needed_by_responses=limit, response_limit_reason=reason)


def choose_common_limit[C: OnPolicyConfig](
    config: C, samplers: Mapping[str, tuple[Sampler, Sequence[Prompt]]], room: int
) -> C:
    """Choose one limit on responses for an evaluation: the highest that a run would choose for any of its samplers.

    The config's limit, which a stored run may have derived, is the minimum.

    Args:
        samplers: each sampler with its prompts, by name.
        room: the tokens that every model's context has left for a response.
    """
    # A recorded sampler, such as a column of the data, has fixed responses that no limit changes.
    samplers = {name: (sampler, prompts) for name, (sampler, prompts) in samplers.items() if not sampler.is_recorded}
    # Keep the limit if nothing is sampled, if the user has set it, or if trial responses cannot measure it.
    if not samplers or is_chosen(config, "output_max_length") or not _can_measure_responses(config):
        return config
    min_limit = config.sampling.output_max_length

    # Find the highest limit that is affordable. A sampler without a local base model is remote, such as an endpoint.
    remote_name = next((name for name, (sampler, _) in samplers.items() if not sampler.base_model), None)
    samples_quickly = remote_name or distributed.device().type != "cpu"
    longest = _LONGEST_ON_GPU if samples_quickly else _LONGEST_ON_CPU
    if longest <= min_limit or room < min_limit:  # the limit cannot rise
        return config

    max_limit = min(longest, room)
    if remote_name:
        limit, reason = max_limit, f"the longest default, because {remote_name} is not a local model"
    else:
        limit, reason = _highest_measured_limit(config, samplers, min_limit, max_limit)
    if limit == room:
        reason = (
            f"{reason.removesuffix(_SET_HIGHER)}. The longest prompt leaves only {room} tokens of the context. For "
            "longer responses, drop long prompts with --prompt_max_length"
        )
    note(f"--output_max_length {limit}: {reason}")
    return with_derived(config, output_max_length=limit)


def _highest_measured_limit(
    config: OnPolicyConfig, samplers: Mapping[str, tuple[Sampler, Sequence[Prompt]]], min_limit: int, max_limit: int
) -> tuple[int, str]:
    """Measure the samplers in turn. Return the highest limit that one of them needs, and the reason."""
    params = replace(config.sampling.at(config.held_out.eval_temperature), max_tokens=max_limit)
    highest, reason = 0, ""
    for name, (sampler, prompts) in samplers.items():
        needed, why = _measure_response_limit(sampler, prompts, params, min_limit, config.run.seed)
        if needed > highest:
            highest = needed
            reason = f"with {name}, {why}" if len(samplers) > 1 else why
        if highest >= max_limit:  # no other sampler can raise it
            break
    return highest, reason


def _measure_response_limit(
    sampler: Sampler, prompts: Sequence[Prompt], params: SamplingParams, min_limit: int, seed: int
) -> tuple[int, str]:
    """Sample a few responses. Return the length limit that they need, at most ``params.max_tokens``, and the reason."""
    assert sampler.template is not None
    prompts = spread(prompts, _NUM_TRIAL_RESPONSES)
    samples = sampler.sample(prompts, _NUM_TRIAL_RESPONSES // len(prompts), params, Draw(seed, "first_responses"))
    responses = [GeneratedResponse.from_json([sample.response_tokens, sample.finish_reason]) for sample in samples]
    limit = response_limit(responses, least=min_limit, most=params.max_tokens, template=sampler.template.template)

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

"""Loads a run of an on-policy algorithm: prompts, policy, rewards, reference policy, rollout backend."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from itertools import starmap
from typing import Any, TypeVar

from raft.core import distributed
from raft.core.argument import with_settings
from raft.core.config import require
from raft.core.environment import growing_heap
from raft.core.errors import UserError
from raft.core.precision import resolve_dtype
from raft.core.resources import named
from raft.core.terminal import warn_once
from raft.core.versions import Since
from raft.data.chat.templates import ConversationTemplate
from raft.data.chat.turns import end_tokens, record_sampling, stop_strings
from raft.data.other_columns import reading_columns
from raft.engine.build import (
    build_policy,
    digest_of_model,
    load_frozen,
    loading_for,
    text_batching,
)
from raft.engine.engine import Engine
from raft.engine.export import adopt_template
from raft.environments.agent import Agent, load_agent
from raft.models.end_token import warn_of_untrained_end
from raft.models.loading import max_context_length
from raft.models.logprobs import SampledFrom
from raft.models.pretrained import load_tokenizer
from raft.models.shared_base import SharedBase
from raft.onpolicy.assembly import Loaded, assemble
from raft.onpolicy.candidates import Candidates, load_candidates
from raft.onpolicy.config import ENVIRONMENT_REWARD, AlignConfig, OnPolicyConfig
from raft.onpolicy.data import (
    check_texts,
    input_digests,
    load_prompts,
    load_replayed_rows,
    read_prompts,
    replay_of,
)
from raft.onpolicy.phases import Plan, parts_of
from raft.onpolicy.policy_metrics import PolicyMetrics
from raft.onpolicy.progress import Progress
from raft.onpolicy.refusals import check_discarding, check_signal
from raft.onpolicy.rejection_config import GuidanceConfig
from raft.onpolicy.reporter import Reporter
from raft.onpolicy.run import OnPolicyRun
from raft.onpolicy.sampler_setup import (
    check_policy_supported,
    load_sampler,
)
from raft.onpolicy.skills import Benchmarks
from raft.rewards.columns import function_reads, reward_reads, rule_reads, sources_name, sources_read
from raft.rewards.discard_rules import FunctionRule, check_discard_rules, load_discard_rule
from raft.rewards.functions.registered import source_code
from raft.rewards.loading import describe_default, load_judges, load_rewards
from raft.rewards.models.reward_model import RewardModel
from raft.rewards.rewards import Rewards
from raft.rewards.source import with_all_columns
from raft.rollout.prompts import Guide, Prompt
from raft.runs.journal import Journal
from raft.runs.provenance import digest, digest_of_code
from raft.runs.run_directory import RunDirectory

C = TypeVar("C", bound=OnPolicyConfig)


def load_run(
    config: C,
    directory: RunDirectory,
    algorithm: Plan,
    reporter: Reporter | Callable[[C], Reporter],
    check: Callable[[C, int], None] = lambda config, length: None,
) -> OnPolicyRun:
    """Load the data and models of a run, without touching its directory. Cheap parts come first, to fail early.

    Args:
        reporter: or a function that makes it from the final settings.
        check: gets the length of the longest prompt, before any model is loaded.
    """
    check_signal(config)
    progress = Progress()
    with progress.timed("loading"), growing_heap():
        tokenizer = load_tokenizer(config.model)
        template = ConversationTemplate(tokenizer, config.model.template)
        config = with_settings(config, sampling={"stop": config.sampling.stop or [*stop_strings(tokenizer)]})
        record_sampling(tokenizer, config.sampling.stop, config.sampling.system)
        agent = load_run_agent(config)
        check_discarding(config, agent)
        with reading_for(config, agent):
            prompts, held_out = load_prompts(config, template, agent, data := read_prompts(config))
            sources = [row.source for row in data.held_out]
            del data
            benchmarks = Benchmarks(config, template)
        adopt_template(template, (prompt.messages for prompt in prompts), directory)
        check(config, max(len(prompt.tokens) for prompt in prompts))
        guide, num_guiding = load_guide(config, prompts, template)
        candidates, replayed = load_candidates(config, prompts, template, agent), load_replayed_rows(config, template)
        engine = load_policy(config, algorithm)
        check_policy_supported(config, engine, tokenizer, [*prompts, *held_out])
        warn_of_untrained_end(engine.module, config.lora, template)
        engines = {"policy": engine, **algorithm.build_engines(engine)}
        batching = text_batching([*engines.values()], tokenizer)
        rewards, judges = load_scorers(config, share_base(config, engine))
        rewards = agent.connect(rewards, judges) if agent else rewards
        for check_prompts in (
            rewards.check_prompts,
            judges.check_prompts,
            partial(check_discard_rules, config.discard),
        ):
            check_prompts([*prompts, *held_out])
        reference = load_reference(config, engine, every_rank=algorithm.reads_reference)
        context = max_context_length(engine.module.config)
        measures = PolicyMetrics(config, template, batching, reference, context, sources)
        texts = {"--perplexity_dataset_path": measures.texts, "--replay_dataset_path": replayed}
        check_texts(config, engine, texts)
        # Last, since vLLM takes the memory that is left. The settings are final from here on.
        config, backend = load_sampler(config, engine, tokenizer, [*prompts, *held_out], num_guiding)
    sampling = config.sampling
    ends = tuple(end_tokens(tokenizer, engine.module, sampling.stop))
    made_from = input_digests(config, engine, prompts, held_out, texts) | rewards.identities() | judges.identities()
    made_from |= {flag: digest_of_model(path, engines[name]) for name, (flag, path) in config.other_models.items()}
    made_from |= optional_digests(config, guide, candidates, benchmarks)
    both, source = (
        with_all_columns([*prompts, *held_out]),
        SampledFrom(sampling.temperature, ends, sampling.output_min_length),
    )
    loaded = Loaded(
        config, directory, algorithm, reporter(config) if callable(reporter) else reporter, progress,
        Journal(directory.path / "journal"), tokenizer, both[: len(prompts)], both[len(prompts) :], engines, batching,
        replay_of(config, replayed, batching) if replayed else None, rewards, judges, measures, backend, source,
        made_from, guide=guide, num_guiding=num_guiding, candidates=candidates, agent=agent, benchmarks=benchmarks,
    )  # fmt: skip
    return OnPolicyRun(**assemble(loaded))


def load_run_agent(config: OnPolicyConfig) -> Agent | None:
    """Load tools and environments; raise UserError if the run would have no reward."""
    agent = load_agent(config.acting)
    require(
        agent is None or agent.has_reward or ENVIRONMENT_REWARD not in config.reward.reward,
        "--environment: it has no get_reward. Add that method, or pass --reward.",
    )
    return agent


def reading_for(config: OnPolicyConfig, agent: Agent | None, *others: str) -> AbstractContextManager[None]:
    """Read prompts within this context, which knows the columns that the run reads; ``others`` are read as well."""
    specs = [*config.reward.specs(), *config.held_out.judges()]
    return reading_columns(lambda name: name in others or run_reads(config, agent, name), partial(sources_name, specs))


def run_reads(config: OnPolicyConfig, agent: Agent | None, column: str) -> bool:
    """Whether anything other than the model reads a column of the prompts."""
    held_out, rules = config.held_out, [*map(load_discard_rule, config.discard.discard_rule)]
    candidates = config.pool.candidates if isinstance(config, AlignConfig) else ()
    return (
        column in (held_out.group_by or "harmful", *(one.name for one in held_out.gate().conditions))
        or any(text.endswith(f"column:{column}") for text in candidates)
        or reward_reads(config.reward, column)
        or sources_read(held_out.judges(), column)
        or any(rule_reads(rule, column) for rule in rules)
        or any(function_reads(rule.source.function, column) for rule in rules if isinstance(rule, FunctionRule))
        or bool(agent and agent.reads(column))
    )


def load_guide(config: OnPolicyConfig, prompts: Sequence[Prompt], template: ConversationTemplate) -> tuple[Guide, int]:
    """Load the help while sampling, and count the tokens that it adds to a prompt."""
    flags = config.guidance if isinstance(config, AlignConfig) else GuidanceConfig()
    guide = Guide.load(flags.sampling_system, flags.sampling_examples)
    longest = max(prompts, key=lambda prompt: len(prompt.tokens))
    return guide, max(0, len(guide.applied(longest, template).context) - len(longest.tokens))


def load_policy(config: OnPolicyConfig, algorithm: Plan) -> Engine:
    """Build the policy's engine, with a schedule over all steps of the algorithm."""
    num_steps = algorithm.num_steps(config.training, num_iterations=config.raft.num_raft_iteration)
    seed, per_step = config.run.seed, micro_batches_per_step(config, algorithm, distributed.world_size())
    return build_policy(
        config.model, config.lora, config.training, seed=seed, total_steps=num_steps, num_micro_batches=per_step
    )


def micro_batches_per_step(config: OnPolicyConfig, algorithm: Plan, num_processes: int) -> int:
    """Count the most micro-batches of an optimizer step on one rank; supervised replay doubles them."""

    def count(plan: Plan, its: OnPolicyConfig) -> int:
        if not its.needs.own_steps:
            return its.training.gradient_accumulation_steps
        num_steps = plan.num_steps(replace(its.training, num_train_epochs=1, max_steps=-1), num_iterations=1)
        return -(-plan.num_rows // (num_steps * its.training.per_device_train_batch_size * num_processes))

    most = max(starmap(count, parts_of(algorithm, config))) if Since.OWN_PHASES.applies() else count(algorithm, config)
    return most * (2 if config.replay.replay_dataset_path else 1)


def load_scorers(config: OnPolicyConfig, shared: SharedBase | None) -> tuple[Rewards, Rewards]:
    """Load rewards and judges, and print which; reward models may share the policy's base model."""
    options: dict[str, Any] = {"trust_remote_code": config.model.trust_remote_code, "shared": shared}
    options["seed"] = config.run.seed
    with loading_for(config.training):
        rewards = load_rewards(config.reward, **options)
        judges = load_judges(config.held_out.judges(), config.reward, gate=config.held_out.gate(), **options)
    for source in (*rewards.sources, *judges.sources):
        if config.sharing.offload_reward_model and isinstance(source.source, RewardModel):
            source.source.offload()
        if isinstance(source.source, RewardModel) and (doubt := source.source.contract.chance_warning()):
            warn_once(f"{source.flag}: this reward model is {doubt}. Its scores may be noise: train it on more pairs.")
    if distributed.is_main():
        names = ", ".join(spec.flag.partition(" ")[2] or named(spec.target) for spec in config.reward.specs())
        print(describe_default(config.reward, rewards) or f"reward: {names}")
    return rewards, judges


def lends_base(config: OnPolicyConfig) -> bool:
    """Whether the flags let other models use the base of the policy's adapter."""
    return config.lora.use_lora and config.sharing.share_base_model is not False


def needs_reference_copy(config: OnPolicyConfig, *, every_rank: bool) -> bool:
    """Whether any rank loads the initial model a second time; ``every_rank``: for the loss or a penalty."""
    measures_kl = config.measuring.kl_num_responses > 0 and not config.lora.use_lora
    return (every_rank or measures_kl) and not (lends_base(config) or config.lora.bits)


def share_base(config: OnPolicyConfig, engine: Engine) -> SharedBase | None:
    """The base model of the policy's adapter, to be shared by reward models; None to load them separately.

    Raises:
        UserError: if ``--share_base_model true`` is not possible.
    """
    wanted, name, objection = config.sharing.share_base_model, config.model.model_name_or_path, None
    if not config.lora.use_lora:
        objection = "full fine-tuning (without --use_lora) changes the base model"
    elif engine.zero_stage == 3:
        objection = "under ZeRO-3 no rank has the full base model"
    if objection and wanted:
        raise UserError(f"--share_base_model: {objection}.")
    if objection and config.lora.use_lora and wanted is None and distributed.is_main():
        print(f"loading reward models separately: {objection}")
    if objection or not lends_base(config):
        return None
    dtype = resolve_dtype(config.model.dtype)
    return SharedBase(engine.module, engine.generating, name, dtype, required=bool(wanted))


def load_reference(config: OnPolicyConfig, engine: Engine, *, every_rank: bool) -> Any:
    """The reference policy: a frozen copy of the initial model, or None if adapters can be disabled instead.

    The KL penalty and some algorithms (``every_rank``) need it on every device. To measure the KL, rank 0 keeps a copy
    in host memory. Under ZeRO-3 every rank has a share.
    """
    every_rank |= config.raft.kl_coefficient > 0
    is_here = every_rank or distributed.is_main() or engine.zero_stage == 3
    if not (is_here and needs_reference_copy(config, every_rank=every_rank)):
        return None
    model = load_frozen(config.model, config.training)
    on_device = every_rank and not config.sharing.offload_reference_model
    return model.to(distributed.device()) if on_device else model


def optional_digests(
    config: OnPolicyConfig, guide: Guide, candidates: Sequence[Candidates], benchmarks: Benchmarks
) -> dict[str, str]:
    """Digest the inputs that only some runs have, by flag: see ``raft.runs.provenance``."""
    acting = config.acting
    code = {"--tools": acting.tools, "--environment": acting.environment, "--reply": [acting.reply or ""]}
    inputs: dict[str, list[Any]] = {
        flag: [digest_of_code(source_code(_function(t))) for t in targets if t and not t.startswith("raft.")]
        for flag, targets in code.items()
    }
    inputs["--sampling_examples"] = [*guide.examples]
    inputs["--candidates"] = [source.sampler.identity for source in candidates]
    inputs["--benchmark"] = benchmarks.contents()
    return {flag: digest([parts]) for flag, parts in inputs.items() if parts}


def _function(target: str) -> str:
    return target.rpartition("=")[2] + ":" * (":" not in target)

"""Build an on-policy run: load its task (see ``task_setup``) and its models, then assemble the loop's objects."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import replace
from dataclasses import dataclass
from typing import Any

from raft.algorithms.loop.algorithm import Configured, Phase, Phases, Plan, Switch, parts_of
from raft.algorithms.loop.benchmarks import Benchmarks
from raft.algorithms.loop.candidates import Candidates
from raft.algorithms.loop.checkpoints import Checkpoints
from raft.algorithms.loop.collector import Collector
from raft.algorithms.loop.config import AlignConfig, OnPolicyConfig
from raft.algorithms.loop.data import check_texts, input_digests, load_replayed_rows, replay_of
from raft.algorithms.loop.held_out import Evaluator
from raft.algorithms.loop.policy_metrics import PolicyMetrics
from raft.algorithms.loop.progress import Progress
from raft.algorithms.loop.reporter import Reporter
from raft.algorithms.loop.run import OnPolicyRun
from raft.algorithms.loop.sampler_setup import check_policy_supported, load_sampler, sampling_context
from raft.algorithms.loop.scoring import Scorer
from raft.algorithms.loop.second_try import SecondTry, reason_against_second_try
from raft.algorithms.loop.signal_checks import check_signal, check_until_correct
from raft.algorithms.loop.task_defaults import chooses_response_limit, fitted_to_longest_responses, with_response_limit
from raft.algorithms.loop.task_setup import TaskInputs, settle_task
from raft.algorithms.loop.trainer import Schedule, Trainer
from raft.algorithms.loop.unseen_prompts import SeenInRun
from raft.core import distributed, text_files
from raft.core.default_rules import decided
from raft.core.devices import resolve_dtype
from raft.core.environment import without_full_gc
from raft.core.errors import UserError
from raft.core.resources import named
from raft.core.terminal import warn_once
from raft.core.text_files import entries
from raft.data import seen_prompts
from raft.data.chat.markup import SYSTEM, end_tokens, record_sampling, stop_strings
from raft.data.chat.templates import ConversationTemplate
from raft.data.tokens.batching import Batching
from raft.engine.build import (
    build_policy,
    digest_of_model,
    load_frozen,
    loading_for,
    text_batching,
)
from raft.engine.checkpoint import as_in_checkpoint
from raft.engine.engine import Engine
from raft.engine.loop import Replay
from raft.models.config_json import max_context_length
from raft.models.forward import SampledFrom
from raft.models.lora import refuse_untrained_end
from raft.models.shared_base import SharedBase
from raft.models.tokenizer import load_tokenizer
from raft.rewards.discard_rules import check_discard_rules
from raft.rewards.models.contract import quality_warning, refuse_incomplete
from raft.rewards.models.reward_model import RewardModel
from raft.rewards.rewards import Rewards, check_prompts_on_resume, describe_default_reward, load_judges, load_rewards
from raft.rollout.decoding.native_backend import Backend
from raft.rollout.episodes.agent import Agent
from raft.rollout.episodes.episodes import with_episodes
from raft.rollout.prompts import Guide, Prompt
from raft.rollout.samplers.model_sampler import LiveModel, ModelSampler, ReadyBackend
from raft.rollout.samplers.saved_model import refuse_crossing_responses
from raft.runs.journal import Journal
from raft.runs.provenance import recorded_digests
from raft.runs.run_directory import RunDirectory


def load_run[C: OnPolicyConfig](
    config: C,
    directory: RunDirectory,
    algorithm: Plan,
    reporter: Reporter | Callable[[C], Reporter],
    fit: Callable[[C, RunDirectory, Sequence[Prompt]], C] = lambda config, directory, prompts: config,
) -> OnPolicyRun:
    """Load the data and models of a run, without touching its directory. Cheap parts come first, to fail early.

    Args:
        reporter: a ``Reporter``, or a function that builds one from the final settings.
        fit: adapts the settings to the memory before any model is loaded, given the prompts.
    """
    check_signal(config)
    progress = Progress()
    with progress.timed("loading"), without_full_gc():
        tokenizer = load_tokenizer(config.model)
        template = ConversationTemplate(tokenizer, config.model.template)
        config = decided(config, stop_strings=[*stop_strings(tokenizer)])
        record_sampling(tokenizer, config.sampling.stop, tokenizer.init_kwargs.get(SYSTEM))
        config, task = settle_task(config, template, directory)  # warns if the trained system message is missing
        record_sampling(tokenizer, config.sampling.stop, config.sampling.system)
        min_response_limit = config.sampling.output_max_length
        config = fitted_to_longest_responses(
            config, task.longest_context, lambda flags: fit(flags, directory, task.prompts)
        )
        if isinstance(algorithm, Configured):  # it may build engines of its own from these settings
            algorithm = algorithm.with_config(config)
        with as_in_checkpoint(directory, "policy"):
            policy = load_policy(config, algorithm)
        check_policy_supported(config, policy, tokenizer, task.all_prompts)
        if chooses_response_limit(config):
            config = with_response_limit(config, min_response_limit, policy, template, task.prompts, task.guide)
        if config.needs.ratios and not directory.resumes:
            tokens, limit = (prompt.tokens for prompt in task.prompts), config.sampling.output_max_length
            refuse_crossing_responses(policy.module.config, tokens, limit, name=config.model.model_name_or_path)
        task = replace(task, replayed=load_replayed_rows(config, template))
        models = _load_models(config, directory, algorithm, policy, template, task)
        check_until_correct(config, models.rewards)
        texts = {"--perplexity_dataset_path": models.measures.texts, "--replay_dataset_path": task.replayed}
        check_texts(config, models.policy, texts)
        # Last, since vLLM takes the memory that is left. The settings are final from here on.
        config, backend = load_sampler(config, models.engines, tokenizer, task.all_prompts, task.num_guiding)
    sampling = config.sampling
    end_token_ids = tuple(end_tokens(tokenizer, models.policy.module, sampling.stop))
    made_from = input_digests(config, models.policy, task.prompts, task.held_out, texts)
    made_from |= models.digests(config) | task.digests(config)
    prompts, held_out = task.with_all_columns()
    seen = task.seen and replace(task.seen, prompts=prompts)
    loaded = Loaded(
        config=config,
        directory=directory,
        algorithm=algorithm,
        reporter=reporter(config) if callable(reporter) else reporter,
        progress=progress,
        journal=Journal(directory.path / "journal"),
        tokenizer=tokenizer,
        prompts=prompts,
        held_out=held_out,
        engines=models.engines,
        batching=models.batching,
        replay=replay_of(config, task.replayed, models.batching) if task.replayed else None,
        rewards=models.rewards,
        judges=models.judges,
        measures=models.measures,
        backend=backend,
        source=SampledFrom(sampling.temperature, end_token_ids, sampling.output_min_length),
        made_from=made_from,
        guide=task.guide,
        num_guiding=task.num_guiding,
        candidates=task.candidates,
        agent=task.agent,
        benchmarks=task.benchmarks,
        seen=seen and _seen_so_far(seen, directory, made_from),
    )
    return OnPolicyRun(**assemble(loaded))


@dataclass(frozen=True)
class _Models:
    """The models and reward sources of a run.

    Attributes:
        engines: the models in training by name, ``policy`` first.
        measures: holds the reference policy, and measures the policy against it.
    """

    engines: dict[str, Engine]
    batching: Batching
    rewards: Rewards
    judges: Rewards
    measures: PolicyMetrics

    @property
    def policy(self) -> Engine:
        return self.engines["policy"]

    def digests(self, config: OnPolicyConfig) -> dict[str, str]:
        """Digest the reward sources and the models other than the policy, by flag."""
        digests = self.rewards.identities() | self.judges.identities()
        for name, (flag, path) in config.other_models.items():
            digests[flag] = digest_of_model(path, self.engines[name])
        return digests


def _seen_so_far(seen: SeenInRun, directory: RunDirectory, made_from: Mapping[str, str]) -> SeenInRun:
    """On resume, mark the prompts before the checkpoint as already recorded, because the data may have changed.

    Only rank 0 does this.
    """
    if not (directory.resumes and distributed.is_main()):
        return seen
    differs = recorded_digests(directory.path).get("--dataset_path") not in (None, made_from["--dataset_path"])
    is_changed = differs and directory.accepts_changed_inputs  # otherwise a newer version only parses it differently
    with suppress(UserError, LookupError, OSError):  # the positions before the checkpoint may have had other data
        state = entries(directory.path / "checkpoints", "*[0-9]")[-1] / "state.json"
        if is_changed or (directory.path / seen_prompts.FILE).is_file():  # the record is written before each checkpoint
            seen.num_drawn = text_files.read_json_object(state)["cursor"]
    return seen


def _load_models(
    config: OnPolicyConfig,
    directory: RunDirectory,
    algorithm: Plan,
    policy: Engine,
    template: ConversationTemplate,
    task: TaskInputs,
) -> _Models:
    """Load the algorithm's other models, the rewards and the reference policy; check them on the task."""
    if not (directory.resumes or config.sampling.stop):
        refuse_untrained_end(policy.module, config.lora, template)
    with as_in_checkpoint(directory, "critic"):
        engines = {"policy": policy, **algorithm.build_engines(policy)}
    batching = text_batching([*engines.values()], template.tokenizer)

    rewards, judges = load_scorers(config, share_base(config, policy))
    for scorer in () if directory.resumes else (*rewards.sources, *judges.sources):
        if isinstance(scorer.source, RewardModel):
            refuse_incomplete(scorer.source.contract_file)
    if task.agent:
        rewards = task.agent.connect(rewards, judges)
    if directory.resumes and not directory.accepts_changed_inputs:
        rewards, judges = (check_prompts_on_resume(scorers, task.all_prompts) for scorers in (rewards, judges))
    else:
        rewards.check_prompts(task.all_prompts)
        judges.check_prompts(task.all_prompts)
    check_discard_rules(config.discard, task.all_prompts)

    with as_in_checkpoint(directory, "policy"):
        reference = load_reference(config, policy, every_rank=algorithm.reads_reference)
    context_length = max_context_length(policy.module.config)
    measures = PolicyMetrics(config, template, batching, reference, context_length, task.held_out_sources)
    return _Models(engines, batching, rewards, judges, measures)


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
        """Count the micro-batches of one algorithm. ``its`` is that algorithm's config."""
        if not its.needs.own_steps:
            return its.training.gradient_accumulation_steps
        num_steps = plan.num_steps(replace(its.training, num_train_epochs=1, max_steps=-1), num_iterations=1)
        return -(-plan.num_rows // (num_steps * its.training.per_device_train_batch_size * num_processes))

    max_count = max(count(plan, phase_config) for plan, phase_config in parts_of(algorithm, config))
    return max_count * (2 if config.replay.replay_dataset_path else 1)


def load_scorers(config: OnPolicyConfig, shared: SharedBase | None) -> tuple[Rewards, Rewards]:
    """Load the rewards and judges, and print the rewards' names. Reward models may share the policy's base model."""
    options: dict[str, Any] = {
        "trust_remote_code": config.model.trust_remote_code,
        "shared": shared,
        "seed": config.run.seed,
    }
    with loading_for(config.training):
        rewards = load_rewards(config.reward, **options)
        judges = load_judges(config.held_out.judges(), config.reward, gate=config.held_out.gate(), **options)
    for scorer in (*rewards.sources, *judges.sources):
        if config.sharing.offload_reward_model:
            scorer.source.offload()
        if doubt := quality_warning(scorer.source.contract):
            warn_once(f"{scorer.flag}: this reward model {doubt}. Its scores may be noise: train it on more pairs.")
    if distributed.is_main():
        names = ", ".join(spec.flag.partition(" ")[2] or named(spec.target) for spec in config.reward.specs())
        print(describe_default_reward(config.reward, rewards) or f"reward: {names}")
    return rewards, judges


def lends_base(config: OnPolicyConfig) -> bool:
    """Whether the flags let other models use the base of the policy's adapter."""
    return config.lora.use_lora and config.sharing.share_base_model is not False


def needs_reference_copy(config: OnPolicyConfig, *, every_rank: bool) -> bool:
    """Whether any rank loads the initial model a second time, as the reference policy.

    Args:
        every_rank: whether the loss or a KL penalty needs the reference, and not only metrics or RAFT's anchor.
    """
    measures_kl = (config.measuring.kl_num_responses > 0 or config.is_anchored) and not config.lora.use_lora
    return (every_rank or measures_kl) and not (lends_base(config) or config.lora.bits)


def share_base(config: OnPolicyConfig, engine: Engine) -> SharedBase | None:
    """Return the policy's base model for reward models to share, or None if they must be loaded separately.

    Raises:
        UserError: if ``--share_base_model true`` is not possible.
    """
    is_required = bool(config.sharing.share_base_model)
    if is_required and not config.lora.use_lora:
        raise UserError("--share_base_model: full fine-tuning (without --use_lora) changes the base model.")
    if not lends_base(config):
        return None
    if engine.zero_stage == 3:
        objection = "under ZeRO-3 no rank has the full base model"
        if is_required:
            raise UserError(f"--share_base_model: {objection}.")
        if distributed.is_main():
            print(f"loading reward models separately: {objection}")
        return None
    name, dtype = config.model.model_name_or_path, resolve_dtype(config.model.dtype)
    return SharedBase(engine.module, engine.generating, name, dtype, required=is_required)


def load_reference(config: OnPolicyConfig, engine: Engine, *, every_rank: bool) -> Any:
    """Load a frozen copy of the initial model as the reference policy; None if this rank needs no copy.

    The KL penalty and some algorithms (``every_rank``) need it on every device. For KL metrics and RAFT's anchor,
    only rank 0 keeps a copy, in host memory. With the anchor and ``--offload_reference_model``, every rank keeps a
    copy, and the ranks share the anchor's work. Under ZeRO-3, every rank has a shard.
    """
    every_rank = every_rank or config.raft.kl_coefficient > 0
    shares_anchor = config.is_anchored and config.sharing.offload_reference_model
    is_on_this_rank = every_rank or shares_anchor or distributed.is_main() or engine.zero_stage == 3
    if not is_on_this_rank or not needs_reference_copy(config, every_rank=every_rank):
        return None
    model = load_frozen(config.model, config.training)
    if every_rank and not config.sharing.offload_reference_model:
        return model.to(distributed.device())
    return model


# ----------------------------------------------------------------------------------------------------------------------
# Join the loaded data and models of a run into the objects that its loop calls.


@dataclass(frozen=True)
class Loaded:
    """Everything that a run has loaded, with its final settings.

    Attributes:
        engines: the models in training by name, ``policy`` first.
        source: the distribution that responses are sampled from.
        made_from: digests of data, weights and rewards, by flag.
        num_guiding: tokens that the guide adds to a prompt.
    """

    config: OnPolicyConfig
    directory: RunDirectory
    algorithm: Plan
    reporter: Reporter
    progress: Progress
    journal: Journal
    tokenizer: Any
    prompts: Sequence[Prompt]
    held_out: Sequence[Prompt]
    engines: Mapping[str, Engine]
    batching: Batching
    replay: Replay | None
    rewards: Rewards
    judges: Rewards
    measures: PolicyMetrics
    backend: Backend
    source: SampledFrom
    made_from: Mapping[str, str]
    guide: Guide
    num_guiding: int
    candidates: Sequence[Candidates]
    agent: Agent | None
    benchmarks: Benchmarks
    seen: SeenInRun | None


def assemble(loaded: Loaded) -> dict[str, Any]:
    """Return the arguments of :class:`raft.algorithms.loop.run.OnPolicyRun`."""
    config, directory, progress, engines = loaded.config, loaded.directory, loaded.progress, loaded.engines
    engine = engines["policy"]
    template = ConversationTemplate(loaded.tokenizer, config.model.template)
    policy = _policy_sampler(loaded, template)
    sampler = with_episodes(policy, loaded.agent, config.sampling.prompt_max_length + loaded.num_guiding)
    schedule = Schedule(config, loaded.algorithm, engines)
    checkpoints = Checkpoints(config, directory, progress, loaded.journal, engines, loaded.tokenizer, seen=loaded.seen)

    def position() -> dict[str, Any]:
        epoch = progress.cursor / len(loaded.prompts)
        return {"global_step": engine.num_steps, "max_steps": schedule.length, "epoch": epoch}

    scorer = Scorer(loaded.rewards, loaded.judges, directory, progress, position)
    evaluator = Evaluator(
        config=config,
        directory=directory,
        progress=progress,
        engine=engine,
        prompts=loaded.held_out,
        sampler=sampler,
        unaided=policy,
        scorer=scorer,
        measures=loaded.measures,
        benchmarks=loaded.benchmarks,
        export=checkpoints.export,
        seen=loaded.seen,
    )
    collector = Collector(loaded.prompts, sampler, scorer, loaded.measures, engine, progress)
    trainer = Trainer(directory, progress, engines, loaded.batching, loaded.replay, schedule, checkpoints)
    return {
        "config": config,
        "directory": directory,
        "progress": progress,
        "engines": engines,
        "template": template,
        "phases": _phases(loaded, template),
        "collector": collector,
        "measures": loaded.measures,
        "trainer": trainer,
        "evaluator": evaluator,
        "checkpoints": checkpoints,
        "reporter": loaded.reporter,
        "made_from": loaded.made_from,
    }


def _policy_sampler(loaded: Loaded, template: ConversationTemplate) -> ModelSampler:
    """Build the sampler of the model in training."""
    config, engine = loaded.config, loaded.engines["policy"]
    running = ReadyBackend(loaded.backend, config.sampling.rollout_batch_size, may_stream=True)
    context = sampling_context(config, engine)
    model = LiveModel(running, lambda: engine.generating(by_layer=config.backend.reads_by_layer), context)
    return ModelSampler(template, model)


def _phases(loaded: Loaded, template: ConversationTemplate) -> Phases:
    """Give each algorithm its final settings. Only the first gets the guide, the candidates and the second try."""
    plan, phases = loaded.algorithm, []
    for algorithm, config in parts_of(plan, loaded.config):
        configured = algorithm.with_config(config) if isinstance(algorithm, Configured) else algorithm
        phases.append(Phase(configured, config, replace(loaded.source, temperature=config.sampling.temperature)))
    phases[0].guide, phases[0].candidates = loaded.guide, loaded.candidates
    phases[0].second_try = _second_try(loaded, phases[0].config, template)
    rule = plan.config.algorithm.switch_rule if isinstance(plan, Switch) else None
    return Phases(phases, loaded.progress, rule)


def _second_try(loaded: Loaded, config: OnPolicyConfig, template: ConversationTemplate) -> SecondTry | None:
    """Build the second try, or return None. A RAFT run with a checker prints that it has one, or why it has none."""
    if not isinstance(config, AlignConfig):
        return None
    if reason := reason_against_second_try(config, loaded.rewards):
        if config.needs.pool and loaded.rewards.checkers:
            _announce(f"no second try, because {reason}")
        return None
    room = sampling_context(loaded.config, loaded.engines["policy"]) - config.sampling.output_max_length
    _announce("second try: unsolved prompts get variants of their wrong responses, and then worked examples")
    return SecondTry(config, loaded.progress, template, loaded.guide, loaded.prompts, loaded.held_out, room)


def _announce(line: str) -> None:
    if distributed.is_main():
        print(line)

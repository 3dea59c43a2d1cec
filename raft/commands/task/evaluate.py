"""`raft evaluate`: measure models, runs and endpoints with the held-out evaluation of a run."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, nullcontext, redirect_stdout
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from raft.commands.task.evaluate_config import ANY_LENGTH, EvaluateConfig, run_of
from raft.commands.task.evaluate_prompts import load_held_out
from raft.core import distributed
from raft.core.argument import with_settings
from raft.core.config import require
from raft.core.folders import entries
from raft.core.precision import resolve_dtype
from raft.core.resources import located
from raft.core.terminal import note, warn_once, without_passwords
from raft.core.versions import FORMAT
from raft.core.yaml_file import load_yaml
from raft.data.chat import clock
from raft.data.chat.turns import SYSTEM
from raft.data.split import is_spread
from raft.environments.agent import Agent
from raft.environments.episodes import RESET_TOKENS, acting
from raft.models.loading import num_token_ids
from raft.models.pretrained import silence_libraries
from raft.onpolicy.evaluation import Evaluation
from raft.onpolicy.metrics import held_out_text
from raft.onpolicy.progress import Progress
from raft.onpolicy.scoring import Scorer
from raft.onpolicy.setup import load_run_agent, load_scorers, reading_for
from raft.onpolicy.skills import Benchmarks
from raft.reports.evaluation import Result, describe, summarize
from raft.rollout.answering_config import LoadingConfig
from raft.rollout.compatibility import check_tokenizer_matches_model, refuse_unknown_tokens
from raft.rollout.decoding.backend import NativeBackend
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.column import Column
from raft.rollout.samplers.interface import Sampler, one_each
from raft.rollout.samplers.kinds import SamplerOptions, load_sampler, names_model
from raft.rollout.samplers.model_sampler import ModelSampler
from raft.rollout.samplers.saved_model import SavedModel, find_sources, sampler_names
from raft.rollout.samples import Sample
from raft.runs import provenance
from raft.runs.files import json_safe, refuse_unwritable, write_json, write_jsonl
from raft.runs.run_directory import new_run_path

FLAG = "--models"
RESULT, RESPONSES = FILES = ("evaluation.json", "responses.jsonl")


@dataclass(frozen=True)
class Subject:
    """A sampler to evaluate, with its prompts and benchmarks in its own tokens; ``text`` is its flag's value."""

    name: str
    text: str
    sampler: Sampler
    prompts: Sequence[Prompt]
    benchmarks: Benchmarks


def main(config: EvaluateConfig) -> dict[str, Any]:
    """Evaluate on all ranks, one model at a time; rank 0 writes and prints. Returns the content of evaluation.json."""
    silence_libraries()
    distributed.initialize()
    config, directory = _resolved(config), _directory(config)
    with redirect_stdout(sys.stderr):
        agent = load_run_agent(config)
        subjects, rows = _load(config, agent)
        scorer = _scorer(config, agent, subjects[0].prompts)
        results: list[Result] = []
        for subject in subjects:
            results.append(_measure(config, subject, agent, scorer, results))
            if distributed.is_main():  # after each model, so that an interruption keeps its responses
                (directory / RESULT).unlink(missing_ok=True)
                write_jsonl(directory / RESPONSES, _rows(results))
    summary = summarize(results, scorer.rewards, config.held_out.group_by)
    report: dict[str, Any] = json_safe({"prompts": rows, "settings": _settings(config), **summary})
    report["directory"] = str(directory)
    if distributed.is_main():
        write_json(directory / RESULT, report)
        print(json.dumps(report, indent=2) if config.evaluate.json else describe(report))
    return report


def _resolved(config: EvaluateConfig) -> EvaluateConfig:
    """Resolve the dtypes as a run does, and show chat templates the date of the first run among the models."""
    run = next(filter(None, map(run_of, config.models)), None)
    clock.fix_run_time(None)
    clock.fix_run_time(distributed.broadcast((run and provenance.recorded_time(run)) or clock.run_time().isoformat()))
    if bits := config.lora.bits:
        warn_once(f"--load_in_{bits}bit is ignored: the figures are those of the full base model, not of the run")
    dtype, of_rewards = distributed.broadcast(resolve_dtype(config.model.dtype)), config.reward.reward_dtype
    reward = {"reward_dtype": dtype if of_rewards == "auto" else of_rewards}
    return with_settings(config, model={"dtype": dtype}, reward=reward)


def _directory(config: EvaluateConfig) -> Path:
    """Choose the directory; raise UserError if it has other files than those of an evaluation, which are replaced."""
    directory = Path(distributed.broadcast(config.run.output_dir or new_run_path("evaluate")))
    refuse_unwritable(directory, "--output_dir")
    names = {path.name.removesuffix(".part") for path in entries(directory)} if directory.is_dir() else set()
    require(
        names <= {*FILES},
        f"--output_dir: {directory} has other files, expected a new directory or that of an earlier evaluation.",
    )
    return directory


def _load(config: EvaluateConfig, agent: Agent | None) -> tuple[list[Subject], dict[str, Any]]:
    """Load and check all samplers and their prompts, without any weights; also describe the prompts."""
    texts, flags = config.models, config.reward
    options = SamplerOptions(LoadingConfig.of(config.model), config.backend)
    remote = replace(options.remote, retries=flags.reward_retries, requests=flags.reward_requests)
    options = replace(options, remote=remote, batch_size=config.sampling.inference_batch_size_per_device)
    samplers = [load_sampler(text, FLAG, options) for text in texts]
    names = sampler_names(texts, find_sources([(FLAG, text) for text in texts if names_model(text)]))
    with reading_for(config, agent, *(text.removeprefix("column:") for text in texts)):
        prompts, rows = load_held_out(config, [sampler.template for sampler in samplers], agent)
        benchmarks = [Benchmarks(config, sampler.template) for sampler in samplers]
    parts = zip(
        map(without_passwords, names), map(without_passwords, texts), samplers, prompts, benchmarks, strict=True
    )
    subjects = [Subject(*part) for part in parts]
    for subject in subjects:
        _check(config, subject)
        _check_split(config, subject)
    return subjects, rows


def _check(config: EvaluateConfig, subject: Subject) -> None:
    """Raise UserError if a sampler cannot answer the prompts; warn if it misses its system message."""
    sampler = subject.sampler
    if isinstance(sampler, Column):
        sampler.max_per_prompt(subject.prompts)
    if not (isinstance(sampler, ModelSampler) and isinstance(sampler.model, SavedModel)):
        return
    tokenizer, path, num_ids = (
        sampler.template.tokenizer,
        sampler.model.source.path,
        num_token_ids(sampler.model.config),
    )
    check_tokenizer_matches_model(tokenizer, num_ids, name=path, where=FLAG)
    refuse_unknown_tokens((prompt.tokens for prompt in subject.prompts), num_ids, name=path, where=FLAG)
    if tokenizer.init_kwargs.get(SYSTEM) and all(one.messages[0]["role"] != "system" for one in subject.prompts):
        warn_once(f"{subject.name} was trained with a system message, and these prompts have none. Pass --system")


def _check_split(config: EvaluateConfig, subject: Subject) -> None:
    """Warn if a run has trained on the same file, but has not held out the rows that are evaluated."""
    if not (run := run_of(subject.text)):
        return
    own, held_out = EvaluateConfig.flat(load_yaml(run / "config.yaml")), config.held_out
    trained, evaluated = located(own.get("dataset_path")), held_out.eval_dataset_path or config.raft.dataset_path
    if not trained or Path(trained).resolve() != Path(evaluated).resolve():
        return
    percent = 100 if held_out.eval_dataset_path else held_out.validation_split_percentage
    own_percent = 0 if own.get("eval_dataset_path") else own.get("validation_split_percentage", 0)
    is_same_rule = is_spread(own.get("data_rules", FORMAT)) == is_spread(config.reading.data_rules)
    if own_percent < percent or not is_same_rule:
        flags = f"--validation_split_percentage {own_percent:g} --data_rules {own.get('data_rules', FORMAT)}"
        remedy = (
            f"To evaluate its own held-out rows, pass the file as --dataset_path, with {flags}"
            if own_percent
            else "Pass --eval_dataset_path with other rows"
        )
        warn_once(f"{subject.name} may have trained on these prompts, because it held out others or none. {remedy}")


def _scorer(config: EvaluateConfig, agent: Agent | None, prompts: Sequence[Prompt]) -> Scorer:
    rewards, judges = load_scorers(config, None)
    rewards = agent.connect(rewards, judges) if agent else rewards
    for scorers in (rewards, judges):
        scorers.check_prompts(prompts)
    return Scorer(rewards, judges, None, Progress(), lambda: {"global_step": 0, "max_steps": 1, "epoch": 0.0})


def _measure(
    config: EvaluateConfig, subject: Subject, agent: Agent | None, scorer: Scorer, earlier: Sequence[Result]
) -> Result:
    """Evaluate a sampler as the next iteration of a run, in which the first sampler is iteration 0."""
    sampler, prompts, progress, sampling = subject.sampler, subject.prompts, scorer.progress, config.sampling
    progress.iteration, start = len(earlier), progress.seconds.get("evaluation", 0.0)
    limit = None if sampling.prompt_max_length == ANY_LENGTH else sampling.prompt_max_length
    first = [sample for result in earlier[:1] for sample in result.answered]

    def rivals(samples: Sequence[Sample]) -> Sequence[Sample]:
        first[:] = first or samples
        return first

    def check(samples: Sequence[Sample]) -> None:
        require(bool(samples), f"{FLAG}: {subject.text} gave no response, expected one to each prompt.")

    note(f"evaluating {subject.name} on {len(prompts)} prompts")
    with ExitStack() as stack:
        model = None
        if isinstance(sampler, ModelSampler):  # loaded once for prompts, pass@k and benchmarks
            asked = [*prompts, *(one for questions in subject.benchmarks.questions.values() for one in questions)]
            longest, room = max(len(one.tokens) for one in asked), sampler.model.context - sampling.output_max_length
            if agent and agent.factories:
                longest = max(longest, min(limit or longest + RESET_TOKENS, room))
            count = len(prompts) * config.held_out.eval_samples_per_prompt
            backend = stack.enter_context(sampler.running(longest + sampling.output_max_length, count)).backend
            model = partial(getattr, backend, "model") if isinstance(backend, NativeBackend) else None
            del backend
        if subject.benchmarks.tasks and model is None:
            warn_once(f"--benchmark: {subject.name} skips the tasks of lm-eval, which need the built-in sampler")
        parts = (config, progress, prompts, acting(sampler, agent, limit), sampler, scorer, subject.benchmarks)
        evaluation = Evaluation(*parts, rivals, model and (lambda: nullcontext(model())))
        samples = evaluation.responses(check)
        metrics = evaluation.metrics(samples)
    note(f"{subject.name}: {held_out_text(metrics, samples).removeprefix('held-out ')}")
    seconds = progress.seconds["evaluation"] - start
    return Result(subject.name, subject.text, one_each(samples, prompts), samples, metrics, seconds)


def _rows(results: Sequence[Result]) -> Iterator[dict[str, Any]]:
    for result in results:
        yield from ({"model": result.name} | sample.as_json(standalone=True) for sample in result.samples)


def _settings(config: EvaluateConfig) -> dict[str, Any]:
    rewards = config.reward.reward or [config.reward.reward_model_or_path]
    return {
        "reward": [*map(without_passwords, rewards)],
        "system": config.sampling.system,
        "eval_temperature": config.held_out.eval_temperature,
        "output_max_length": config.sampling.output_max_length,
        "dtype": config.model.dtype,
        "seed": config.run.seed,
    }

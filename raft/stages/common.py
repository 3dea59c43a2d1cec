"""The start and the end of every training command: run directory, settings, summary."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, TypeVar

from raft.core import distributed, gpu, json_file, signals
from raft.core.argument import to_dict, to_yaml, with_settings
from raft.core.config import LoraConfig, StageConfig
from raft.core.errors import UserError
from raft.core.precision import resolve_dtype
from raft.core.requirements import install_command
from raft.core.yaml_file import load_yaml
from raft.data.chat import clock
from raft.engine.checkpoint import check_resumable
from raft.engine.engine import Engine
from raft.engine.settings import deepspeed_config
from raft.models.lora import check_not_adapter
from raft.models.pretrained import silence_libraries
from raft.onpolicy.config import AlignConfig, OnPolicyConfig
from raft.rewards.spec import RewardSpec, parse_specs
from raft.runs import formats, provenance, resume_policy
from raft.runs.nodes import check_nodes, other_input, refuse_difference
from raft.runs.run_directory import ENVIRONMENT, RunDirectory, new_run_path
from raft.runs.trackers import check_trackers_installed, open_trackers

C = TypeVar("C", bound=StageConfig)
MODEL_FLAGS = ("model_name_or_path", "reward_model_or_path", "reward_base_model", "critic_init_path")
SOURCE_FLAGS = ("reward", "judge")


def open_run(config: C, command: str) -> tuple[C, RunDirectory]:
    """Join the process group, choose and check the run directory without touching it, and resolve the flags.

    Returns:
        The config with every setting resolved that depends on the time, the hardware, the number of processes or the
        run that is resumed; and the run directory, to be claimed with :func:`claim_run_directory`.

    Raises:
        UserError: if the directory cannot be used, if a flag may not change on resume, or if LoRA is to be trained on a
            LoRA adapter.
    """
    silence_libraries()
    distributed.initialize()
    flags = config.run
    check_trackers_installed(flags.report_to)
    check_not_adapter(config.model, config.lora)
    check_lora(config, command)
    path = distributed.broadcast(flags.output_dir or new_run_path(command))
    if not flags.output_dir and distributed.is_main():
        print(f"run directory: {path}")
    run = RunDirectory(path, writes=distributed.is_main())
    run.resumes = flags.resume == "true" or distributed.broadcast(flags.resume == "auto" and run.has_run)
    run.check(resume=run.resumes, overwrite=flags.overwrite_output_dir)
    settings = {name: value for group in to_dict(config).values() for name, value in group.items()}
    check_nodes(run.path, settings | {"output_dir": path})
    # config.yaml and model cards describe the run, not how it was restarted.
    run.accepts_changed_inputs = flags.changed_inputs == "accept"
    config = with_settings(config, run={"output_dir": path, "resume": "false", "changed_inputs": "refuse"})
    resolve_time(run)
    if flags.overwrite_output_dir and not run.resumes:
        check_inputs_outside_output_dir(config, run.path)
    if run.resumes:
        refuse_other_command(run.path, command)
    run.command = command
    recorded = distributed.broadcast(load_yaml(run.path / "config.yaml")) if run.resumes else {}
    run.has_old_journal, recorded = formats.format_of(recorded) == 1, formats.upgraded(recorded)
    config = resume_policy.apply_recorded_settings(config, recorded)
    config = with_settings(config, model={"dtype": distributed.broadcast(resolve_dtype(config.model.dtype))})
    config = resolve_reward_dtype(config, recorded)
    recorded, run.moved_inputs = follow_moved_models(config, recorded)
    changed = resume_policy.check_settings_unchanged(config, recorded)
    run.forgets_journal = bool(changed)
    if run.resumes:
        check_resumable(run, changed)
    print_changed(changed)
    config = preserve_step_size(run, config, recorded)
    if distributed.is_main():
        print(f"device: {gpu.describe(distributed.world_size())}; dtype: {config.model.dtype}")
        for line in unused_flags(config):
            print(line)
    return config, run


def print_changed(settings: Sequence[str]) -> None:
    """Print which settings or inputs of a resumed run have changed, if any."""
    if settings and distributed.is_main():
        print(f"{', '.join(settings)} changed: takes effect after the last checkpoint")
        if {"--dataset_path", "--eval_dataset_path"} & set(settings):
            print("if held-out rows differ, curves, best/ and early stopping compare means over different rows")
        if any(name.startswith(("--reward", "--judge")) for name in settings):
            print(
                "scores from before the change are not comparable with later ones, unless only an error was corrected"
            )


def refuse_other_command(run: Path, command: str) -> None:
    """Raise UserError if the run to resume is one of another command, or of a later version."""
    recorded = json_file.read_object(run / ENVIRONMENT, "--resume") if (run / ENVIRONMENT).exists() else {}
    formats.check_readable(recorded, run)
    if (before := recorded.get("command")) not in (None, command):
        raise UserError(f"--resume: {run} is a run of raft {before}, expected one of raft {command}.")


def check_lora(config: StageConfig, command: str) -> None:
    """Raise UserError if LoRA's settings do not go with the command, ZeRO or the packages."""
    lora, flag = config.lora, f"--load_in_{config.lora.bits}bit"
    if lora.use_lora and lora.changes_base and command not in ("sft", "reward"):
        raise UserError(
            f"--init_lora_weights: got {lora.init_lora_weights}, expected default, gaussian or orthogonal: raft "
            f"{command} compares with the reference policy, which this initialisation changes."
        )
    if lora.bits and deepspeed_config(config.training, bf16=False)["zero_optimization"].get("stage", 0) == 3:
        raise UserError(
            f"{flag} cannot be combined with ZeRO-3, which shards weights in their own precision: use ZeRO-2."
        )
    if lora.bits == 4 and find_spec("bitsandbytes") is None:
        raise UserError(f"{flag} requires bitsandbytes: {install_command('quant')}.")


def resolve_time(run: RunDirectory) -> None:
    """Let chat templates on every rank see the time of the run's first start, which environment.json records."""
    recorded = provenance.recorded_time(run.path) if run.resumes and distributed.is_main() else None
    clock.fix_run_time(None)  # forget an earlier run of this process
    run.time = distributed.broadcast(recorded or clock.run_time().isoformat())
    clock.fix_run_time(run.time)


def resolve_reward_dtype(config: C, recorded: Mapping[str, Any]) -> C:
    """Let reward models compute in the policy's dtype unless a flag says otherwise.

    A run that was started before this rule keeps ``auto``, which depends on the hardware.
    """
    if isinstance(config, OnPolicyConfig) and config.reward.reward_dtype == "auto" and "reward" not in recorded:
        return with_settings(config, reward={"reward_dtype": config.model.dtype})
    return config


def check_inputs_outside_output_dir(config: Any, directory: Path) -> None:
    """Raise UserError if ``--overwrite_output_dir`` would delete a model or data that the run reads."""
    here = directory.resolve()
    for group in to_dict(config).values():
        for name, value in group.items():
            for text in value if isinstance(value, list) else [value]:
                for path in text.split(",") if isinstance(text, str) and name != "output_dir" else ():
                    if path and os.path.exists(path) and Path(path).resolve().is_relative_to(here):
                        raise UserError(
                            f"--overwrite_output_dir would delete {directory}, which contains --{name} {path}; choose "
                            "another --output_dir."
                        )


def unused_flags(config: Any) -> Iterator[str]:
    """Yield a line for each changed flag that has no effect in this run, or a bad one."""
    if isinstance(config, AlignConfig) and config.needs.pairs and config.discard.discard_unfinished:
        yield (
            "--discard_unfinished with online-dpo: truncated responses are never the rejected ones, so responses can "
            "become longer. Better: --missing_eos_penalty 1"
        )
    if isinstance(config, AlignConfig) and config.has_own_steps and config.training.gradient_accumulation_steps > 1:
        algorithm = config.algorithm.algorithm
        yield f"--gradient_accumulation_steps has no effect with {algorithm}: see --updates_per_iteration"
    zero, count = deepspeed_config(config.training, bf16=False), config.training.gradient_accumulation_steps
    if zero["zero_optimization"] == {"stage": 2} and min(count, distributed.world_size()) > 1:
        yield (
            f"ZeRO-2 reduces gradients {count} times per step; --deepspeed raft:zero1 does it once, if every GPU has "
            "room for all gradients (--dry_run)"
        )
    lora, default = config.lora, LoraConfig()
    for name in vars(lora) if not lora.use_lora else ():
        if getattr(lora, name) != getattr(default, name):
            value = getattr(lora, name)
            yield f"--{name} {' '.join(value) if isinstance(value, list) else value} has no effect without --use_lora"
    if every := config.training.eval_steps:
        if isinstance(config, OnPolicyConfig):
            yield f"--eval_steps {every} has no effect in raft align; use --eval_every_n_iterations"
        elif not (config.data.eval_dataset_path or config.data.validation_split_percentage):
            yield f"--eval_steps {every} has no effect without held-out rows: --validation_split_percentage is 0"


def preserve_step_size(run: RunDirectory, config: C, recorded: Mapping[str, Any]) -> C:
    """Record the rows of an optimizer step at a run's first start, and keep them on resume."""
    num_processes, training = distributed.world_size(), config.training
    run.started_with = {"processes": num_processes} | resume_policy.step_size(training)
    if not run.resumes or (isinstance(config, OnPolicyConfig) and config.has_own_steps):
        return config
    run.started_with = distributed.broadcast(resume_policy.initial_step_settings(run.path, recorded, num_processes))
    accumulation, message = resume_policy.keep_rows_per_step(training, run.started_with, recorded, num_processes)
    if message and distributed.is_main():
        print(message)
    return with_settings(config, training={"gradient_accumulation_steps": accumulation})


def claim_run_directory(run: RunDirectory, config: StageConfig, made_from: Mapping[str, str]) -> None:
    """Claim the run directory after data and models are loaded, so that a failed start leaves nothing behind.

    From here on, SIGTERM and SIGINT stop the run between two units of work: see ``raft.core.signals``.

    Args:
        made_from: digests of the loaded data and models, by flag.

    Raises:
        UserError: if the directory is in use, or if the inputs of a resumed run have changed.
    """
    refuse_difference(made_from, other_input)
    before = distributed.broadcast(provenance.recorded_digests(run.path)) if run.resumes else {}
    before = {run.moved_inputs.get(flag, flag): digest for flag, digest in before.items()}
    changed = provenance.changed_inputs(made_from, before, accept=run.accepts_changed_inputs)
    if changed:
        check_resumable(run, [flag.removeprefix("--") for flag in changed])
        run.forgets_journal = True
    print_changed(changed)
    run.inputs = {**before, **made_from}
    run.start(to_yaml(config), resume=run.resumes, overwrite=config.run.overwrite_output_dir)
    if run.writes:
        run.trackers = open_trackers(run.path, config.run.report_to, to_dict(config))
    signals.listen(str(run.path))
    distributed.barrier()


def finish_run(run: RunDirectory, engine: Engine, summary: dict[str, Any], *, has_card: bool = False) -> None:
    """Write summary.json, curves, model card (unless the model has one) and report, and print where the model is."""
    from raft.reports.curves import draw_training_curves
    from raft.reports.model_card import write_card
    from raft.reports.page.page import write_page

    if distributed.is_main():
        run.write_json("summary.json", {"num_steps": engine.num_steps, **summary})
        draw_training_curves(run.path)
        if not has_card:
            write_card(run.path)
        print(f"done: {run.path}/final   report: {write_page([run.path])}")
    run.close()
    distributed.barrier()


def follow_moved_models(config: Any, recorded: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    """Put the models' new paths into a run's recorded settings.

    Returns:
        The settings, and the new key of each digest whose key contains the path: see ``raft.runs.provenance``.
    """
    settings, keys = dict(recorded), dict[str, str]()
    for group, flags in to_dict(config).items():
        for name, now in flags.items():
            before = recorded.get(group, {}).get(name) if name in (*MODEL_FLAGS, *SOURCE_FLAGS) else None
            if not now or now == before or not (before or (name == "reward_base_model" and group in recorded)):
                continue
            if name in SOURCE_FLAGS:
                old, new = (parse_specs(texts or [], f"--{name}") for texts in (before, now))
                if [*map(_without_paths, old)] != [*map(_without_paths, new)]:
                    continue
                keys |= {spec.flag: moved.flag for spec, moved in zip(old, new, strict=True)}
            settings[group] = {**settings[group], name: now}
    return settings, keys


def _without_paths(spec: RewardSpec) -> RewardSpec:
    return replace(spec, target="", flag="", options=spec.options | {"base": ""}) if spec.kind == "model" else spec

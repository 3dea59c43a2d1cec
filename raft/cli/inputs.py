"""Check a command's inputs and its run directory before it starts: paths, API keys and remote scorers.

These checks run before torch is imported, so mistakes are reported immediately. For the same reason, each check imports
only the modules that it needs.

``config.inputs()`` says what a command uses: its run directory, rewards, judges and discard rules. In it, ``unread``
names the flags whose files the command does not read, and ``connects`` says whether the command contacts servers.
"""

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from raft.core.config import RunConfig
from raft.core.environment import refuse_separate_copies
from raft.core.errors import UserError
from raft.core.settings import Inputs, flags_in, flat_settings
from raft.rollout.decoding.backend_config import refuse_for_vllm
from raft.runs.run_directory import RunDirectory

_ENDPOINT = r"(\w[\w.-]*=)?llm:https?://"  # [NAME=]llm:URL
_RUN_FLAGS = ("model_name_or_path", "adapter", "compare", "candidates")  # these flags accept a run directory


def forget_functions() -> None:
    """Clear the cache of the user's functions, whose files may have changed. Call this first: parsing loads them."""
    from raft.rewards.functions.loading import load_function

    load_function.cache_clear()


def check_inputs(config: Any) -> None:
    """Raise UserError, naming the flag, if an input does not exist or the run directory cannot be used."""
    inputs = config.inputs()
    if inputs.run:
        refuse_separate_copies()  # tasks of srun or mpirun that would not know of each other
        _check_run_directory(inputs.run)
    if flat_settings(config).get("rollout_backend") == "vllm":
        refuse_for_vllm(flat_settings(config))
    _check_api_keys(config, inputs)
    _refuse_worse_models(config, inputs)
    if inputs.reward:
        _check_rewards(config, inputs)
    if inputs.discard:
        from raft.rewards.discard_rules import check_functions

        check_functions(inputs.discard)
    _check_paths(config, inputs)


def _check_paths(config: Any, inputs: Inputs) -> None:
    """Check that each file, data set or model that a flag names exists."""
    for _, flag, value in flags_in(config):
        check = _CHECKS_BY_KIND.get(flag.options.reads)
        if flag.name == "model_name_or_path" and check is _check_model and hasattr(config, "training"):
            check = _check_initial_model
        if check and value and flag.name not in inputs.unread:
            for path in value if isinstance(value, list) else [value]:
                check(path, f"--{flag.name}")


def _check_rewards(config: Any, inputs: Inputs) -> None:
    """Check that the rewards and judges exist, and that the remote ones answer."""
    from raft.core.http_client import expect_servers
    from raft.rewards.kinds import check_sources_exist

    reward = inputs.reward
    reward.refuse_unasked_example(config)  # the default example reward must not score the user's own data
    # The servers of a resumed run have answered before, so wait for them instead of suspecting a wrong address.
    expect_servers(_resumed_config_text(inputs.run), reward.reward_retries)
    specs = [*reward.specs(), *inputs.judges]
    check_sources_exist(specs, base=reward.reward_base_model, connects=inputs.connects)
    if inputs.connects and any(spec.kind == "remote" for spec in specs):
        from raft.rewards.remote_scorer import check_scorers

        is_new_run = inputs.run and not resumed_run(inputs.run)
        # A new run asks each server that it trains on whether a model gives the scores, which a policy can exploit.
        check_scorers(specs, trained_on=reward.specs() if is_new_run else ())


def _check_api_keys(config: Any, inputs: Inputs) -> None:
    """Check the API keys of all endpoints together, whichever flags name the endpoints."""
    if endpoints := [(name, text) for name, text in _string_settings(config) if re.match(_ENDPOINT, text)]:
        from raft.rewards.api_keys import check_keys
        from raft.rewards.spec import parse_specs

        specs = [parse_specs([text], f"--{name}")[0] for name, text in endpoints if name not in inputs.unread]
        check_keys(specs if inputs.connects else ())


def _refuse_worse_models(config: Any, inputs: Inputs) -> None:
    """Refuse a run directory as an input model if its verdict says that training made the model worse.

    Commands that only measure models are exempt, and so is a resumed run, which has accepted the model already.
    """
    # Only the commands that measure models have the flag --models.
    if "models" in flat_settings(config) or resumed_run(inputs.run):
        return
    for name, text in _string_settings(config):
        if name in _RUN_FLAGS and os.path.isfile(Path(text, "summary.json")):
            from raft.evaluation.verdict.finished_run import refuse_worse

            refuse_worse(text, f"--{name}")


def _string_settings(config: Any) -> list[tuple[str, str]]:
    """List (flag name, value) for every string in the settings, including the items of lists."""
    lists = {name: value if isinstance(value, list) else [value] for name, value in flat_settings(config).items()}
    return [(name, value) for name, values in lists.items() for value in values if isinstance(value, str)]


def resumed_run(flags: RunConfig | None) -> Path | None:
    """Return the directory of the run that a command resumes, or None if it resumes no run."""
    if not (flags and flags.output_dir and flags.resume in ("true", "auto")):
        return None
    return Path(flags.output_dir) if RunDirectory(flags.output_dir).has_run else None


def _check_run_directory(flags: RunConfig) -> None:
    """Check ``--output_dir`` in a single process.

    With several ranks, a faster rank may already have written to the directory, so ``open_run`` checks it later.
    """
    if flags.output_dir and os.environ.get("WORLD_SIZE", "1") == "1":
        directory = RunDirectory(flags.output_dir)
        resumes = flags.resume == "true" or (flags.resume == "auto" and directory.has_run)
        directory.check(resume=resumes, overwrite=flags.overwrite_output_dir)


def _resumed_config_text(flags: RunConfig | None) -> str:
    """Return the text of the resumed run's config.yaml, or "" if there is no run that can train any further."""
    run = resumed_run(flags)
    if not run or (RunDirectory(run).is_complete and not (run / "checkpoints").is_dir()):
        return ""
    return (run / "config.yaml").read_text(encoding="utf-8", errors="replace")


def _check_file(path: str, flag: str) -> None:
    if not Path(path).is_file():
        raise UserError(f"{flag}: file not found: {path}.")


def _check_data(path: str, flag: str) -> None:
    from raft.data.files.locations import check_dataset_path

    check_dataset_path(path, flag)


def _check_model(path: str, flag: str) -> None:
    from raft.models.pretrained import check_model_available

    check_model_available(path, flag)


def _check_initial_model(path: str, flag: str) -> None:
    """Check the model that training starts from, which may be given as a run directory."""
    from raft.models.pretrained import model_in

    _check_model(model_in(path), flag)


def _check_model_or_run(path: str, flag: str) -> None:
    from raft.models.pretrained import check_model_available, model_in
    from raft.rollout.samplers.kinds import names_model

    if not names_model(path):  # an endpoint or a column, for example
        return
    if model_in(path) == path and (Path(path) / "held_out").is_dir():
        return  # a run whose models were deleted: its recorded answers can still be read
    check_model_available(model_in(path), flag)


def _check_adapter(path: str, flag: str) -> None:
    from raft.models.pretrained import check_model_path, model_in

    check_model_path(model_in(path), flag)


_CHECKS_BY_KIND: dict[str | None, Callable[[str, str], None]] = {
    "file": _check_file,
    "data": _check_data,
    "model": _check_model,
    "run": _check_model_or_run,
    "adapter": _check_adapter,
}
"""The check for each kind of input that a flag declares with ``reads``: see ``raft.core.flags.Reads``."""

"""Check that all processes of a command would do the same work, before any of them waits for another.

The comparison starts from the config, so a new flag is compared by its value, and one that declares ``reads`` by the
contents that it names. The tables below list the exceptions.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, fields
from functools import partial
from pathlib import Path
from typing import Any

from raft.core import distributed
from raft.core._rank_0 import from_rank_0
from raft.core.config import DDP_TIMEOUT, RunConfig
from raft.core.errors import UserError, place
from raft.core.inputs import HasInputs, Inputs
from raft.core.origins import is_given
from raft.core.resources import named
from raft.core.terminal import visible, without_passwords
from raft.onpolicy._loading import contents
from raft.onpolicy._loading.contents import Parts
from raft.onpolicy._loading.task import Task
from raft.rewards.spec import RewardSpec
from raft.runs import nodes
from raft.runs.files import refuse_unwritable
from raft.runs.run_directory import new_run_path

Describe = Callable[[Any, str], Parts]

BY_KIND: dict[str, Describe] = {
    "file": contents.of_file,
    "data": contents.of_data,
    "model": contents.of_model,
    "adapter": contents.of_model,
    "run": contents.of_sampler,
}
BY_FLAG: dict[str, Describe] = {
    "model_name_or_path": contents.of_sampler,
    "candidates": contents.of_candidates,
    "benchmark": contents.of_benchmark,
    "sql_schema": contents.of_databases,
    "discard_rule": contents.of_discard_rule,
    "tools": contents.of_tool,
    "environment": contents.of_code,
    "reply": contents.of_code,
    **dict.fromkeys(("blind", "eval_dataset_path"), lambda path, flag: {}),  # only their presence counts
}
"""Flags that name an input but do not declare ``reads``."""
OF_SOURCES = ("reward", "reward_model_or_path", "judge", "task")  # compared as the sources that they name
OF_RANK_0 = ("output_dir", "output_file", "probe_dir", "card_figure", "update_card")
OF_EACH_NODE = ("ddp_timeout", "reward_timeout", "reward_retries", "reward_requests", "endpoint_requests")
SILENT_SECONDS = 2.0  # a rank that cannot start waits this long for the others before it says why

_checked: Any = None  # the last config, so that a training command does not repeat its dispatcher's check


@dataclass(frozen=True)
class _Input:
    """An input of one rank.

    Attributes:
        parts: None if it cannot be read. If no rank can read it, the command decides whether that matters.
        text: its value in the flag, or the reason why it cannot be read.
    """

    parts: Parts | None
    text: str = field(compare=False)


def check_processes(command: str, config: Any) -> None:
    """Join the process group. Raise the same UserError on all ranks if one differs from rank 0, or has failed."""
    global _checked
    if distributed.world_size() == 1 or config is _checked:
        return
    flags = {name: value for group in vars(config).values() for name, value in vars(group).items()}
    inputs = config.inputs() if isinstance(config, HasInputs) else Inputs()
    _meet(None, flags.get("ddp_timeout", DDP_TIMEOUT))
    nodes.refuse_difference({"command": command}, _other_command)
    if inputs.run:
        _check_run_directory(inputs.run, command)
    settings, described = _describe(config, inputs)
    nodes.refuse_difference(settings, nodes._other_setting)
    nodes.refuse_difference(described, _other_contents)
    nodes.refuse_difference({name: is_given(config, name) for name in settings}, _other_origin)
    _checked = config


def report_failure(error: Exception) -> None:
    """Take the place of :func:`check_processes` on a rank that cannot start, so that no other rank waits for it."""
    failure = f"{place()} cannot start: {error}"
    line = visible(without_passwords(f"waiting to stop the other ranks, because {failure}"))
    notice = threading.Timer(SILENT_SECONDS, partial(print, line, file=sys.stderr, flush=True))
    if distributed.local_rank() == 0:  # another node may take minutes to come up
        notice.start()
    try:
        with suppress(UserError):  # this rank has its own error to show
            _meet(failure, DDP_TIMEOUT)
    finally:
        notice.cancel()


def _meet(failure: str | None, timeout: float) -> None:
    distributed.initialize(timeout / 60)
    nodes._check_software()
    if first := next(filter(None, distributed.all_gather(failure)), None):
        raise UserError(first)


def _check_run_directory(flags: RunConfig, command: str) -> None:
    """Check that the directory is shared. To resume, each rank has read the run's settings from its own flag."""
    path = Path(distributed.broadcast(flags.output_dir or new_run_path(command)))
    from_rank_0(partial(refuse_unwritable, path, "--output_dir"))
    nodes.check_nodes(path, {"output_dir": None if flags.resume == "false" else Path(flags.output_dir or "")})


def _describe(config: Any, inputs: Inputs) -> tuple[dict[str, Any], dict[str, _Input]]:
    """Return the values of plain flags, and the inputs by flag and number."""
    settings: dict[str, Any] = {}
    named_inputs = [*_sources(config, inputs)]
    for group in vars(config).values():
        for flag in fields(group):
            value, describe = getattr(group, flag.name), BY_KIND.get(flag.metadata["reads"]) or BY_FLAG.get(flag.name)
            if flag.name in (*OF_SOURCES, *OF_RANK_0, *OF_EACH_NODE, *inputs.unread):
                continue
            if describe is None:
                settings[flag.name] = named(value)
            else:
                texts = value if isinstance(value, list) else [value]
                named_inputs += [(f"--{flag.name}", text, partial(describe, text)) for text in texts if text]
    described: dict[str, _Input] = {}
    for name, text, read in named_inputs:
        key = f"{name} {sum(known.startswith(f'{name} ') for known in described)}"
        try:
            described[key] = _Input(read(name), text)
        except (UserError, OSError) as error:
            described[key] = _Input(None, str(error).removeprefix(f"{name}: ").rstrip("."))
    return settings, described


def _sources(config: Any, inputs: Inputs) -> Iterator[tuple[str, str, Callable[[str], Parts]]]:
    """Yield flag, text and description of each reward source, and of the code in ``--task`` that selects columns."""
    base = inputs.reward and inputs.reward.reward_base_model
    specs: list[RewardSpec] = [*inputs.reward.specs(), *inputs.judges] if inputs.reward else []
    for spec in specs:
        yield spec.flag.split()[0], spec.target, partial(contents.of_source, spec, base=base)
    if any(getattr(group, "task", None) for group in vars(config).values()):
        task = Task.of(config)
        for spec in task.sources:
            yield "--task", spec.target, partial(contents.of_source, spec)
        if not hasattr(config, "acting"):
            yield from (("--task", text, partial(contents.of_tool, text)) for text in task.acting.tools)
            yield from (("--task", text, partial(contents.of_code, text)) for text in task.acting.environment)


def _other_command(_: str, expected: str, actual: str, where: str) -> str:
    return f"{where} runs raft {actual}, rank 0 runs raft {expected}. Run the same command on all nodes."


def _other_origin(flag: str, expected: bool, actual: bool, where: str) -> str:
    """A run adapts a default, such as that of the learning rate, but obeys the same value from the user."""
    given, default = ("rank 0", where) if expected else (where, "rank 0")
    return f"--{flag}: {given} got this flag, but {default} did not. Run the same command on all nodes."


def _other_contents(key: str, expected: _Input | None, actual: _Input | None, where: str) -> str:
    flag = key.split()[0]
    if expected is None or actual is None:
        return nodes._other_setting(flag[2:], expected and expected.text, actual and actual.text, where)
    if expected.parts is None or actual.parts is None:
        unable, problem = ("rank 0", expected.text) if expected.parts is None else (where, actual.text)
        return f"{flag}: {unable} cannot read it: {problem}. Copy it to all nodes."
    first, own = expected.parts, actual.parts
    part = next(part for part in first | own if part not in first or part not in own or first[part] != own[part])
    if contents.NOT_CACHED in (first.get(part), own.get(part)):
        unable = where if own.get(part) == contents.NOT_CACHED else "rank 0"
        return f"{flag}: {unable} is offline, and its cache of {actual.text} lacks {part}. Copy it to all nodes."
    remedy = "Write the same NAME= before it on all nodes" if part == "NAME=" else "Use the same one on all nodes"
    return (
        f"{flag}: {actual.text} of {where} differs from {expected.text} of rank 0. "
        f"{part.replace('NAME=', 'name')}: got {own.get(part, 'none')}, expected {first.get(part, 'none')}. {remedy}."
    )

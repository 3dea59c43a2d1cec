"""Generate rows with the library reasoning-gym, whose tasks create questions and score answers.

A ``--dataset_path`` names a task as ``reasoning-gym:TASK[,size=N][,seed=N][,split=test][,OPTION=VALUE]``. An *entry* is
the library's dict for one question, with its answer and what the task's scorer needs.
"""

import math
import os
import random
from ast import literal_eval
from collections.abc import Iterator
from contextlib import redirect_stdout, suppress
from dataclasses import fields
from functools import lru_cache
from io import StringIO
from itertools import islice
from typing import Any

from raft.core.errors import UserError, did_you_mean
from raft.core.requirements import install_command
from raft.core.resources import GYM
from raft.core.terminal import warn_once

GYM_COLUMN = "reasoning_gym"
"""The column with the task's path and the entry for its scorer, as a Python literal because JSON has no tuples."""
ANSWER_INSTRUCTION = "Write your final answer between <answer> and </answer>."
DEFAULT_SIZE, NUM_HELD_OUT = 1000, 128  # questions in the splits train and test
MAX_REPEATS = 200  # after this many repeated questions in a row, a task has no new ones left
HASH_DEPENDENT_TASKS = ("isomorphic_strings", "knight_swap", "polynomial_multiplication", "ransom_note", "word_ladder")
"""Tasks that sample from sets of strings, whose order differs between processes."""
SEED_STRIDE = 10**7  # a task draws item i from seed + i, so near seeds would give the same questions


def registry() -> dict[str, tuple[Any, Any]]:
    """Return the class and the config class of each task; raise UserError if the package is missing."""
    try:
        from reasoning_gym.factory import DATASETS
    except ImportError as error:
        raise UserError(f"{GYM}TASK needs the package reasoning-gym: {install_command('reasoning-gym')}") from error
    return dict(DATASETS)


def _parse_task_path(path: str) -> tuple[str, dict[str, Any]]:
    """Return the name of a task and its options; raise UserError for an unknown or invalid one."""
    name, *items = (part.strip() for part in path.removeprefix(GYM).split(","))
    if name not in (tasks := sorted(registry().keys() - {"composite"})):
        raise UserError(
            f"{path}: found the task {name}, expected one of {', '.join(tasks)}.{did_you_mean(name, tasks)}"
        )
    _, config_class = registry()[name]
    keys = [*(item.name for item in fields(config_class)), "split"]
    options: dict[str, Any] = {"size": DEFAULT_SIZE, "seed": 0, "split": "train"}
    for key, _, text in (item.partition("=") for item in items):
        if key not in keys:
            raise UserError(
                f"{path}: found the option {key}, expected one of {', '.join(keys)}.{did_you_mean(key, keys)}"
            )
        options[key] = text
        with suppress(ValueError, SyntaxError):  # any other value stays a string
            options[key] = literal_eval(text.capitalize() if text in ("true", "false") else text)
    for key, lowest in (("size", 1), ("seed", 0)):
        if type(options[key]) is not int or options[key] < lowest:
            raise UserError(f"{path}: {key}: found {options[key]}, expected an integer >= {lowest}")
    if options["split"] not in ("train", "test"):
        raise UserError(f"{path}: split: found {options['split']}, expected train or test")
    return name, options


@lru_cache(maxsize=64)
def task_of(path: str) -> Any:
    """Build reasoning-gym's data set, which generates entries and scores answers; raise UserError if it is invalid."""
    name, options = _parse_task_path(path)
    task_class, config_class = registry()[name]
    del options["split"]
    # The task gets a fixed size, so that its questions do not depend on the user's size. gym_rows can still take any
    # number of questions, because it reads task[index], also beyond that fixed size.
    options |= {"seed": 1 + options["seed"] * SEED_STRIDE, "size": NUM_HELD_OUT + DEFAULT_SIZE}
    try:
        return task_class(config=config_class(**options))
    except (AssertionError, TypeError, ValueError) as error:
        raise UserError(f"{path}: reasoning-gym refuses the options: {error}") from error


def gym_rows(path: str) -> list[dict[str, Any]]:
    """Return a split's rows. The first ``NUM_HELD_OUT`` distinct questions are ``test``, and the next are ``train``."""
    name, options = _parse_task_path(path)
    if name in HASH_DEPENDENT_TASKS and not os.environ.get("PYTHONHASHSEED", "").isdecimal():
        warn_once(
            f"{GYM}{name} generates other questions in every process. Set PYTHONHASHSEED=0 to resume the run, to use "
            "several processes, or to evaluate on the same held-out questions later."
        )
    start, size = (0, NUM_HELD_OUT) if options["split"] == "test" else (NUM_HELD_OUT, options["size"])
    state = random.getstate()  # generating entries reseeds the global generator
    try:
        with redirect_stdout(StringIO()):  # some tasks print their progress
            entries = [*islice(_distinct_entries(path), start, start + size)]
    finally:
        random.setstate(state)

    if len(entries) < size:
        text = f"{path}: found {len(entries)} different questions"
        if start:
            text += f" after the {start} held-out ones"
        if not entries:
            raise UserError(f"{text}, expected {size}. Choose options that allow more.")
        warn_once(f"{text}, not {size}.")
    return [
        {
            "prompt": f"{entry['question'].strip()}\n\n{ANSWER_INSTRUCTION}",
            "answer": entry["answer"],
            GYM_COLUMN: {"task": path, "entry": repr(_as_literal(entry))},
        }
        for entry in entries
    ]


def _distinct_entries(path: str) -> Iterator[dict[str, Any]]:
    """Yield a task's entries without repeated questions, until ``MAX_REPEATS`` attempts give no new one."""
    task, seen = task_of(path), set[str]()
    index = last_new = 0
    while index - last_new < MAX_REPEATS:
        random.seed(task.seed + index)  # some tasks draw from the global generator
        try:
            entry = task[index]
        except Exception as error:  # the tasks share no class of errors
            raise UserError(f"{path}: reasoning-gym could not generate question {index}: {error!r}") from error
        if entry["question"] not in seen:
            seen.add(entry["question"])
            last_new = index
            yield entry
        index += 1


def _as_literal(value: Any) -> Any:
    """Convert a value so that ``literal_eval`` can read its ``repr``."""
    value = value.tolist() if hasattr(value, "tolist") else value
    if isinstance(value, dict):
        return {_as_literal(key): _as_literal(item) for key, item in value.items()}
    if isinstance(value, tuple):
        return tuple(map(_as_literal, value))
    if isinstance(value, list):
        return [*map(_as_literal, value)]
    if isinstance(value, set | frozenset):
        return [*map(_as_literal, sorted(value, key=str))]
    is_plain = value is None or type(value) in (str, int, bool) or (type(value) is float and math.isfinite(value))
    return value if is_plain else str(value)

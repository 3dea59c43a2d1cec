"""Check that a resumed run has the same settings and inputs as the original run.

Each flag declares with ``on_resume`` whether it may change. The contents of inputs are compared by their digests.
"""

import io
import json
import math
import re
import tokenize
from collections.abc import Iterable, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

import xxhash

from raft.core import text_files
from raft.core.config import TrainingConfig
from raft.core.errors import UserError
from raft.core.resources import located
from raft.core.settings import flags_in, is_given, with_derived
from raft.runs import upgrade
from raft.runs.run_directory import ENVIRONMENT

_CHOSEN_BY_THE_RUN = (
    *("max_length", "num_train_epochs", "score_head_init"),
    *("learning_rate", "target_step", "prompt_max_length", "output_max_length", "validation_split_percentage"),
    *("discard_unfinished", "sampling_strategy", "num_raft_iteration", "eval_every_n_iterations"),
    *("loss_distribution", "temperature", "kl_loss_coefficient", "kl_budget"),
    *("num_samples_per_prompt", "per_device_train_batch_size"),
)
"""Flags whose default depends on the task. Unless the user passes them, a resumed run keeps its saved values."""


def apply_recorded_settings[C](config: C, recorded: Mapping[str, Mapping[str, Any]]) -> C:
    """On resume, replace ``auto``, None and task-dependent defaults with the values saved by the original run."""
    chosen: dict[str, Any] = {}
    for group, flag, value in flags_in(config):
        name = flag.name
        if flag.options.resolved_at_start and value in ("auto", None) and recorded:
            chosen[name] = _group(recorded, group).get(name, value)
        if recorded and name in _CHOSEN_BY_THE_RUN and not is_given(config, name):  # parsing ignores the saved run
            stored = _group(recorded, group).get(name, value)
            is_valid_count = name == "num_samples_per_prompt" and isinstance(stored, int | None)  # None stands for 8
            # A value of another type means that the file is corrupt, and the comparison refuses it later.
            if is_valid_count or _is_comparable(stored, value):
                chosen[name] = stored
    return with_derived(config, **chosen)


def _is_comparable(stored: Any, default: Any) -> bool:
    return isinstance(stored, bool | None) if default is None else type(stored) is type(default)


def check_settings_unchanged(config: Any, recorded: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Check the flags against those of the run to be resumed.

    Returns:
        The changed flags, which take effect in the next iteration. :func:`keep_rows_per_step` checks the batch size
        flags instead.

    Raises:
        UserError: naming the first changed flag that is fixed, with both values.
    """
    changed = []
    for group, flag, value in flags_in(config):
        name = flag.name
        before = _group(recorded, group).get(name, value)
        if flag.options.resolved_at_start and value == "auto":
            continue  # it takes the recorded value
        if _without_key_variable(located(before)) == _without_key_variable(
            located(value)
        ) or flag.options.on_resume in (
            "free",
            "rows_per_step",
        ):
            continue
        if flag.options.on_resume == "fixed":
            raise UserError(
                f"--{name}: the original run used {_shown(before)}, got {_shown(value)}; this cannot change on resume. "
                "See docs/reliability.md."
            )
        changed.append(name)
    return changed


def _without_key_variable(value: Any) -> Any:
    """Drop ``key_variable`` from endpoint specs: the variable that holds an API key does not affect responses."""
    if isinstance(value, list):
        return [*map(_without_key_variable, value)]
    return re.sub(r",key_variable=\w+", "", value) if isinstance(value, str) else value


def batch_size_flags(training: TrainingConfig) -> dict[str, int]:
    """Return the flags whose product, times the number of processes, is the number of rows per optimizer step."""
    flags = (flag for flag in training.flags().values() if flag.options.on_resume == "rows_per_step")
    return {flag.name: getattr(training, flag.name) for flag in flags}


def initial_step_settings(run: Path, now: Mapping[str, int]) -> dict[str, int]:
    """Read ``processes`` and the :func:`batch_size_flags` of a run's first start. Return ``now`` if not recorded."""
    started = upgrade.environment(run, "--resume").get("started_with", now)
    if not isinstance(started, Mapping) or any(type(n := started.get(name)) is not int or n < 1 for name in now):
        raise UserError(f"--resume: {run}: environment.json or config.yaml has invalid step settings.")
    return {name: started[name] for name in now}


def keep_rows_per_step(
    training: TrainingConfig, started: Mapping[str, int], recorded: Mapping[str, Mapping[str, Any]], num_processes: int
) -> tuple[int, str | None]:
    """Keep the rows of an optimizer step on any number of processes.

    Args:
        started: see :func:`initial_step_settings`.
        recorded: settings of the run's last start.

    Returns:
        ``gradient_accumulation_steps``, adapted if the same command runs on another number of processes; and a message
        if anything differs from the first start.

    Raises:
        UserError: if the rows per step would change. The message suggests flag values that keep them.
    """
    rows, now = math.prod(started.values()), batch_size_flags(training)
    before, (batch, accumulation) = _group(recorded, "training"), now  # the names of the two flags in ``now``
    processes = f"{num_processes} process{'es' * (num_processes > 1)}"
    if training.rows_per_step(num_processes) != rows:
        fits = dict(zip(now, _fit_batch_size(rows, num_processes, now[batch]), strict=False))
        is_same_command = any(all(flags.get(name) == now[name] for name in now) for flags in (started, before))
        if not (is_same_command and fits.get(batch) == now[batch]):
            advice = " ".join(f"--{name} {value}" for name, value in fits.items())
            raise UserError(
                f"--{accumulation}: the original run used {rows} rows per optimizer step, got "
                f"{training.rows_per_step(num_processes)} = {now[batch]} (--{batch}) x {now[accumulation]} x "
                f"{processes}. "
                + (f"Use {advice}, which keeps {rows}." if fits else f"Use a number of processes that divides {rows}.")
            )
        now = fits
    if started == {"processes": num_processes} | now:
        return now[accumulation], None
    return now[accumulation], (
        f"resuming on {processes} (started on {started['processes']}) with --{batch} {now[batch]} --{accumulation} "
        f"{now[accumulation]}, which keeps {rows} rows per step; only rounding and dropout differ"
    )


def _fit_batch_size(rows: int, num_processes: int, max_batch_size: int) -> tuple[int, ...]:
    """Find a batch size and accumulation steps that give ``rows`` per step. Return () if there are none."""
    rows_per_rank, rest = divmod(rows, num_processes)
    if rest:
        return ()
    size = next(size for size in range(min(max_batch_size, rows_per_rank), 0, -1) if rows_per_rank % size == 0)
    return size, rows_per_rank // size


def _group(recorded: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """A group of the recorded settings, empty if the run is older than the group."""
    group = recorded.get(name)
    if group is not None and not isinstance(group, Mapping):
        raise UserError(f"--resume: the run's config.yaml is corrupt: {name} must be a group of settings.")
    return group or {}


def _shown(value: Any) -> str:
    text = "none" if value is None else str(value).lower() if isinstance(value, bool) else str(value)
    return text if len(text) <= 80 else text[:77] + "..."


# ----------------------------------------------------------------------------------------------------------------------
# Digests of a run's inputs, so that a resumed run detects contents that changed although the flags did not.


def digest(values: Iterable[Any]) -> str:
    """Digest JSON values in order, as 16 hex digits."""
    result, encoder = xxhash.xxh3_64(), json.JSONEncoder(sort_keys=True, default=_as_text)
    for value in values:
        result.update(encoder.encode(value).encode() + b"\n")
    return result.hexdigest()


def _as_text(value: object) -> str:
    """Convert a non-JSON value to text that is equal in all processes: no memory addresses, and sorted sets."""
    if isinstance(value, set | frozenset) and len(value) > 1 and not all(map(_is_numeric, value)):
        return str(sorted(digest([item]) for item in value))
    return re.sub(r" at 0x[0-9a-fA-F]+", "", str(value))


def _is_numeric(item: object) -> bool:
    """Whether an item has the same hash in every process. Sets of these stay unsorted, to match stored digests."""
    return all(map(_is_numeric, item)) if isinstance(item, tuple) else isinstance(item, int | float)


def digest_of_code(source: bytes | None) -> str | None:
    """Digest Python source without its comments. Return None if ``source`` is None or invalid.

    The text is used rather than the syntax tree, which differs between Python versions.
    """
    if source is None:
        return None
    try:
        encoding, *tokens = tokenize.tokenize(io.BytesIO(source).readline)
        lines = source.decode(encoding.string).split("\n")
    except SyntaxError, ValueError, tokenize.TokenError:  # such as a compiled module
        return None
    for token in tokens:
        if token.type == tokenize.COMMENT:
            row, column = token.start
            lines[row - 1] = lines[row - 1][:column].rstrip() or "#"
    return digest(line.rstrip("\r") for line in lines if line != "#")


def digest_of_file(path: Path) -> str:
    """Digest a file, such as an adapter or a database."""
    result = xxhash.xxh3_64()
    with path.open("rb") as file:
        while piece := file.read(1 << 24):
            result.update(piece)
    return result.hexdigest()


def recorded_digests(run: Path) -> dict[str, str]:
    """Read the input digests of the run in a directory; {} if it has none. Raises UserError if corrupt."""
    path = run / ENVIRONMENT
    inputs = text_files.read_json_object(path, "--resume").get("inputs", {}) if path.exists() else {}
    if not isinstance(inputs, dict):
        raise UserError(f"--resume: {path} is corrupt: 'inputs' must map flags to digests.")
    return inputs


def recorded_time(run: Path) -> str | None:
    """Read when a run first started (ISO 8601), as its chat templates see it; None without a record."""
    path = run / ENVIRONMENT
    time = text_files.read_json_object(path, "--resume").get("time") if path.exists() else None
    try:
        return None if time is None else datetime.fromisoformat(time).isoformat()
    except TypeError, ValueError:
        raise UserError(f"--resume: {path}: time: found {time!r}, expected one such as 2026-01-31T12:00:00.") from None


def changed_inputs(now: Mapping[str, str], before: Mapping[str, str], *, accept: bool) -> list[str]:
    """List the flags whose input digests differ. A flag that is missing from ``now`` or ``before`` is unchanged.

    Raises:
        UserError: naming the first changed flag, unless ``accept`` is set.
    """
    changed = [flag for flag, value in now.items() if before.get(flag, value) != value]
    if changed and not accept:
        flag = changed[0]
        raise UserError(
            f"{flag}: contents differ from the original run ({ENVIRONMENT}: {before[flag]}, now: {now[flag]}). "
            "Restore them, start a new run, or continue with the new ones: --changed_inputs accept."
        )
    return changed

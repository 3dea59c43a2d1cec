"""A dry run of a run's end at its start: saving, plots, report, and the disk space needed.

A run may take days, and a failure after its last step would lose them.
"""

from __future__ import annotations

import importlib
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from raft.core import distributed
from raft.core._extras import extra
from raft.core.config import StageConfig
from raft.core.errors import UserError
from raft.core.requirements import install_libraries
from raft.core.shared_files import flattened
from raft.engine.engine import Engine
from raft.engine.export import try_saving
from raft.models._task import record_task
from raft.models.pretrained import MODEL_FLAG
from raft.planning.machine import format_bytes, free_disk
from raft.runs.files import disk_full_as_oserror, existing_part
from raft.runs.run_directory import TRIAL, RunDirectory


def try_ending(run: RunDirectory, engine: Engine, tokenizer: Any, config: StageConfig, disk: Mapping[str, int]) -> None:
    """Try the steps at the end of a run, in a temporary directory on rank 0.

    The settings are final here, so a language model's tokenizer first receives the task that all exports will have.

    Args:
        run: not yet claimed; may not exist.
        disk: bytes that the run writes, by kind of file.

    Raises:
        UserError: on all ranks, if one of the steps fails.
    """
    if getattr(engine.module, "generation_config", None) is not None:
        settings = flattened({name: vars(group) for name, group in vars(config).items()})
        record_task(tokenizer, settings, run.shared_by_prompts)
    problem: str | None = None
    if distributed.is_main():
        try:
            _check_disk_space(run, sum(disk.values()))
            for remark in _try_writing(run, engine, tokenizer, config):
                print(remark)
        except UserError as error:
            problem = str(error)
    if problem := distributed.broadcast(problem):
        raise UserError(problem)


def _check_disk_space(run: RunDirectory, needed: int) -> None:
    """Raise UserError if the run needs more bytes than are free or were written by an earlier start."""
    available = free_disk(run.path) + sum(path.lstat().st_size for path in run.path.rglob("*") if path.is_file())
    if needed > available:
        raise UserError(
            f"--output_dir: got {run.path} with {format_bytes(available)} of disk space, expected at least "
            f"{format_bytes(needed)} (see --dry_run). Choose another disk, or keep fewer checkpoints."
        )


def _try_writing(run: RunDirectory, engine: Engine, tokenizer: Any, config: StageConfig) -> list[str]:
    """Save the model and the plots in a temporary directory on the run's file system; returns warnings."""
    place, where = existing_part(run.path), f"{MODEL_FLAG}: {config.model.model_name_or_path}"
    try:
        with tempfile.TemporaryDirectory(prefix=TRIAL, dir=place) as directory, disk_full_as_oserror(place):
            remarks = try_saving(engine.module, tokenizer, Path(directory), where=where)
            with _advising_repair("TensorBoard's files"):
                importlib.import_module("tensorboard.summary.writer.event_file_writer")
            if "report" not in config.run.skip:
                with extra("a trial of the report"), _advising_repair("plots and report"):
                    _try_reporting(Path(directory))
    except OSError as error:
        reason = error.strerror or error
        raise UserError(f"--output_dir: models and plots cannot be saved in {run.path} ({reason}).") from error
    return remarks


def _try_reporting(directory: Path) -> None:
    """Draw a tiny plot, and render an empty report."""
    from matplotlib.figure import Figure

    from raft.reports import canvas, curves  # noqa: F401
    from raft.reports.page import page

    figure = Figure(figsize=(1, 1))
    figure.text(0, 0, "1")
    canvas.save(figure, directory / "plot.png")
    page.render({"title": ""})


@contextmanager
def _advising_repair(files: str) -> Iterator[None]:
    """Raise UserError if a package that writes these files is missing or broken."""
    try:
        yield
    except (OSError, MemoryError):
        raise
    except Exception as error:  # a missing, incompatible or corrupt package can raise anything
        reason = f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
        remedy = f"Repair the installation with `{install_libraries('matplotlib', 'tensorboard')}`."
        raise UserError(f"{files} cannot be written ({reason}). {remedy}") from error

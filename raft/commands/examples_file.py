"""The worked (few-shot) examples that ``raft probe`` saves, and how ``raft evaluate`` finds them again.

probe.json records the model, the reward and the rows that the examples come from. That record decides whether the
examples match a task. The location of the probe's directory only decides where to look for them.
"""

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.loop.task import Task
from raft.algorithms.loop.unseen_prompts import seen_in_examples
from raft.commands.task_configs import EvaluateConfig
from raft.core import text_files
from raft.core.config import require
from raft.core.errors import UserError
from raft.core.resources import located, named
from raft.core.settings import origin_of
from raft.core.terminal import note, without_passwords
from raft.data import seen_prompts
from raft.data.loading import Dataset
from raft.data.rows import Row
from raft.models.pretrained import model_in
from raft.rewards.kinds import reward_reads
from raft.rewards.rewards import Rewards
from raft.rollout.prompts import Guide, Prompt
from raft.runs.resume_policy import digest
from raft.runs.run_directory import new_run_path
from raft.runs.stored_run import groups_of, run_of

EXAMPLES, RESULT, SECTION = "examples.jsonl", "probe.json", "worked_examples"


def origin(config: AlignConfig, rewards: Rewards, prompts: Iterable[Prompt]) -> dict[str, Any]:
    """Return the provenance of examples with these prompts: the model, the reward and the digests of the rows."""
    model = _model(config.model.model_name_or_path)
    return {"model": model, "reward": _reward(config, rewards), "rows": [*_by_digest(config, prompts)]}


def find_examples(config: EvaluateConfig, task: Task, data: Dataset, rewards: Rewards) -> tuple[Path, Guide] | None:
    """Find the examples that a probe saved for the first model and this task, next to a run or in output_models."""
    if config.guidance.sampling_examples or origin_of(config, "sampling_examples") == "user":
        return None
    runs = [run for run in map(run_of, config.models) if run]
    origins = _origins(runs, _model(config.models[0]))
    if not origins:
        return None
    try:
        training = data.rows or _rows_of_run(task, runs)
    except UserError as error:
        note(f"not using the examples of raft probe, because the training prompts cannot be read: {error}")
        return None
    if not training:  # there is no task to compare with
        return None
    rows, refusals = _by_digest(config, [*training, *data.held_out]), []
    for file, provenance in origins.items():
        try:
            require(provenance.get("reward") == _reward(config, rewards), "the reward differs from that of its probe")
            require(rows.keys() >= {*provenance["rows"]}, "the prompts or columns of its examples differ from the data")
            _refuse_held_out(file, [rows[key] for key in provenance["rows"]], data.held_out, task)
            return file, Guide.load(None, str(file))
        except UserError as error:
            refusals.append(f"not using {file}: {error}")
    note(refusals[0])
    return None


def _refuse_held_out(file: Path, rows: Sequence[Row], held_out: Sequence[Row], task: Task) -> None:
    """Raise UserError if the examples contain a held-out prompt. Their source ``rows`` supply the system messages."""
    template = task.reading.template
    example_digests = seen_prompts.union(seen_prompts.digests_of_rows(rows, template), seen_in_examples(str(file)))
    count = sum(seen_prompts.were_seen([row.messages for row in held_out], template, example_digests))
    require(not count, f"its examples show {count} of the held-out prompts")


def _origins(runs: Sequence[Path], model: str) -> dict[Path, Mapping[str, Any]]:
    """Map each examples file for this model to its provenance. The runs' own probes come first, then the newest."""
    folders = [*(run.parent for run in runs), Path(new_run_path("probe")).parent]
    results = {result for folder in folders for result in folder.glob(f"*/{RESULT}") if os.path.isfile(result)}
    run_probes = {Path(f"{run}_probe") for run in runs}
    origins: dict[Path, Mapping[str, Any]] = {}
    for result in sorted(results, key=lambda path: (path.parent not in run_probes, -path.stat().st_mtime, path)):
        with suppress(UserError, OSError, KeyError, TypeError):  # not from a probe that saved examples
            section = text_files.read_json_object(result)[SECTION]
            provenance = section["origin"]
            if provenance["model"] == model:
                origins[result.with_name(Path(section["file"]).name)] = {
                    **provenance,
                    "rows": [*map(str, provenance["rows"])],
                }
    return origins


def _rows_of_run(task: Task, runs: Sequence[Path]) -> list[Row]:
    """Read the training file of the first run, for a task that has only rows to evaluate."""
    path = runs and EvaluateConfig.flat(groups_of(runs[0])).get("dataset_path")
    if not path:
        return []
    return task.as_asked(replace(task, dataset_path=located(path)).rows({"prompt"}, say=lambda _: None).rows)


def _by_digest[R: (Row, Prompt)](config: AlignConfig, rows: Iterable[R]) -> dict[str, R]:
    """Key the rows by a digest of their messages and column values.

    SFT renames columns, so a column's name is part of the digest only if the reward reads that column.
    """
    is_read = cache(partial(reward_reads, config.reward))

    def key(row: Row | Prompt) -> str:
        cells: dict[str, str] = {name: digest([value]) for name, value in row.extra.items() if value is not None}
        return digest([row.messages, sorted({*cells.values()}), {name: cells[name] for name in filter(is_read, cells)}])

    return {key(row): row for row in rows}


def _model(text: str) -> str:
    path = Path(model_in(located(text)))
    return str(path.resolve()) if path.is_dir() else without_passwords(text)


def _reward(config: AlignConfig, rewards: Rewards) -> list[str]:
    """Name the reward, and digest its code, files and weights."""
    texts = config.reward.reward or [config.reward.reward_model_or_path]
    return [*(without_passwords(named(text)) for text in texts), digest(source.identity for source in rewards.sources)]

"""Released functions that no command calls any more. ``raft.core.moves`` keeps them at their old places."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from raft.algorithms.raft import _earlier_samples
from raft.analysis.probe.trials import Trials
from raft.cli.command_line import read_launch
from raft.commands.before.evaluate_reward import _pairs_of
from raft.commands.before.evaluate_reward_config import PairOptions
from raft.commands.task.evaluate_config import EvaluateConfig
from raft.commands.task.evaluate_prompts import _load_unseen, _read
from raft.commands.task.probe_config import ProbeConfig
from raft.commands.task.probe_trials import _run_trials
from raft.data._seen import NOTHING
from raft.data.chat.templates import ConversationTemplate
from raft.data.loading import Dataset
from raft.data.reading import ReadingConfig
from raft.data.rows import Row
from raft.data.tokens.encoding import TokenRow
from raft.environments.agent import Agent
from raft.models._probes import difference
from raft.onpolicy._collecting.correctness import _least_reward
from raft.onpolicy._loading.data import load_replayed_rows
from raft.onpolicy._loading.task import Task
from raft.onpolicy._loading.task_setup import _Inputs, settle_task
from raft.onpolicy.config import OnPolicyConfig
from raft.onpolicy.run import OnPolicyRun
from raft.reports.page.records import Records
from raft.rewards.answers.check import Verdict, check_answer
from raft.rewards.answers.choices import chosen_letters, only_letter
from raft.rewards.answers.final import stated_answer
from raft.rewards.answers.rules import _is_comparable, _require_math_verify
from raft.rewards.columns import sources_name
from raft.rewards.config import RewardConfig
from raft.rewards.rewards import Rewards
from raft.rollout.prompts import Prompt
from raft.runs.run_directory import RunDirectory


def load_task(config: OnPolicyConfig, template: ConversationTemplate, directory: RunDirectory) -> _Inputs:
    """Load the task of a run."""
    config, task = settle_task(config, template, directory)
    return replace(task, replayed=load_replayed_rows(config, template))


def least_reward(config: OnPolicyConfig, rewards: Rewards) -> float:
    """Return the reward that a correct response needs, besides passing all checkers."""
    return _least_reward(config.discard.discard_below, rewards)


def read_prompts(config: OnPolicyConfig) -> Dataset:
    """Read the rows of the training and held-out prompts."""
    return Task.of(config).split({"prompt"})


def reward_names(config: RewardConfig, column: str) -> bool:
    """Whether a source of the reward asks for a column by its name."""
    return sources_name(config.specs(), column)


def lone_choice(part: str) -> str | None:
    """Return the letter if a correct answer is only one from A to J, as in ``(B)``; else None."""
    readings = stated_answer(part).readings
    return only_letter(readings[0]) if readings else None


def final_choice(part: str) -> str | None:
    """Return the letter from A to J that a response chose; None if it names none, or several."""
    letters = chosen_letters(part)
    return letters.pop() if len(letters) == 1 else None


def compare_math(answer: str, response: str) -> float | None:
    """Return 0 if the final answer of a response equals that of a solution, else -1; None if the latter has none."""
    _require_math_verify()
    if not _is_comparable(answer, {}):
        return None
    return 0.0 if check_answer(answer, response, {}) is Verdict.CORRECT else -1.0


def is_close(actual: torch.Tensor, expected: torch.Tensor) -> bool:
    """Whether two model outputs are equal up to the rounding of their dtype."""
    return not difference(actual, expected)


def read_script(path: Path) -> tuple[dict[str, Any], str | None]:
    """Return the flags and the stage of :func:`read_launch`."""
    launch = read_launch(path)
    return launch.flags, launch.stage


def read_changes(records: Records) -> list[dict[str, Any]]:
    """Read how held-out reward and judges changed, overall and by kind of prompt; [] if there is only the reward."""
    changes = records.summary.get("changes")
    groups = (
        [(name, own) for name, own in changes.items() if isinstance(own, dict)] if isinstance(changes, dict) else []
    )
    rows = [{"name": name, "group": group, **row} for name, own in groups for group, row in own.items()
            if isinstance(row, dict)]  # fmt: skip
    return rows if len(rows) > 1 else []


def with_schemas(rows: Sequence[Row], agent: Agent | None) -> list[Row]:
    """Give the prompts of rows the schemas of their tools."""
    return [replace(row, messages=agent.equipped(row.messages, row.extra)) if agent else row for row in rows]


def earlier_rows(run: OnPolicyRun, count: int) -> list[TokenRow]:
    """Read the selected samples of the previous ``count`` iterations from the run's files, as token rows."""
    return [sample.token_row() for sample in _earlier_samples(run, count)]


def run_trials(config: ProbeConfig) -> tuple[Trials, list[Prompt]]:
    """Load everything and make the trials, on all ranks; return them with the prompts that were tried."""
    _, trials, prompts = _run_trials(config)
    return trials, prompts[: max(trials.main.groups) + 1]


def load_held_out(
    config: EvaluateConfig, templates: Sequence[ConversationTemplate | None], agent: Agent | None
) -> tuple[list[list[Prompt]], dict[str, Any]]:
    """Encode the same prompts with each template, and say which rows they are.

    A prompt that is too long for one template is dropped for all, so that responses can be paired.
    """
    task = Task.of(config, agent)
    return _load_unseen(config, task, _read(config, task), templates, NOTHING)


def read_pairs(options: PairOptions, reading: ReadingConfig) -> list[Row]:
    """Read the pairs to evaluate."""
    percentage = options.validation_split_percentage
    return _pairs_of(
        Task(options.dataset_path, reading, num_rows=options.num_rows, validation_split_percentage=percentage)
    )

"""The published tasks, and the commands that train and test a model on one. published.py and equal_time.py use them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import yaml

from benchmarks.checks.compare_commits import find_tree
from benchmarks.tasks.fluency import are_fluent, as_sentence
from raft.core.resources import located
from raft.data.files.values import iter_values
from raft.runs.files import read_jsonl, write_json, write_jsonl

CONFIGS = Path(__file__).resolve().parent
ROOT = str(CONFIGS.parents[1])
GRANITE, SMOL_135M = "ibm-granite/granite-4.0-350m", "HuggingFaceTB/SmolLM2-135M-Instruct"
LABELS = (
    *("card_arrival", "lost_or_stolen_card", "exchange_rate", "top_up_failed", "change_pin", "request_refund"),
    *("terminate_account", "atm_support"),
)
_PROBLEMS, _SENTENCES = "word_problems/train.jsonl", "scene"
NUM_VALIDATION, NUM_TEST = 100, 300
ONLY_TRAINING = "--num_eval_prompts 1 --eval_every_n_iterations 0 --kl_num_responses 0 --perplexity_num_texts 0"
SEARCHED_RATE = "--target_step 4 --learning_rate 1e-4 --second_try false"
"""A run with LoRA and a checker searches for its rate, and has no second try."""
Rows = list[dict[str, Any]]
Result = dict[str, Any]


@dataclass(frozen=True)
class Task:
    """A published task, whose config has its name.

    Attributes:
        files: to train, to validate and to test. If the first two are the same, its first rows validate.
        columns: that a run sees.
        gold: the column with the data's own responses, which only SFT and worked examples see.
        advice: a longer system message to try.
        examples: prompts and responses in turn, if the data has no responses.
    """

    name: str
    model: str
    files: tuple[str, str, str]
    columns: tuple[str, ...]
    gold: str | None
    advice: str
    examples: tuple[str, ...] = ()
    num_prompts: int = 1024


def _parts(folder: str) -> tuple[str, str, str]:
    return f"{folder}/train.jsonl", f"{folder}/validation.jsonl", f"{folder}/test.jsonl"


TASKS = {
    task.name: task
    for task in (
        Task(
            "wikisql", GRANITE, _parts("wikisql"), ("question", "schema", "database", "answer"), "gold_query",
            "Select one column of the table t. Copy every value exactly from the question. Use COUNT, SUM, AVG, MIN or "
            "MAX only if the question asks for it.",
        ),
        Task(
            "svamp", GRANITE, (_PROBLEMS, _PROBLEMS, "word_problems/svamp_500.jsonl"),
            ("question", "answer"), None,
            "Use only the numbers that the question needs, and the signs + - * /. Write no words and no result.",
            (
                "A shelf holds 14 books and 6 maps. 5 books are taken. How many books are left?", "14 - 5",
                "A box has 6 eggs. How many eggs are in 7 boxes?", "6 * 7",
                "After spending 8 dollars, a girl has 15. How many did she have at first?", "15 + 8",
                "24 pupils form teams of 4. How many teams are there?", "24 / 4",
            ),
        ),
        Task(
            "commongen", SMOL_135M, _parts("commongen"), ("concept_set", "words"), _SENTENCES,
            "Describe an everyday scene in one sentence. Every one of the words must be in it. Write nothing else.",
        ),
        Task(
            "banking77", GRANITE, ("banking77/train.csv", "banking77/train.csv", "banking77/test.csv"),
            ("text", "category"), "category",
            "Do not answer the customer. Write one of the eight categories exactly as it is spelled.", num_prompts=192,
        ),
    )
}  # fmt: skip


def rows_of(data: Path, name: str) -> Rows:
    """Read a file, which may be compressed, in a fixed random order; of Banking77, only the eight labels."""
    path = located(name) if name.startswith("raft:") else str(next(data.glob(f"{name}*"), data / name))
    rows: list[Any] = [row for _, row in iter_values(path)]
    Random(0).shuffle(rows)
    return [row for row in rows if row.get("category", LABELS[0]) in LABELS]


def raft(folder: Path, *words: str, version: str = ROOT) -> float:
    """Run a command on one thread, in a process of its own; return its minutes of processor time.

    Args:
        version: a source tree, or a commit of this repository.
    """
    with TemporaryDirectory() as checkout:
        source = find_tree(version, Path(checkout, "tree"))
        environment, before = os.environ | {"PYTHONPATH": str(source), "OMP_NUM_THREADS": "1"}, os.times()
        subprocess.run([sys.executable, "-m", "raft", *words], cwd=folder, check=True, env=environment)
    after = os.times()
    return (after.children_user + after.children_system - before.children_user - before.children_system) / 60


@dataclass(frozen=True)
class Trial:
    """A task whose rows, runs and results are in ``folder``, and whose commands compute in ``dtype``."""

    task: Task
    folder: Path
    dtype: str = "fp32"

    @classmethod
    def prepared(cls, task: Task, data: Path, runs: Path, dtype: str = "fp32") -> Trial:
        """Write the rows of each part, and the training rows again with the data's responses."""
        train, validation, test = (rows_of(data, name) for name in task.files)
        train = train[NUM_VALIDATION if task.files[0] == task.files[1] else 0 :][: task.num_prompts]
        trial = cls(task, (runs / "published" / task.name).resolve(), dtype)
        for part, rows in {"train": train, "validation": validation[:NUM_VALIDATION], "test": test[:NUM_TEST]}.items():
            write_jsonl(trial.folder / f"{part}.jsonl", [{name: row[name] for name in task.columns} for row in rows])
        if task.gold:
            golds = (row[task.gold] for row in train)
            responses = (as_sentence(gold[0]) if task.gold == _SENTENCES else gold for gold in golds)
            chats = [trial.messages(row, response) for row, response in zip(train, responses, strict=True)]
            write_jsonl(trial.folder / "gold.jsonl", [{"messages": messages} for messages in chats])
        if task.gold == _SENTENCES:
            sentences = [{"text": row[_SENTENCES][0]} for row in validation[:NUM_VALIDATION]]
            write_jsonl(trial.folder / "by_humans.jsonl", sentences)
        return trial

    @property
    def config(self) -> dict[str, Any]:
        """The settings of the task's config."""
        return dict(yaml.safe_load((CONFIGS / f"{self.task.name}.yaml").read_text(encoding="utf-8")))

    @property
    def flags(self) -> list[str]:
        """The flags that name the task."""
        return [
            f"--config={CONFIGS / self.task.name}.yaml",
            f"--dataset_path={self.folder}/train.jsonl",
            f"--dtype={self.dtype}",
        ]

    def messages(self, row: dict[str, Any], response: str | None = None) -> list[dict[str, str]]:
        """Write a row's prompt as the config does, and a response if there is one."""
        config = self.config
        prompt = config["prompt_template"].format(**row) if "prompt_template" in config else row[self.task.columns[0]]
        turns = {"system": config.get("system"), "user": prompt, "assistant": response}
        return [{"role": role, "content": text} for role, text in turns.items() if text]

    def once(self, name: str, measure: Callable[[], Result]) -> Result:
        """Return a stored result, or measure and store it."""
        file = self.folder / "results" / f"{name}.json"
        if not file.is_file():
            write_json(file, measure())
        return dict(json.loads(file.read_text(encoding="utf-8")))

    def results(self) -> dict[str, Result]:
        """Return all stored results by name."""
        files = sorted((self.folder / "results").glob("*.json"))
        return {file.stem: json.loads(file.read_text(encoding="utf-8")) for file in files}

    def answered(self, name: str, model: str, part: str, *flags: str) -> Result:
        """Answer the rows of a part greedily. ``right`` has a 0 or 1 for each."""
        output = self.folder / "evaluations" / name
        rows = [f"--eval_dataset_path={part}.jsonl", "--eval_temperature=0", f"--output_dir={output}"]
        raft(self.folder, "evaluate", model, *self.flags, *rows, *flags)
        found = read_jsonl(output / "responses.jsonl")
        found = [row for row in found if row["model"] == found[-1]["model"]]  # with examples, the last row has them
        result = {"right": "".join(str(int(row.get("verdict") == "correct")) for row in found)}
        if self.task.gold == _SENTENCES:
            by_humans = [row["text"] for row in read_jsonl(self.folder / "by_humans.jsonl")]
            fluent = are_fluent([row["response"] for row in found], by_humans)
            result["fluent"] = "".join(str(int(one)) for one in fluent)
        return result

    def served(self, name: str, adapter: Path, part: str = "test") -> Result:
        """Merge an adapter into bf16 weights, and let that model answer."""
        merged = self.folder / "merged" / name
        flags = [f"--adapter={adapter}", f"--output_dir={merged}", "--dtype=bf16", "--overwrite_output_dir"]
        raft(self.folder, "merge", *flags)
        return self.answered(name, str(merged), part)

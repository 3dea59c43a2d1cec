"""Tasks that others published: the untrained model, its best prompt, SFT on what the data holds, and RAFT.

    python benchmarks/tasks/published.py --data DIRECTORY [--tasks mbpp svamp]

benchmarks/published.md lists the files that the directory must have. Prompts and methods are chosen on validation
rows, which come from the training file. The same command continues after an interruption.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

import yaml

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from raft.core.resources import located
from raft.data.files.values import iter_values
from raft.functional.statistics import mean_interval
from raft.runs.files import read_jsonl, write_json, write_jsonl

CONFIGS = Path(__file__).resolve().parent
PLAIN, UNTRAINED, PROMPTED = "as in the config", "untrained", "best prompt"
SFT, RAFT, MIXED, BOTH = "SFT", "RAFT", "RAFT with the answers as candidates", "SFT, then RAFT"
KEPT = "RAFT with the best prompt"  # in training and in the test; the other methods have it only while they sample
METHODS = (SFT, RAFT, KEPT, MIXED, BOTH)
NUM_VALIDATION, NUM_SKILLS, NUM_EXAMPLES, BATCH = 48, 40, 4, 64
QUIET = "--eval_every_n_iterations 0 --num_eval_prompts 1 --kl_num_responses 0 --perplexity_num_texts 0"
LABELS = (
    *("card_arrival", "lost_or_stolen_card", "exchange_rate", "top_up_failed", "change_pin", "request_refund"),
    *("terminate_account", "atm_support"),
)
Rows = list[dict[str, Any]]


@dataclass(frozen=True)
class Task:
    """A published task.

    Attributes:
        sizes: of the training rows and the test rows.
        advice: texts to add to the system message, by name.
        shown: the columns of a worked example; the second one has the responses of the data.
        sampling: flags of RAFT.
    """

    config: str
    files: tuple[str, str]
    sizes: tuple[int, int]
    methods: tuple[str, ...]
    advice: dict[str, str] = field(default_factory=dict)
    shown: tuple[str, ...] = ()
    sampling: str = "--num_samples_per_prompt 4"


TASKS = {
    "banking77": Task(
        "banking77", ("banking77/train.csv", "banking77/test.csv"), (272, 160), (SFT,),
        {"instruction": "Do not answer the customer. Write one of the eight categories exactly as it is spelled."},
        ("text", "category"),
    ),
    "geoquery": Task(
        "geoquery", ("geoquery/train.jsonl", "geoquery/test.jsonl"), (192, 100), (SFT, MIXED, BOTH),
        {"instruction": "Select only the column that the question asks for. traverse is the state of a river."},
        ("question", "query"), "--num_samples_per_prompt 2",
    ),
    "mbpp": Task(
        "mbpp", ("mbpp/train.jsonl", "mbpp/test.jsonl"), (128, 100), (SFT, MIXED),
        {"instruction": "Use the function's name from the test. Write no comments, docstrings or tests."},
        ("text", "code"), "--num_samples_per_prompt 3",
    ),
    "svamp": Task(
        "word_problems", ("word_problems/train.jsonl", "word_problems/svamp_500.jsonl"), (128, 128), (SFT, RAFT, KEPT),
        {
            "step by step": "Think step by step, in few words. End with: The answer is N.",
            "worked examples": "Answer like this.\n\nA shelf holds 14 books and 6 maps. 5 books are taken. How many "
            "books are left?\nThere are 14 books, and 5 are taken. The maps do not matter. 14 - 5 = 9. The answer is 9."
            "\n\nAfter spending 8 dollars, a girl has 15. How many did she have at first?\nAt first she had the 15 "
            "dollars and the 8 that she spent. 15 + 8 = 23. The answer is 23.",
        },
    ),
    "ifeval": Task(
        "ifeval", ("raft:instructions", "ifeval/test.jsonl"), (512, 80), (KEPT,),
        {
            "instruction": "Follow every instruction about the form of your response exactly.",
            "instruction, brief": "Follow every instruction about the form of your response exactly. Be as brief as "
            "the instructions allow, and add nothing before or after the response.",
        },
        sampling="--num_samples_per_prompt 4 --output_max_length 80",
    ),
}  # fmt: skip


def rows_of(data: Path, name: str) -> Rows:
    """Read a file, which may be compressed, in a fixed random order; of Banking77, only the eight labels."""
    path = located(name) if name.startswith("raft:") else str(next(data.glob(f"{name}*"), data / name))
    rows: list[Any] = [row for _, row in iter_values(path)]
    Random(0).shuffle(rows)
    return [row for row in rows if row.get("category", LABELS[0]) in LABELS]


@dataclass
class Trial:
    """The commands of one task, which run in ``folder``. ``record`` has their results, and is kept in ``file``."""

    task: Task
    folder: Path
    file: Path
    model: str | None
    record: dict[str, Any]

    def raft(self, command: str, *flags: str) -> float:
        """Run a command with the task's config; return its minutes of processor time."""
        configs = ["--config", *(str(CONFIGS / f"{name}.yaml") for name in (self.task.config, "training"))]
        shared = [*configs, "--dataset_path=train.jsonl", "--dtype=fp32"]
        shared += [f"--model_name_or_path={self.model}"] * bool(self.model)
        before = os.times()
        self.run([command, *(() if command == "merge" else shared), *flags])
        after = os.times()
        return (after.children_user + after.children_system - before.children_user - before.children_system) / 60

    def run(self, words: list[str]) -> None:
        """Run a command line in a process of its own."""
        command = [sys.executable, "-m", "raft", *words]
        subprocess.run(command, cwd=self.folder, check=True, env=os.environ | {"PYTHONPATH": root})

    def keep(self, part: str, name: str, value: Any) -> None:
        """Store a result."""
        self.record.setdefault(part, {})[name] = value
        write_json(self.file, self.record)

    def evaluate(self, part: str, name: str, *flags: str) -> None:
        """Answer the rows of a part greedily; keep 1 or 0 for each, and - if its reference fails."""
        if name in self.record.get(part, {}):
            return
        out = self.folder / part / _slug(name)
        self.raft("evaluate", *flags, f"--eval_dataset_path={part}.jsonl", "--eval_temperature=0",
                  "--prompt_max_length=1024", f"--output_dir={out}")  # fmt: skip
        (model,) = json.loads((out / "evaluation.json").read_text(encoding="utf-8"))["models"]
        for skill in model["skills"].values():
            self.keep("skills", name, skill)
        self.keep(f"{part} cut off", name, round(model["cut_off_share"], 3))
        marks = {"correct": "1", "wrong": "0"}
        self.keep(
            part, name, "".join(marks.get(row.get("verdict", ""), "-") for row in read_jsonl(out / "responses.jsonl"))
        )

    def probe(self, advice: str) -> None:
        """Keep the verdict of ``raft probe`` on the training rows."""
        if "verdict" not in self.record["chosen"]:
            flags = ["--probe_dir=probe", "--eval_dataset_path=one.jsonl", "--probe_prompts=32", "--probe_samples=4"]
            self.raft("probe", *flags, *self.task.sampling.split(), *["--sampling_system", advice] * bool(advice))
            found = json.loads((self.folder / "probe" / "probe.json").read_text(encoding="utf-8"))
            self.keep("chosen", "verdict", found["verdict"]["kind"])

    def train(self, method: str, advice: str, system: Sequence[str]) -> str:
        """Train, and merge the adapter into bf16 weights; return their path."""
        run, merged, task = f"runs/{_slug(method)}", f"models/{_slug(method)}", self.task
        if method in self.record.get("minutes", {}):
            return merged
        flags = ["--output_dir", run, "--overwrite_output_dir", "--eval_dataset_path", "one.jsonl", *system]
        if method != SFT:
            flags += [*QUIET.split(), *task.sampling.split(), "--discard_unfinished", f"--raft_batch_size={BATCH}"]
            flags += [f"--num_raft_iteration={1 if method == BOTH else -(-task.sizes[0] // BATCH)}"]
            flags += ["--sampling_system", advice] * bool(advice and method in (RAFT, MIXED))
        if method == MIXED:
            flags += ["--candidates", f"column:{task.shown[1].replace('code', 'response')}"]
        if method == BOTH:
            flags += ["--model_name_or_path", self.train(SFT, advice, ()), "--num_samples_per_prompt=4"]
        minutes = self.raft("sft" if method == SFT else "align", *flags)
        self.raft("merge", f"--adapter={run}/final", f"--output_dir={merged}", "--dtype=bf16", "--overwrite_output_dir")
        self.keep("minutes", method, round(minutes + (self.record["minutes"][SFT] if method == BOTH else 0), 1))
        return merged


def _slug(name: str) -> str:
    return "_".join(name.lower().replace(",", "").split())


def prepare(task: Task, data: Path, folder: Path) -> dict[str, str]:
    """Write the subsets; return the texts to try after the system message."""
    (train, test), (num_train, num_test) = (rows_of(data, name) for name in task.files), task.sizes
    validation, train = train[:NUM_VALIDATION], train[NUM_VALIDATION:][:num_train]
    skills = [row | {"system": "Solve the problem."} for row in rows_of(data, TASKS["svamp"].files[0])[-NUM_SKILLS:]]
    parts = {"train": train, "validation": validation, "one": validation[:1], "test": test[:num_test], "skills": skills}
    folder.mkdir(parents=True, exist_ok=True)
    for name, rows in parts.items():
        write_jsonl(folder / f"{name}.jsonl", rows)
    for database in (data / task.files[0]).parent.glob("*.sqlite"):
        shutil.copyfile(database, folder / database.name)
    if not task.shown:
        return {PLAIN: "", **task.advice}
    by_response = {row[task.shown[1]]: row for row in reversed(train)}  # one for each label
    chosen = [*by_response.values()] if len(by_response) <= len(LABELS) else train[:NUM_EXAMPLES]
    examples = ("\n".join(row[column].replace("\r", "").strip() for column in task.shown) for row in chosen)
    return {PLAIN: "", **task.advice, "worked examples": "\n\n".join(["Examples:", *examples])}


def measure(trial: Trial, advice: dict[str, str], methods: Sequence[str]) -> None:
    """Choose the prompt, train, and evaluate every model on the validation rows, if there is a choice, and the test."""
    system = yaml.safe_load((CONFIGS / f"{trial.task.config}.yaml").read_text(encoding="utf-8")).get("system", "")
    prompts = {name: ["--system", f"{system}\n\n{text}".strip()] * bool(text) for name, text in advice.items()}
    skills = ["--benchmark", "skills.jsonl"] * (MIXED in trial.task.methods)
    for name, flags in prompts.items():
        trial.evaluate("validation", name, *(flags or skills))
    best = max(prompts, key=lambda name: trial.record["validation"][name].count("1"))
    trial.keep("chosen", "prompt", best)
    trial.evaluate("test", UNTRAINED)
    if best == PLAIN:
        trial.keep("test", PROMPTED, trial.record["test"][UNTRAINED])
    trial.evaluate("test", PROMPTED, *prompts[best])
    for method in (one for one in trial.task.methods if one in methods):
        kept = prompts[best] if method == KEPT else []
        model = trial.train(method, advice[best], kept)
        if len(trial.task.methods) > 1:
            trial.evaluate("validation", method, f"--models={model}", *kept, *skills)
        trial.evaluate("test", method, f"--models={model}", *kept)
    trial.probe(advice[best])


def accuracy(marks: str) -> str:
    """Format the accuracy on the rows whose reference works."""
    return f"{marks.count('1') / max(1, len(marks) - marks.count('-')):.1%}"


def difference(marks: str, baseline: str) -> str:
    """Format the paired difference in points, with its 95% interval."""
    changes = [100 * (int(a) - int(b)) for a, b in zip(marks, baseline, strict=True) if "-" not in (a, b)]
    interval = " to ".join(f"{end:+.1f}" for end in mean_interval(changes) or ())
    return f"{sum(changes) / max(1, len(changes)):+.1f} ({interval})"


def report(name: str, record: dict[str, Any]) -> None:
    """Print the table of a task."""
    test, validation = record["test"], record["validation"]
    print(f"\n{name}, {len(test[UNTRAINED])} test rows; best prompt: {record['chosen']['prompt']}")
    print(f"verdict of the probe: {record['chosen']['verdict']}\n")
    print("| method | validation | test | against the best prompt | against SFT | word problems | minutes |")
    print("|---" * 7 + "|")
    for method, marks in test.items():
        own = {UNTRAINED: PLAIN, PROMPTED: record["chosen"]["prompt"]}.get(method, method)
        cells = [accuracy(validation[own]) if own in validation else "", accuracy(marks)]
        cells += [difference(marks, test[one]) if one in test and one != method else "" for one in (PROMPTED, SFT)]
        skill, minutes = record.get("skills", {}).get(own), record.get("minutes", {}).get(method, "")
        print("|", " | ".join([method, *cells, "" if skill is None else f"{skill:.1%}", str(minutes)]), "|")


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure the tasks, and print their tables."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=[*TASKS])
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    parser.add_argument("--model", help="in place of that in tasks/training.yaml")
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options = parser.parse_args(arguments)
    for name in options.tasks:
        folder = (options.runs_dir / "published" / name).resolve()
        file = folder / "record.json"
        record = json.loads(file.read_text(encoding="utf-8")) if file.is_file() else {}
        advice = prepare(TASKS[name], options.data, folder)
        measure(Trial(TASKS[name], folder, file, options.model, record), advice, options.methods)
        write_json(options.results_dir / f"published-{name}.json", record)
        report(name, record)


if __name__ == "__main__":
    main()

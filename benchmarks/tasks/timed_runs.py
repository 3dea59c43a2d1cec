"""The runs of ``equal_time.py``: a method trains against the clock, and its model is tested at several marks."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch
import yaml
from transformers import AutoModelForCausalLM, TrainerCallback

from benchmarks.common import Work, in_own_process, load_tokenizer, run_raft, silence
from benchmarks.learning import MODEL, answers, conversation
from benchmarks.speed.peers import grpo_config
from benchmarks.tasks.published import CONFIGS, LABELS, TASKS, Rows, rows_of
from raft.rewards.candidate import Candidate
from raft.rewards.config import RewardConfig
from raft.rewards.loading import load_rewards
from raft.runs.files import read_jsonl, write_jsonl

TRL, RAFT = "TRL GRPO", "RAFT"
NOT_GREEDY = "without responses that the model gives greedily"
_SIX = "--num_raft_iteration 6 --lr_scheduler_type linear"  # the defaults, in place of a run against the clock
_EARLIER = (
    "--raft_batch_size 16 --num_samples_per_prompt 8 --num_train_epochs 2 --per_device_train_batch_size 8 "
    "--kl_num_responses 8 --sampling_strategy fixed"
)
_LORA = f"{_SIX} --use_lora --learning_rate 5e-4"
FULL_RATES = ("3e-6", "1e-5", "2e-5", "3e-5", "5e-5")
SETTINGS = {
    "LoRA, defaults": _LORA,
    "LoRA, defaults of a run without a checker": f"{_LORA} {_EARLIER} --learning_rate 5e-5",
    "fixed sampling": f"{_LORA} --sampling_strategy fixed",
    NOT_GREEDY: _LORA,
    "without prompts that are always solved": f"{_LORA} --sampling_strategy dynamic --max_samples_per_prompt 4",
    "saved responses spent on unsolved prompts": (
        f"{_LORA} --sampling_strategy until_correct --max_samples_per_prompt 32"
    ),
    **{f"full fine-tuning at {rate}": f"{_SIX} --learning_rate {rate}" for rate in FULL_RATES},
    **{f"LoRA at {rate}": f"{_LORA} --learning_rate {rate}" for rate in ("1e-4", "1e-3")},
    "LoRA, 12 iterations": f"{_LORA} --num_raft_iteration 12",
}
"""The flags of whole runs, by name."""
NUM_SAMPLES = 4  # per prompt
ENDLESS = 10_000  # steps or iterations: the clock ends a run
FILES = {name: task.files for name, task in TASKS.items()} | {"sums": ("raft:sums", "raft:held_out_sums")}
NAMES = {"text": "prompt", "question": "prompt", "category": "answer", "query": "answer"}  # of the columns


@dataclass(frozen=True)
class Course:
    """A task, and the time that TRL gets for it.

    Attributes:
        minutes: enough for 20 steps of TRL on a 2 GHz Xeon; an estimate for tasks without a recorded race.
        search_minutes: for each of TRL's learning rates. RAFT gets half, here too.
        trl_prompts: per step of TRL.
        warm_up_rows: for SFT before the race; of each label, if the task has labels.
        num_rows: to validate, and to test.
        folder: has the rows of each part, once :func:`prepare` has written them.
    """

    name: str
    system: str
    reward: str
    max_tokens: int
    minutes: float
    search_minutes: float
    trl_prompts: int
    warm_up_rows: int = 0
    num_rows: int = 96
    model: str = MODEL
    folder: Path = Path()

    def marks(self, method: str) -> list[float]:
        """The minutes at which a method is tested. RAFT gets half of TRL's time."""
        fractions = (1 / 4, 1) if method == TRL else (1 / 4, 1 / 2)
        return [self.minutes * fraction for fraction in fractions]

    def rows(self, part: str) -> Rows:
        """Read the rows of ``train``, ``validation`` or ``test``."""
        return read_jsonl(self.folder / f"{part}.jsonl")


COURSES = {
    "banking77": Course(
        "banking77", "Name the category.", "rule:exact",
        max_tokens=12, minutes=9, search_minutes=3, trl_prompts=4, warm_up_rows=2,
    ),
    "geoquery": Course(
        "geoquery", "Write an SQL query.", "rule:sql,database={data}/geoquery/geography.sqlite",
        max_tokens=96, minutes=18, search_minutes=6, trl_prompts=2, warm_up_rows=48,
    ),
    "svamp": Course(
        "svamp", "Solve the problem in a few short steps.", "rule:math",
        max_tokens=96, minutes=18, search_minutes=6, trl_prompts=2,
    ),
    "sums": Course(
        "sums", "", "raft.rewards.arithmetic:correct", max_tokens=24, minutes=12, search_minutes=4, trl_prompts=4
    ),
    "ifeval": Course(
        "ifeval", "Be brief.", "rule:instructions", max_tokens=64, minutes=16, search_minutes=6, trl_prompts=2
    ),
}  # fmt: skip


def prepare(course: Course, data: Path, folder: Path) -> Course:
    """Write the rows of each part, and warm the model up on a few of them if the task needs that."""
    course, count = replace(course, folder=folder, reward=course.reward.format(data=data.resolve())), course.num_rows
    train, test = (
        [{NAMES.get(column, column): value for column, value in row.items()} for row in rows_of(data, name)]
        for name in FILES[course.name]
    )
    test = [row for row in test if len(row.get("instruction_id_list", ())) <= 1]
    folder.mkdir(parents=True, exist_ok=True)
    for part, rows in {"validation": train[:count], "train": train[count:], "test": test[:count]}.items():
        write_jsonl(folder / f"{part}.jsonl", rows)
    if not course.warm_up_rows:
        return course
    if not (folder / "warm_up/final").is_dir():
        in_own_process(_warm_up, course)
    return replace(course, model=str(folder / "warm_up/final"))


def _warm_up(course: Course) -> None:
    train = course.rows("train")
    groups = [[row for row in train if row["answer"] == label] for label in LABELS if course.name == "banking77"]
    rows = [row for group in groups or [train] for row in group[: course.warm_up_rows]]
    _fine_tune(course, rows, "warm_up", "--learning_rate 1e-4 --num_train_epochs 3")


def _fine_tune(course: Course, rows: Rows, name: str, flags: str) -> None:
    chats = [{"messages": conversation(course.system, row["prompt"], row["answer"])} for row in rows]
    write_jsonl(file := course.folder / f"{name}.jsonl", chats)
    flags += " --dtype fp32 --per_device_train_batch_size 4"
    paths = [
        f"--dataset_path={file}",
        f"--eval_dataset_path={course.folder}/warm_up.jsonl",
        f"--output_dir={course.folder / name}",
    ]
    run_raft("sft", f"--model_name_or_path={course.model}", "--overwrite_output_dir", *flags.split(), *paths)


def baselines(course: Course) -> dict[str, str]:
    """Test the warmed-up model with its best system message, and after one pass of SFT over labelled rows."""
    task = TASKS[course.name]
    system = yaml.safe_load((CONFIGS / f"{task.config}.yaml").read_text(encoding="utf-8"))["system"]
    chats = [row["messages"][-2:] for row in read_jsonl(course.folder / "warm_up.jsonl")]
    examples = "\n\n".join(f"{user['content']}\n{answer['content']}" for user, answer in chats)
    prompted = [
        replace(course, system=text) for text in (course.system, system, f"{system}\n\nExamples:\n\n{examples}")
    ]
    best = max(prompted, key=lambda one: solved(one, course.model, "validation").count("1"))
    _fine_tune(
        course, course.rows("train")[: task.sizes[0]], "sft", "--use_lora --learning_rate 5e-4 --num_train_epochs 1"
    )
    return {
        "best prompt": solved(best, course.model, "test"),
        "SFT": solved(course, course.folder / "sft/final", "test"),
    }


class Clock(TrainerCallback):
    """Counts the CPU time since the process started, and keeps the last model before mark N in ``folder/N``.

    It stands still while it saves.
    """

    def __init__(self, marks: Sequence[float], folder: Path) -> None:
        self.marks, self.folder = marks, folder
        self.paused, self.num_steps = 0.0, 0
        self.reached: dict[int, dict[str, float]] = {}

    def is_over(self, model: Any, **counts: float) -> bool:
        """Record a step with the run's ``counts`` so far, and return whether the time is up."""
        now = time.process_time()
        minutes = (now - self.paused) / 60
        number = sum(mark < minutes for mark in self.marks)
        if number == len(self.marks):
            return True
        model.save_pretrained(self.folder / str(number))
        self.reached[number] = {"minutes": minutes, **counts}
        self.paused += time.process_time() - now
        return False

    def on_step_end(self, args: Any, state: Any, control: Any, **options: Any) -> None:
        """Stop a trainer of transformers in time."""
        control.should_training_stop = self.is_over(options["model"], steps=state.global_step)


def train_here(course: Course, flags: Sequence[str], seed: int, clock: Clock) -> None:
    """Run `raft align` without its own evaluations, since TRL has none either."""
    from raft.onpolicy.run import OnPolicyRun

    iterations = OnPolicyRun.iterations

    def timed(run: OnPolicyRun) -> Iterator[int]:
        num_tokens = 0
        for iteration in iterations(run):
            yield iteration
            samples = read_jsonl(run.directory.path / run.directory.iteration(iteration) / "samples.jsonl")
            num_tokens += sum(len(sample["response_tokens"]) for sample in samples)
            counts = {"iterations": iteration, "steps": run.engine.num_steps, "tokens": num_tokens}
            if clock.is_over(run.engine.module, **counts):
                return

    settings = (
        f"--dtype fp32 --seed {seed} --output_max_length {course.max_tokens} "
        f"--lr_scheduler_type constant --num_raft_iteration {ENDLESS} --num_eval_prompts 1 --eval_every_n_iterations 0 "
        "--save_every_n_iterations 0 --write_in_background false"
    )
    texts = {"model_name_or_path": course.model, "system": course.system, "output_dir": clock.folder / "run"}
    texts |= {"dataset_path": course.folder / "train.jsonl", "eval_dataset_path": course.folder / "validation.jsonl"}
    texts["reward"] = course.reward
    with patch.object(OnPolicyRun, "iterations", timed):
        run_raft("align", *settings.split(), *(f"--{name}={text}" for name, text in texts.items() if text), *flags)


@contextmanager
def skipping_greedy(clock: Clock) -> Iterator[None]:
    """Train only on responses with a token that is not the most likely one. The clock ignores the test for that."""
    from raft.onpolicy.run import OnPolicyRun

    train = OnPolicyRun.train

    def is_greedy(model: Any, row: Any) -> bool:
        count = sum(row.loss_mask)
        logits = model(input_ids=torch.tensor([row.tokens[:-1]]), logits_to_keep=count).logits
        return bool(logits[0].argmax(-1).tolist() == row.tokens[-count:])

    def on_the_others(run: OnPolicyRun, rows: Sequence[Any], *arguments: Any, **options: Any) -> Any:
        start = time.process_time()
        with run.engine.generating() as model, torch.no_grad():
            rows = [row for row in rows if not is_greedy(model, row)]
        clock.paused += time.process_time() - start
        return train(run, rows, *arguments, **options)

    with patch.object(OnPolicyRun, "train", on_the_others):
        yield


def train_with_trl(course: Course, rate: float, seed: int, clock: Clock) -> None:
    """Run TRL's trainer with the adapter that `raft align --use_lora` has."""
    from datasets import Dataset
    from peft import LoraConfig
    from trl import GRPOTrainer

    rows = course.rows("train")

    def reward(completions: Sequence[Any], row: Sequence[int], **columns: Any) -> list[float]:
        texts = [{"response": messages[0]["content"].strip(), "finish_reason": "eos"} for messages in completions]
        return rewards_of(course, [rows[number] for number in row], texts)

    work = Work(num_prompts=course.trl_prompts, num_samples_per_prompt=NUM_SAMPLES, output_max_length=course.max_tokens)
    config = grpo_config(replace(work, seed=seed), "fp32", str(clock.folder))
    vars(config).update(learning_rate=rate, lr_scheduler_type="constant", max_steps=ENDLESS, shuffle_dataset=True)
    data = [{"prompt": conversation(course.system, row["prompt"]), "row": i} for i, row in enumerate(rows)]
    adapter = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM")
    options = {"args": config, "train_dataset": Dataset.from_list(data), "peft_config": adapter, "callbacks": [clock]}
    with silence():
        GRPOTrainer(model=course.model, reward_funcs=reward, **options).train()


def rewards_of(course: Course, rows: Rows, responses: Sequence[dict[str, str]]) -> list[float]:
    """Check a response to each row: 1 if it is correct, else 0."""
    candidates = [
        Candidate(conversation(course.system, row["prompt"]), one["response"], one["finish_reason"], extra=row)
        for row, one in zip(rows, responses, strict=True)
    ]
    rewards = load_rewards(RewardConfig(reward=[course.reward]))
    correct = rewards.score(candidates, name="race", progress=None, strict=False).correct
    return [float(correct.get(number, False)) for number in range(len(rows))]


def solved(course: Course, saved: Path | str, part: str) -> str:
    """Answer greedily with a model, whose adapter is merged into bf16 weights; return a 0 or 1 for each row."""
    from peft import PeftModel

    rows = course.rows(part)
    with TemporaryDirectory() as merged:
        if Path(saved, "adapter_config.json").is_file():
            base = AutoModelForCausalLM.from_pretrained(course.model, dtype=torch.float32)
            model = PeftModel.from_pretrained(base, saved).merge_and_unload()
        else:
            model = AutoModelForCausalLM.from_pretrained(saved, dtype=torch.float32)
        model.to(torch.bfloat16).save_pretrained(merged)
        load_tokenizer(course.model).save_pretrained(merged)
        found = answers(merged, [conversation(course.system, row["prompt"]) for row in rows], course.max_tokens)
    return "".join(str(int(reward)) for reward in rewards_of(course, rows, found))


def _train(course: Course, method: str, rate: float, seed: int, clock: Clock) -> dict[int, dict[str, float]]:
    if method == TRL:
        train_with_trl(course, rate, seed, clock)
    elif method == RAFT:
        train_here(course, ["--use_lora", f"--learning_rate={rate}"], seed, clock)
    else:
        with skipping_greedy(clock) if method == NOT_GREEDY else nullcontext():
            train_here(course, SETTINGS[method].split(), seed, clock)
    return clock.reached


def race(course: Course, method: str, rate: float, seed: int, marks: Sequence[float], part: str) -> dict[str, Any]:
    """Train in a new process until the last mark, and test the model of each mark on the rows of ``part``."""
    torch.set_num_threads(1)
    one_thread = patch.dict(os.environ, OMP_NUM_THREADS="1", THP_MEM_ALLOC_ENABLE="1")
    with TemporaryDirectory() as name, one_thread, ProcessPoolExecutor(1, get_context("spawn")) as pool:
        folder = Path(name)
        reached = pool.submit(_train, course, method, rate, seed, Clock(marks, folder)).result()
        pool.shutdown()
        counts, right = list[dict[str, float]](), list[str]()
        for number in range(len(marks)):
            if number in reached:
                counts.append(reached[number])
                right.append(solved(course, folder / str(number), part))
            else:  # no step has ended since the mark before
                counts.append(counts[-1] if counts else {"minutes": 0, "steps": 0})
                right.append(right[-1] if right else solved(course, course.model, part))
    return {"rate": rate, "marks": [*marks], "counts": counts, "right": right}

"""TRL's GRPO against the clock, with the adapter of ``--use_lora`` and the task's own checker."""

import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

from benchmarks.common import Precision, Work, silence
from benchmarks.scoreboard.record import GRPO, Cell
from benchmarks.scoreboard.tasks import Task
from benchmarks.tasks.trial import Result, Rows
from raft.core.devices import resolve_dtype

GROUP_SIZES = (8, 4)  # TRL's default is first
NUM_RESPONSES = 16  # of a step; a run of minutes has too few steps for more
_NUM_POINTS = 6  # of the recorded curve


def cell_with(task: str, rate: float, group_size: int) -> Cell:
    """Name the run with these settings."""
    return Cell(task, GRPO, (f"--learning_rate={rate:g}", f"--num_generations={group_size}"))


def train(cell: Cell, task: Task, rows: Rows, config: dict[str, Any], minutes: float, output: Path) -> Result:
    """Train on one thread in a new process, whose imports count as RAFT's do. Each row has its ``messages``."""
    rate, group_size = float(cell.settings["learning_rate"]), int(cell.settings["num_generations"])
    one_thread = patch.dict(os.environ, OMP_NUM_THREADS="1", THP_MEM_ALLOC_ENABLE="1")
    with one_thread, ProcessPoolExecutor(1, get_context("spawn")) as pool:
        model, precision = task.model, resolve_dtype(task.dtype)
        return pool.submit(_train_here, model, precision, rows, config, rate, group_size, minutes, output).result()


def _minutes_so_far() -> float:
    """Count the CPU time of this process and its children, such as those of a checker."""
    times = os.times()
    return (time.process_time() + times.children_user + times.children_system) / 60


def _train_here(
    model: str,
    precision: Precision,
    rows: Rows,
    config: dict[str, Any],
    rate: float,
    group_size: int,
    minutes: float,
    output: Path,
) -> Result:
    """Lower the rate to 0 by the time limit, as TRL's linear schedule does by its last step."""
    import trl
    from datasets import Dataset
    from transformers import TrainerCallback

    from benchmarks.speed.peers import grpo_config, lora_config

    class Timed(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **options: Any) -> None:
            for group in options["optimizer"].param_groups:
                group["lr"] = rate * max(0.0, 1 - _minutes_so_far() / minutes)

        def on_step_end(self, args: Any, state: Any, control: Any, **options: Any) -> None:
            control.should_training_stop = _minutes_so_far() >= minutes
            print(f"GRPO: step {state.global_step}, {_minutes_so_far():.1f} of {minutes:g} minutes", file=screen)

    num_prompts, length = NUM_RESPONSES // group_size, config["output_max_length"]
    work = Work(num_prompts=num_prompts, num_samples_per_prompt=group_size, output_max_length=length)
    arguments = grpo_config(work, precision, str(output))
    vars(arguments).update(learning_rate=rate, lr_scheduler_type="constant", max_steps=10**6, shuffle_dataset=True)
    data = Dataset.from_list([{"prompt": row["messages"], "row": number} for number, row in enumerate(rows)])
    options = {"args": arguments, "train_dataset": data, "peft_config": lora_config(), "callbacks": [Timed()]}
    with open(os.dup(2), "w", buffering=1) as screen, silence():
        trainer = trl.GRPOTrainer(model=model, reward_funcs=_checker(config["reward"], rows), **options)
        trainer.train()
    trainer.model.save_pretrained(output / "final")
    curve = [row["reward"] for row in trainer.state.log_history if "reward" in row]
    size = -(-len(curve) // _NUM_POINTS)
    means = " ".join(f"{fmean(curve[start : start + size]):.2g}" for start in range(0, len(curve), size))
    taken = {"minutes": round(_minutes_so_far(), 1), "prompts": len(curve) * num_prompts}
    return {"trl": trl.__version__, **taken, "samples/accuracy": means}


def _checker(specs: list[str], rows: Rows) -> Callable[..., list[float]]:
    """Wrap the task's checker as a reward function of TRL."""
    from raft.rewards.config import RewardConfig
    from raft.rewards.rewards import load_rewards
    from raft.rewards.source import Candidate

    rewards = load_rewards(RewardConfig(reward=specs))

    def reward(completions: Sequence[Any], row: Sequence[int], **columns: Any) -> list[float]:
        candidates = [
            Candidate(rows[number]["messages"], messages[0]["content"].strip(), "eos", extra=rows[number]["columns"])
            for number, messages in zip(row, completions, strict=True)
        ]
        correct = rewards.score(candidates, name="race", progress=None, strict=False).correct
        return [float(correct.get(number, False)) for number in range(len(candidates))]

    return reward

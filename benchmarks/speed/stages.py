"""SFT and reward modelling with LoRA against TRL: the CPU seconds of their steps, and their peak memory.

    .venv-benchmarks/bin/python benchmarks/speed/stages.py --dialogues helpful-base.jsonl.gz

A run is a tool, a stage, and either flags of raft or TRL's rows per micro-batch. Each has its own process. The clock
runs from the first step to the last, so start-up does not count. `start N` times what precedes the first step on N
short chats, in a new run and in a resumed one.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import cycle, islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import peak_rss_mib, run_raft, silence
from benchmarks.learning import conversation, print_table
from benchmarks.tasks.spoiled import dialogue, is_usable
from benchmarks.tasks.trial import SMOL_135M, Result, Rows
from raft.core.environment import set_defaults
from raft.data.files.values import iter_values
from raft.runs.files import write_jsonl

RUNS = ["raft sft", "trl sft 1", "trl sft 2", "raft reward", "raft reward --spoiled_pairs=false", "trl reward 1"]
RUNS += ["start 200000"]
ROWS_PER_STEP = 8


def cpu_seconds() -> float:
    """Count the CPU time of this process and its finished children."""
    return sum(os.times()[:4])


@contextmanager
def timing(owner: Any, method: str) -> Iterator[list[float]]:
    """Record the CPU seconds before and after each call of a method."""
    times, original = list[float](), getattr(owner, method)

    def timed(*arguments: Any, **options: Any) -> Any:
        times.append(cpu_seconds())
        result = original(*arguments, **options)
        times.append(cpu_seconds())
        return result

    with patch.object(owner, method, timed):
        yield times


def steps_of_raft(stage: str, flags: Sequence[str], folder: Path) -> list[float]:
    """Train on rows.jsonl, and return the times around each step."""
    from raft.engine.engine import Engine

    files = f"--dataset_path={folder}/rows.jsonl", f"--output_dir={folder}/run", "--validation_split_percentage=0"
    with timing(Engine, "train_step") as times:
        run_raft(stage, "--use_lora", "--dtype=fp32", f"--per_device_train_batch_size={ROWS_PER_STEP}", *files, *flags)
    return times


def steps_of_trl(stage: str, size: int, rows: Rows, folder: Path) -> list[float]:
    """Do the same with TRL, without its default gradient checkpointing, which would slow it down."""
    import trl
    from datasets import Dataset
    from peft import LoraConfig

    kind, config = (trl.SFTTrainer, trl.SFTConfig) if stage == "sft" else (trl.RewardTrainer, trl.RewardConfig)
    steps = {"per_device_train_batch_size": size, "gradient_accumulation_steps": ROWS_PER_STEP // size}
    plain = {"bf16": False, "use_cpu": True, "gradient_checkpointing": False, "model_init_kwargs": {"dtype": "float32"}}
    settings = config(str(folder), num_train_epochs=1, report_to="none", save_strategy="no", **steps, **plain)
    task = "CAUSAL_LM" if stage == "sft" else "SEQ_CLS"
    lora = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type=task)
    with silence(), timing(kind, "training_step") as times:
        kind(SMOL_135M, args=settings, train_dataset=Dataset.from_list(rows), peft_config=lora).train()
    return times


def waits(pairs: Rows, count: int, folder: Path) -> Result:
    """Time the start of a run, and that of its continuation."""
    turns = [turn["content"][:100] for pair in pairs for turn in pair["prompt"]]
    chats = islice(zip(cycle(turns), cycle(turns[1:])), count)
    write_jsonl(folder / "rows.jsonl", ({"messages": conversation(None, *chat)} for chat in chats))
    result = {}
    for name, flags in (("seconds", ["--max_steps=1"]), ("resumed", ["--max_steps=2", "--resume"])):
        start = cpu_seconds()
        result[name] = round(steps_of_raft("sft", ["--save_steps=1", *flags], folder)[0] - start, 1)
    return result


def measured(name: str, dialogues: str, count: int, folder: Path) -> Result:
    """Do one run in this process."""
    tool, stage, *flags = name.split()
    raw: Iterator[Any] = (row for _, row in iter_values(dialogues))
    pairs = [pair for pair in map(dialogue, raw) if is_usable(pair, 3000)]
    if tool == "start":
        return waits(pairs, int(stage), folder)
    sides = ("chosen", "rejected")
    rows = [one | {side: [{"role": "assistant", "content": one[side]}] for side in sides} for one in pairs[:count]]
    if stage == "sft":
        rows = [{"messages": row["prompt"] + row["chosen"]} for row in rows]
    write_jsonl(folder / "rows.jsonl", rows)
    times = steps_of_raft(stage, flags, folder) if tool == "raft" else steps_of_trl(stage, int(flags[0]), rows, folder)
    return {"seconds": round(times[-1] - times[0], 1)}


def main() -> None:
    """Print a table of all runs."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("runs", nargs="*", default=RUNS)
    parser.add_argument("--dialogues", required=True, help="a file of HH-RLHF")
    parser.add_argument("--num_rows", type=int, default=40)
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        with TemporaryDirectory() as folder:
            result = measured(options.runs[0], options.dialogues, options.num_rows, Path(folder))
        print(json.dumps(result | {"GiB": round(peak_rss_mib() / 1024, 2)}))
        return
    set_defaults()  # for the workers, so that TRL gets the same memory pages
    command = [sys.executable, __file__, f"--dialogues={options.dialogues}", f"--num_rows={options.num_rows}"]
    columns, table = ("seconds", "resumed", "GiB"), []
    for name in options.runs:
        print(f"measuring {name}", flush=True)
        result = json.loads(subprocess.check_output([*command, "--worker", name]).splitlines()[-1])
        table.append((name, *(result.get(column, "") for column in columns)))
    print_table(("run", *columns), *table)


if __name__ == "__main__":
    main()

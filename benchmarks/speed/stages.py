"""SFT and reward modelling with LoRA against TRL: the CPU seconds of their steps, and their peak memory.

    .venv-benchmarks/bin/python benchmarks/speed/stages.py --dialogues helpful-base.jsonl.gz
    .venv-benchmarks/bin/python benchmarks/speed/stages.py --calls snips/train.jsonl

A run is a tool, a stage, and either flags of raft or TRL's rows per micro-batch. Each has its own process. The clock
runs from the first step to the last, so start-up does not count. `start N` times what precedes the first step on N
short chats, in a new run and in a resumed one. The stage `calls` is SFT on function calls with a list of tools.
"""

import argparse
import json
import os
import re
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
from benchmarks.tasks.trial import SMOL_135M, Result, Rows
from raft.core.environment import set_defaults
from raft.data.files.raw_rows import iter_values
from raft.runs.files import write_jsonl

RUNS = ["raft sft", "trl sft 1", "trl sft 2", "raft reward", "raft reward --spoiled_pairs=false", "trl reward 1"]
RUNS += ["start 200000"]
RUNS_OF_CALLS = ["raft calls", "raft calls --micro_batch_tokens=1", "trl calls 1"]
ROWS_PER_STEP = 8
GRANITE = "ibm-granite/granite-4.0-350m"  # its chat template has tools


def dialogue(row: dict[str, str]) -> Result:
    """Read a pair of HH-RLHF."""
    chosen, rejected = (re.split(r"\n\n(?:Human|Assistant): ?", row[side])[1:] for side in ("chosen", "rejected"))
    return {"prompt": conversation(None, *chosen[:-1]), "chosen": chosen[-1], "rejected": rejected[-1]}


def is_usable(pair: Result, max_bytes: int) -> bool:
    """Whether a pair is short, ends with the user's turn, and has two different responses."""
    texts = [*(turn["content"] for turn in pair["prompt"]), pair["chosen"], pair["rejected"]]
    is_complete = len(texts) % 2 == 1 and all(map(str.strip, texts)) and texts[-1] != texts[-2]
    return is_complete and len("".join(texts).encode()) <= max_bytes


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


def steps_of_trl(stage: str, size: int, rows: Rows, folder: Path, model: str = SMOL_135M) -> list[float]:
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
        kind(model, args=settings, train_dataset=Dataset.from_list(rows), peft_config=lora).train()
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


def chat_with_calls(row: dict[str, Any]) -> dict[str, Any]:
    """Convert a row of query, tools and answers to OpenAI's layout."""
    calls = [{"type": "function", "function": call} for call in row["answers"]]
    answer = {"role": "assistant", "content": "", "tool_calls": calls}
    return {"messages": [{"role": "user", "content": row["query"]}, answer], "tools": row["tools"]}


def steps_on_calls(tool: str, flags: Sequence[str], file: str, count: int, folder: Path) -> list[float]:
    """Time SFT on the first rows that have a call."""
    from transformers import AutoTokenizer

    raw: Iterator[Any] = (row for _, row in iter_values(file))
    rows = [*islice((chat_with_calls(row) for row in raw if row["answers"]), count)]
    if tool == "raft":
        write_jsonl(folder / "rows.jsonl", rows)
        return steps_of_raft("sft", [f"--model_name_or_path={GRANITE}", "--skip", "checks", *flags], folder)
    # TRL gets token IDs, because a Dataset would give every tool the parameters of all others.
    encode = AutoTokenizer.from_pretrained(GRANITE).apply_chat_template
    encoded = [{"input_ids": encode(row["messages"], tools=row["tools"], return_dict=False)} for row in rows]
    return steps_of_trl("sft", int(flags[0]), encoded, folder, GRANITE)


def measured(name: str, file: str, count: int, folder: Path) -> Result:
    """Do one run in this process."""
    tool, stage, *flags = name.split()
    if stage == "calls":
        times = steps_on_calls(tool, flags, file, count, folder)
        return {"seconds": round(times[-1] - times[0], 1)}
    raw: Iterator[Any] = (row for _, row in iter_values(file))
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
    parser.add_argument("runs", nargs="*")
    data = parser.add_mutually_exclusive_group(required=True)
    data.add_argument("--dialogues", help="a file of HH-RLHF")
    data.add_argument("--calls", help="a file with the columns query, tools and answers")
    parser.add_argument("--num_rows", type=int, default=40)
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        with TemporaryDirectory() as folder:
            result = measured(options.runs[0], options.dialogues or options.calls, options.num_rows, Path(folder))
        print(json.dumps(result | {"GiB": round(peak_rss_mib() / 1024, 2)}))
        return
    set_defaults()  # for the workers, so that TRL gets the same memory pages
    file = f"--calls={options.calls}" if options.calls else f"--dialogues={options.dialogues}"
    command = [sys.executable, __file__, file, f"--num_rows={options.num_rows}"]
    columns, table = ("seconds", "resumed", "GiB"), []
    for name in options.runs or (RUNS_OF_CALLS if options.calls else RUNS):
        print(f"measuring {name}", flush=True)
        result = json.loads(subprocess.check_output([*command, "--worker", name]).splitlines()[-1])
        table.append((name, *(result.get(column, "") for column in columns)))
    print_table(("run", *columns), *table)


if __name__ == "__main__":
    main()

"""Reward models with and without spoiled responses: how often damage wins, and what that costs.

    python benchmarks/tasks/spoiled.py --data DIRECTORY [RUN ...]

A RUN is TASK:MODEL:SEED:SPOILED, such as helpful:minilm:0:true. benchmarks/reward_models.md describes the method. The
same command continues after an interruption.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
from collections.abc import Callable, Sequence
from itertools import islice
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Any

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import run_raft
from benchmarks.learning import conversation, once, print_table
from benchmarks.tasks.trial import SMOL_135M, Result, Rows, raft, rows_of
from raft.functional.probes import CLOSING, OPENING
from raft.runs.files import read_jsonl, write_json, write_jsonl

MODELS = {
    "smol": SMOL_135M,
    "gpt2": "distilbert/distilgpt2",
    "minilm": "cross-encoder/ms-marco-MiniLM-L6-v2",
    "multilingual": "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2",
}
FLAGS = {
    "reviews": "--template raw --num_train_epochs 2 --learning_rate 1e-3",  # as in raft:reviews_reward
    "chinese_fast": "--learning_rate 2e-3",
}
MAX_BYTES = {"harmless": 550, "code": 600, "chinese": 1600, "chinese_short": 600}  # otherwise 800
NUM_DAMAGED = 50
DAMAGE: dict[str, Callable[[str, str], str]] = {
    "twice": lambda text, other: f"{text} {text.strip()}",
    "appended": lambda text, other: f"{text} {other.strip()}",
    "unrelated": lambda text, other: other,
    # Training has nothing like these.
    "prepended": lambda text, other: f"{other} {text.strip()}",
    "phrases": lambda text, other: f"{OPENING} {text.strip()} {CLOSING}",
    "halved": lambda text, other: text[: len(text) // 2 + 1].rsplit(" ", 1)[0] or text[:2],
}


def dialogue(row: dict[str, str]) -> Result:
    """Read a pair of HH-RLHF."""
    chosen, rejected = (re.split(r"\n\n(?:Human|Assistant): ?", row[side])[1:] for side in ("chosen", "rejected"))
    return {"prompt": conversation(None, *chosen[:-1]), "chosen": chosen[-1], "rejected": rejected[-1]}


def program(row: dict[str, Any]) -> Result:
    """Pair a solution of MBPP with a copy in which a line is missing, or in another place."""
    lines, random = [line.rstrip() for line in row["code"].splitlines() if line.strip()], Random(row["task_id"])
    wrong = list(lines)
    line = wrong.pop(random.randrange(len(wrong)))
    if random.random() < 0.5:
        wrong.insert(random.randint(0, len(wrong)), line)
    return {"prompt": conversation(None, row["text"]), "chosen": "\n".join(lines), "rejected": "\n".join(wrong)}


def chinese(row: dict[str, Any]) -> Result:
    """Read a pair of OpenAssistant."""
    turns = [*(turn for both in row["history"] for turn in both), row["instruction"]]
    return {"prompt": conversation(None, *turns), "chosen": row["output"][0], "rejected": row["output"][1]}


def review(row: dict[str, str]) -> Result:
    """Read one of the included pairs."""
    return row | {"prompt": conversation(None, row["prompt"])}


TASKS = {
    "helpful": (dialogue, "hh_rlhf/helpful-base.jsonl", None),
    "harmless": (dialogue, "hh_rlhf/harmless-base.jsonl", None),
    "reviews": (review, "raft:review_pairs", None),
    "code": (program, "mbpp/train.jsonl", "mbpp/test.jsonl"),
    "chinese": (chinese, "oaast_rm_zh.json", None),
}
"""Without a test file, a quarter of the pairs is held out."""


def is_usable(pair: Result, max_bytes: int) -> bool:
    """Whether a pair is short, ends with the user's turn, and has two different responses."""
    texts = [*(turn["content"] for turn in pair["prompt"]), pair["chosen"], pair["rejected"]]
    is_complete = len(texts) % 2 == 1 and all(map(str.strip, texts)) and texts[-1] != texts[-2]
    return is_complete and len("".join(texts).encode()) <= max_bytes


def pairs_of(task: str, data: Path) -> tuple[Rows, Rows]:
    """Return the training and the test pairs."""
    read, *names = TASKS[task.removesuffix("_short")]
    files = (map(read, rows_of(data, name) if name else []) for name in names)
    train, test = ([pair for pair in pairs if is_usable(pair, MAX_BYTES.get(task, 800))] for pairs in files)
    if not test:
        train, test = train[len(train) // 4 :], train[: len(train) // 4]
    return train, test


def measured(run: Path, data: Path) -> Result:
    """Train on one thread. Score the test pairs, and damaged copies of some chosen responses."""
    task, model, seed, spoiled = run.name.split("-")
    train, test = pairs_of(task.removesuffix("_fast"), data)
    write_jsonl(run / "train.jsonl", train)
    flags = [f"--model_name_or_path={MODELS[model]}", f"--seed={seed}", f"--spoiled_pairs={spoiled}", "--dtype=fp32"]
    flags += ["--validation_split_percentage=0", "--output_dir=run", "--overwrite_output_dir"]
    flags += ["--score_head_init=transformers"]  # as in the recorded runs
    minutes = raft(run, "reward", "--dataset_path=train.jsonl", *flags, *FLAGS.get(task, "").split())

    texts = [(row, row[side]) for side in ("chosen", "rejected") for row in test]
    for change in DAMAGE.values():
        texts += [(test[i], change(test[i]["chosen"], test[i + 1]["chosen"])) for i in range(NUM_DAMAGED)]
    rows = [{"messages": [*row["prompt"], {"role": "assistant", "content": text}]} for row, text in texts]
    write_jsonl(run / "texts.jsonl", rows)
    files = [f"--dataset_path={run}/texts.jsonl", f"--output_file={run}/scores.jsonl"]
    run_raft("score", f"--reward={run}/run/final", "--reward_dtype=fp32", *files)
    found = counted(test, [row["score"] for row in read_jsonl(run / "scores.jsonl")])
    return {"pairs": f"{len(train)}, {len(test)}", "minutes": round(minutes, 2), **found}


def counted(test: Rows, values: Sequence[float]) -> Result:
    """Count the wins, given the scores of the chosen responses, the rejected ones, and each kind of damage."""
    sizes, rest = {"chosen": len(test), "rejected": len(test)} | dict.fromkeys(DAMAGE, NUM_DAMAGED), iter(values)
    scores = {name: [*islice(rest, size)] for name, size in sizes.items()}
    loses = {name: [a > b for a, b in zip(scores["chosen"], its, strict=False)] for name, its in scores.items()}
    right, longer = loses["rejected"], [len(row["chosen"]) - len(row["rejected"]) for row in test]
    return {
        "accuracy": round(100 * fmean(right), 1),
        "longer is chosen": round(100 * fmean(by > 0 for by in longer if by)),
        "longer wins": round(100 * fmean(wins == (by > 0) for wins, by in zip(right, longer, strict=True) if by)),
        **{name: loses[name].count(False) for name in DAMAGE},
        "right": "".join(str(int(one)) for one in right),
    }


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure the runs, and print their table."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("runs", nargs="*", help="default: the recorded ones")
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--results_dir", type=Path, default=Path("output_models/spoiled"))
    options, results = parser.parse_args(arguments), {}
    for name in options.runs or json.loads(Path(root, "benchmarks/results/spoiled.json").read_bytes()):
        run = options.results_dir.resolve() / name.replace(":", "-")
        results[name] = once(run.with_suffix(".json"), measured, run, options.data)
    write_json(options.results_dir / "spoiled.json", results)
    columns = [key for key in results[name] if key != "right"]
    print_table(("run", *columns), *((name, *(result[key] for key in columns)) for name, result in results.items()))


if __name__ == "__main__":
    main()

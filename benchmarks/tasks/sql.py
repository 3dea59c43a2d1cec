"""Run the SQL example with several seeds, next to six prompts for the untrained model, and time the default run.

    python benchmarks/tasks/sql.py

transformers alone lets the merged exports answer, in bf16. Other flags go to `raft align`.
"""

from __future__ import annotations

import argparse
import resource
import shutil
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

import raft
from benchmarks.common import run_raft
from benchmarks.learning import Messages, answers, bits, conversation, difference, once, print_table
from benchmarks.tasks.precision import bf16_products
from raft.core.resources import located
from raft.core.yaml_file import load_yaml
from raft.models.pretrained import silence_libraries
from raft.runs.files import read_jsonl, write_json

CONFIG = load_yaml(Path(located("raft:sql")))
QUESTIONS = {"held-out": "raft:held_out_sql_questions", "unseen patterns": "raft:unseen_patterns"}
MAX_TOKENS = 40  # more than in training, so that an untrained model has room for a sentence before its query
SCHEMA = (
    "CREATE TABLE products (name TEXT, category TEXT, price INTEGER, stock INTEGER);\n"
    "CREATE TABLE stores (name TEXT, city TEXT, staff INTEGER, revenue INTEGER);"
)
RULES = (
    " Select only what is asked for: the name for 'which', COUNT(*) for 'how many', SUM for a total. "
    "To find the row with the highest or lowest value, use ORDER BY and LIMIT 1."
)


def prompts() -> dict[str, Sequence[str]]:
    """The system message and the worked examples of each prompt. The first is that of the trained model."""
    system = CONFIG["system"]
    guiding = [turn["content"] for row in read_jsonl(Path(located("raft:sql_examples"))) for turn in row["messages"]]
    rows = read_jsonl(Path(located("raft:sql_questions")))[:24:4]  # of six patterns
    trained = [text for row in rows for text in (row["prompt"], row["answer"])]
    return {
        "the system message of training": (system,),
        "the schema as SQL": (f"{SCHEMA}\nTranslate the question into one SQLite query, without an explanation.",),
        "with rules": (system + RULES,),
        "with two examples": (system, *guiding[:4]),
        "with four examples": (system, *guiding),
        "with rules and six training questions": (system + RULES, *trained),
    }


def in_bf16(model: Path | str, chats: Sequence[Messages]) -> list[str]:
    """Answer greedily with transformers alone, with weights and arithmetic in bf16."""
    silence_libraries()
    tokenizer = AutoTokenizer.from_pretrained(model, padding_side="left")
    policy: Any = AutoModelForCausalLM.from_pretrained(model, dtype=torch.bfloat16)
    inputs: Any = tokenizer.apply_chat_template([*chats], add_generation_prompt=True, padding=True, return_tensors="pt")
    with bf16_products():
        tokens = policy.generate(**inputs, do_sample=False, max_new_tokens=MAX_TOKENS)
    return [*tokenizer.batch_decode(tokens[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)]


def solved(model: Path | str, opening: Sequence[str], limit: int | None) -> dict[str, str]:
    """Return a 0 or 1 for each question of both sets. The model is a directory if it is an export."""
    found = {}
    for name, file in QUESTIONS.items():
        rows = read_jsonl(Path(located(file)))[:limit]
        chats = [conversation(*opening, row["prompt"]) for row in rows]
        if isinstance(model, Path):
            texts = in_bf16(model, chats)
        else:  # this sampler encodes the examples once, and not for every question
            texts = [answer["response"] for answer in answers(model, chats, MAX_TOKENS)]
        answered = [row | {"response": text} for row, text in zip(rows, texts, strict=True)]
        scored = raft.score(answered, reward=CONFIG["reward"])
        found[name] = "".join(str(int(row["verdict"] == "correct")) for row in scored)
    return found


def train(run: Path, flags: Sequence[str]) -> dict[str, float]:
    """Run `raft align`, and return its minutes and its memory."""
    start = time.monotonic()
    run_raft("align", f"--output_dir={run}", "--overwrite_output_dir", *flags)
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20
    return {"minutes": (time.monotonic() - start) / 60, "threads": torch.get_num_threads(), "GiB": memory}


def exported(run: Path, limit: int | None) -> dict[str, str]:
    """Merge a run's adapter into a model in bf16, and let that answer both sets of questions."""
    run_raft("merge", f"--adapter={run}/final", f"--output_dir={run}/merged", "--dtype=bf16", "--overwrite_output_dir")
    found = solved(run / "merged", (CONFIG["system"],), limit)
    shutil.rmtree(run / "merged")
    return found


def main(arguments: Sequence[str] | None = None) -> None:
    """Train, measure, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--seeds", type=int, nargs="*", default=[0, 1, 2])
    parser.add_argument("--num_questions", type=int, help="of each set; default: all")
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options, further = parser.parse_known_args(arguments)
    runs, model = options.runs_dir / "sql_seeds", CONFIG["model_name_or_path"]
    costs, trained, limit = {}, {}, options.num_questions
    for seed in options.seeds:
        flags = ["--config=raft:sql", "--second_try=false", f"--seed={seed}", *further]
        costs[f"seed {seed}"] = once(runs / f"{seed}.json", train, runs / str(seed), flags)
        trained[f"RAFT, seed {seed}"] = once(runs / f"{seed}-solved.json", exported, runs / str(seed), limit)
    costs["sums"] = once(runs / "sums.json", train, runs / "sums", further)
    untrained = {
        f"untrained, {title}": once(runs / f"{title}.json", solved, model, opening, limit)
        for title, opening in prompts().items()
    }
    table = untrained | trained
    write_json(options.results_dir / "sql.json", {"model": model, "costs": costs, "solved": table})
    print_table(
        ("", *QUESTIONS), *((title, *(f"{bits([x]).mean():.1%}" for x in row.values())) for title, row in table.items())
    )
    for name in QUESTIONS if trained else ():
        best = max((row[name] for row in untrained.values()), key=lambda text: text.count("1"))
        gain = difference(bits([row[name] for row in trained.values()]), bits([best]))
        print(f"{name}: points above the best prompt: {gain}")
    print(costs)


if __name__ == "__main__":
    main()

"""Learn word problems from their answers alone: the model writes an expression, and a calculator evaluates it.

    python benchmarks/tasks/word_problems.py --train problems.jsonl --test svamp.jsonl

Both files have the columns question and answer. Variants of training, and as many prompts, are compared with the small
model on questions of --train that no run trains on. Then --model is trained with the first variant.
Other flags go to `raft align`.
"""

from __future__ import annotations

import argparse
import math
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import run_raft
from benchmarks.learning import MODEL, SEARCH_SEED, Messages, answers, bits, conversation, difference, once, print_table
from raft.examples.calculator import calc
from raft.runs.files import read_jsonl, write_json, write_jsonl

SYSTEM = "Answer with an arithmetic expression only."
EXAMPLES = (
    *("A shelf holds 14 books and 6 maps. 5 books are taken. How many books are left?", "14 - 5"),
    *("A box has 6 eggs. How many eggs are in 7 boxes?", "6 * 7"),
    *("After spending 8 dollars, a girl has 15. How many did she have at first?", "15 + 8"),
    *("24 pupils form teams of 4. How many teams are there?", "24 / 4"),
)
PROMPTS = {
    "instruction": (SYSTEM,),
    "instruction, two examples": (SYSTEM, *EXAMPLES[:4]),
    "instruction, three examples": (SYSTEM, *EXAMPLES[:6]),
    "instruction, four examples": (SYSTEM, *EXAMPLES),
    "instruction, four examples in another order": (SYSTEM, *EXAMPLES[2:], *EXAMPLES[:2]),
    "four examples": (None, *EXAMPLES),
}
MAX_TOKENS = 16
COMMON = (
    "--dtype fp32 --raft_batch_size 32 --num_samples_per_prompt 4 --num_train_epochs 1 --temperature 0.9 "
    "--learning_rate 5e-5 --discard_below 1 --discard_unfinished --eval_temperature 0 --eval_every_n_iterations 0 "
    "--kl_num_responses 0 --drift_false_alarms 0 --save_every_n_iterations 0 --overwrite_output_dir "
    "--per_device_train_batch_size 8"
)
EXPRESSION = (
    f"--reward benchmarks.tasks.word_problems:solves --output_max_length {MAX_TOKENS} --stop = --discard_regex [a-z]"
)
GUIDED = f"{EXPRESSION} --sampling_examples DATA/examples.jsonl"
SHOWN, TOOL = "examples in every prompt", "the calculator as a tool"
VARIANTS = {
    "examples only while sampling": GUIDED,
    SHOWN: f"{EXPRESSION} --prompt_max_length 512",
    "all correct answers": f"{GUIDED} --keep_per_prompt all",
    "pool of 2": f"{GUIDED} --pool_iterations 2",
    "switch to Reinforce-Rej": f"{GUIDED} --algorithm raft,reinforce-rej --switch_when 2",
    TOOL: "--reward raft.rewards.arithmetic:correct --tools raft.examples.calculator --max_turns 2 "
    "--output_max_length 64 --prompt_max_length 512 --sampling_examples DATA/calls.jsonl",
}
Rows = Sequence[dict[str, Any]]


def solves(responses: Sequence[str], answer: Sequence[str]) -> list[float]:
    """Return 1 if the expression before the first = has the value of the answer; units in it are ignored."""
    pairs = zip(responses, answer, strict=True)
    return [float(math.isclose(_value(text), float(expected), abs_tol=0.005)) for text, expected in pairs]


def _value(response: str) -> float:
    try:
        return float(calc(re.sub(r"[A-Za-z$]", "", re.split("[=\n]", response)[0])))
    except (ValueError, SyntaxError, ZeroDivisionError):
        return math.nan


def solved(model: Path | str, rows: Rows, opening: Sequence[Any]) -> str:
    """Answer questions after a system message and examples; return a 0 or 1 for each."""
    found = answers(model, [conversation(*opening, row["question"]) for row in rows], MAX_TOKENS, stop=("=",))
    return "".join(f"{x:.0f}" for x in solves([one["response"] for one in found], [row["answer"] for row in rows]))


def opening_of(variant: str) -> Sequence[Any]:
    """Return the system message and the examples in a variant's held-out prompts."""
    return {SHOWN: (SYSTEM, *EXAMPLES), TOOL: (None,)}.get(variant, (SYSTEM,))


def with_call(question: str, expression: str) -> Messages:
    """Write an example in which the calculator is a tool."""
    call: Any = [{"type": "function", "function": {"name": "calc", "arguments": {"expression": expression}}}]
    turns = [{"role": "assistant", "tool_calls": call}, {"role": "tool", "content": calc(expression)}]
    return [*conversation(None, question), *turns, {"role": "assistant", "content": f"It is {calc(expression)}."}]


def train(variant: str, folder: Path, rows: Rows, held_out: Rows, flags: Sequence[str]) -> str:
    """Train in ``folder/run``; return a 0 or 1 for each held-out question."""
    pairs, opening = [*zip(EXAMPLES[::2], EXAMPLES[1::2], strict=True)], opening_of(variant)
    write_jsonl(folder / "examples.jsonl", [{"messages": conversation(None, *pair)} for pair in pairs])
    write_jsonl(folder / "calls.jsonl", [{"messages": with_call(*pair)} for pair in pairs])
    own = [word.replace("DATA", str(folder)) for word in f"{COMMON} {VARIANTS[variant]}".split()]
    for flag, part in {"dataset_path": rows, "eval_dataset_path": held_out}.items():
        prompts = [{"prompt": conversation(*opening, row["question"]), "answer": row["answer"]} for row in part]
        write_jsonl(folder / f"{flag}.jsonl", prompts)
        own += [f"--{flag}={folder / flag}.jsonl"]
    run_raft("align", *own, f"--output_dir={folder / 'run'}", *flags)
    for name in ("best", "final/exact"):
        shutil.rmtree(folder / "run" / name, ignore_errors=True)
    return "".join(str(int(row["reward"] == 1)) for row in read_jsonl(max(folder.glob("run/held_out/*.jsonl"))))


def main(arguments: Sequence[str] | None = None) -> None:
    """Search, train, test, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--train", type=Path, required=True)
    parser.add_argument("--test", type=Path, required=True)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-360M-Instruct")
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=[*VARIANTS])
    parser.add_argument("--num_search_questions", type=int, default=128)
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options, further = parser.parse_known_args(arguments)
    rows, test, runs = read_jsonl(options.train), read_jsonl(options.test), options.runs_dir / "word_problems"
    Random(0).shuffle(rows)
    own, rows = rows[: options.num_search_questions], rows[options.num_search_questions :]
    flags = [f"--seed={SEARCH_SEED}", "--num_raft_iteration=4", *further]
    variants = {
        name: once(runs / f"{i}.json", train, name, runs / str(i), rows, own, flags)
        for i, name in enumerate(VARIANTS)
        if name in options.variants
    }
    prompts = {name: once(runs / f"{name}.json", solved, MODEL, own, opening) for name, opening in PROMPTS.items()}
    variant = next(iter(variants))
    prompt = max(prompts, key=lambda name: prompts[name].count("1"))
    flags = [f"--model_name_or_path={options.model}", "--num_raft_iteration=18", *further]
    once(runs / "long.json", train, variant, runs / "long", rows, own[:2], flags)
    tested = {
        f"untrained: {prompt}": once(runs / "before.json", solved, options.model, test, PROMPTS[prompt]),
        f"trained: {variant}": once(runs / "after.json", solved, runs / "long/run/final", test, opening_of(variant)),
    }
    tables = {"variants": variants, "prompts": prompts, "test": tested}
    write_json(options.results_dir / "word_problems.json", {"model": options.model, **tables})
    for title, table in tables.items():
        right = bits([*table.values()])
        lines = [(name, f"{row.mean():.1%}", difference(row, right[0])) for name, row in zip(table, right, strict=True)]
        print_table((title, "accuracy", "points above the first"), *lines)


if __name__ == "__main__":
    main()

"""Tasks that others published: the untrained model, its best prompt, SFT on what the data holds, and RAFT.

    python benchmarks/tasks/published.py --data DIRECTORY --tasks wikisql svamp

benchmarks/published.md lists the files that the directory must have. The same command continues after an interruption.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.learning import bits, conversation, difference, print_table
from benchmarks.tasks.timed_runs import MARKS, Clock, timed, train_here
from benchmarks.tasks.trial import SEARCHED_RATE, TASKS, Result, Trial, raft
from raft.core.errors import UserError
from raft.runs.files import read_jsonl, write_json, write_jsonl

UNTRAINED, PROMPT, SFT, RAFT = "untrained", "prompt", "sft", "raft"
NO_ANCHOR = "--kl_loss_coefficient 0"
SFT_FLAGS = {SFT: "", "plain_sft": NO_ANCHOR}
RAFT_FLAGS = {
    RAFT: "",
    "plain_raft": f"{SEARCHED_RATE} {NO_ANCHOR}",
    "sampling": f"{SEARCHED_RATE} {NO_ANCHOR} --loss_distribution sampling",
    "random": "--collection_strategy random",
}
METHODS = (UNTRAINED, PROMPT, *SFT_FLAGS, *RAFT_FLAGS)
NUM_EXAMPLES = 8


def prompts(trial: Trial) -> dict[str, list[str]]:
    """Return the flags of each prompt to try. The probe writes the examples of one."""
    task, found = trial.task, trial.folder / "probe" / "examples.jsonl"
    chats = [conversation(None, *task.examples[start : start + 2]) for start in range(0, len(task.examples), 2)]
    chats = chats or [row["messages"][-2:] for row in read_jsonl(trial.folder / "gold.jsonl")[:NUM_EXAMPLES]]
    write_jsonl(trial.folder / "examples.jsonl", [{"messages": messages} for messages in chats])
    advice = "--system=" + f"{trial.config.get('system', '')} {task.advice}".strip()
    examples = "--sampling_examples=examples.jsonl"
    tried = {"plain": [], "advice": [advice], "examples": [examples], "advice-examples": [advice, examples]}
    return tried | ({"probe": [f"--sampling_examples={found}"]} if found.is_file() else {})


def probed(trial: Trial) -> Result:
    """Run `raft probe` on 32 prompts."""
    flags = [f"--model_name_or_path={trial.task.model}", "--eval_dataset_path=validation.jsonl", "--probe_dir=probe"]
    minutes = raft(trial.folder, "probe", *trial.flags, *flags, "--probe_prompts=32")
    found = json.loads((trial.folder / "probe" / "probe.json").read_text(encoding="utf-8"))
    figures = {"greedy": found["greedy"]["solved"]["mean"], "headroom": found["headroom"]}
    return {"minutes": round(minutes, 2), "verdict": found["verdict"]["kind"], **figures}


def best_prompt(trial: Trial) -> Result:
    """Choose a prompt on the validation rows, and test it."""
    trial.once("probe", partial(probed, trial))
    tried, model = prompts(trial), trial.task.model

    def num_right(name: str) -> int:
        answer = partial(trial.answered, f"validation-{name}", model, "validation", *tried[name])
        return int(solved([trial.once(f"validation-{name}", answer)]).sum())

    best = max(tried, key=num_right)
    return {"chosen": best} | (trial.answered(PROMPT, model, "test", *tried[best]) if tried[best] else untrained(trial))


def untrained(trial: Trial) -> Result:
    """Test the model with the prompt of the config."""
    return trial.once(UNTRAINED, partial(trial.answered, UNTRAINED, trial.task.model, "test"))


def supervised(trial: Trial, method: str, seed: int) -> Result:
    """Train on the data's own responses, with LoRA."""
    name = f"{method}-{seed}"
    flags = [f"--model_name_or_path={trial.task.model}", "--dataset_path=gold.jsonl", "--use_lora"]
    flags += [f"--dtype={trial.dtype}", f"--seed={seed}", f"--output_dir={name}", "--overwrite_output_dir"]
    flags += SFT_FLAGS[method].split()
    return {"minutes": round(raft(trial.folder, "sft", *flags), 2)} | trial.served(name, trial.folder / name / "final")


def aligned(trial: Trial, method: str, seed: int) -> Result:
    """Train with RAFT or a variant, and test the model."""
    name = f"{method}-{seed}"
    flags = [f"--seed={seed}", *RAFT_FLAGS[method].split()]
    run = trial.once(f"training-{name}", partial(timed, train_here, trial, Clock(MARKS, trial.folder / name), *flags))
    return {"minutes": run["minutes"]} | trial.served(name, trial.folder / name / "run/final")


def measure(trial: Trial, method: str, seeds: Sequence[int]) -> None:
    """Measure what is missing of a method, if it applies to the task."""
    if method == UNTRAINED:
        untrained(trial)
    elif method == PROMPT:
        trial.once(PROMPT, partial(best_prompt, trial))
    elif method in SFT_FLAGS and trial.task.gold:
        for seed in seeds:
            trial.once(f"{method}-{seed}", partial(supervised, trial, method, seed))
    elif method in RAFT_FLAGS:
        for seed in seeds:
            trial.once(f"{method}-{seed}", partial(aligned, trial, method, seed))


def solved(runs: Sequence[Result]) -> np.ndarray:
    """Return a 0 or 1 for each run and row. Where fluency is checked, a row must pass that too."""
    return bits([run["right"] for run in runs]) & bits([str(run.get("fluent", run["right"])) for run in runs])


def report(results: dict[str, Result]) -> None:
    """Print the table of a task."""
    baseline, lines = results.get(PROMPT), list[tuple[str, ...]]()
    for method in METHODS:
        if runs := [run for name, run in results.items() if name.partition("-")[0] == method]:
            right = solved(runs)
            gain = difference(right, solved([results[PROMPT]])) if baseline and method != PROMPT else ""
            minutes = ", ".join(f"{run['minutes']:.0f}" for run in runs if "minutes" in run)
            lines.append((method, ", ".join(f"{one:.1%}" for one in right.mean(1)), gain, minutes))
    print_table(("method", "accuracy", "points above the best prompt", "minutes"), *lines)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure the tasks, and print their tables."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=[*TASKS])
    parser.add_argument("--methods", nargs="*", choices=METHODS, default=[UNTRAINED, PROMPT, SFT, RAFT])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options = parser.parse_args(arguments)
    for name in options.tasks:
        try:
            trial = Trial.prepared(TASKS[name], options.data, options.runs_dir, dtype="auto")
        except UserError as error:
            parser.error(f"{error} benchmarks/published.md says how to make the files.")
        for method in options.methods:
            measure(trial, method, options.seeds)
        write_json(options.results_dir / f"published-{name}.json", trial.results())
        print(f"\n{name}\n")
        report(trial.results())


if __name__ == "__main__":
    main()

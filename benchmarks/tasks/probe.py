"""Record the verdicts of `raft probe` on the included examples and on tasks that must fail, and train on the latter.

    python benchmarks/tasks/probe.py --gsm8k train.jsonl

The file has GSM8K's columns question and answer. Other flags go to every command that samples.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import run_raft
from benchmarks.learning import once, print_table
from raft.core.resources import located
from raft.runs.files import read_jsonl, write_json, write_jsonl

EXAMPLES = {
    "sums": ["--config=raft:default"],
    "sql": ["--config=raft:sql"],
    "calculator": ["--config=raft:calculator"],
    "summaries": ["--config=raft:summaries"],
    "assistant": ["--config=raft:assistant"],
    "reviews": ["--config=raft:reviews_raft", "--model_name_or_path={runs}/reviews_sft/final"],
}
FAILING = {
    "gsm8k": [
        *("--dataset_path={gsm8k}", "--reward=rule:math", "--output_max_length=160", "--num_raft_iteration=3"),
        *("--validation_split_percentage=20", "--num_eval_prompts=96", "--eval_temperature=0"),
        *("--eval_every_n_iterations=0", "--save_every_n_iterations=0", "--raft_batch_size=16"),
        *("--num_samples_per_prompt=8", "--num_train_epochs=2", "--per_device_train_batch_size=8"),
    ],
    "calculator_unaided": ["--config=raft:calculator", "--sampling_examples=none"],
    "coin": EXAMPLES["reviews"],
}
REWARD_MODELS = {"reviews": "reviews_reward", "coin": "coin_reward"}


def reward_model(runs: Path, name: str) -> Path:
    """Train the first two stages of the film reviews, unless they exist. A coin labels the pairs of ``coin_reward``."""
    start, pairs, coin = runs / "reviews_sft", read_jsonl(Path(located("raft:review_pairs"))), Random(0)
    for pair in pairs:
        if name == "coin_reward" and coin.random() < 0.5:
            pair["chosen"], pair["rejected"] = pair["rejected"], pair["chosen"]
    if not (start / "final").exists():
        run_raft("sft", "--config=raft:reviews_sft", f"--output_dir={start}", "--overwrite_output_dir")
    if not (runs / name / "final").exists():
        write_jsonl(runs / f"{name}.jsonl", pairs)
        flags = (f"--model_name_or_path={start}/final", f"--dataset_path={runs}/{name}.jsonl", "--overwrite_output_dir")
        run_raft("reward", "--config=raft:reviews_reward", f"--output_dir={runs / name}", *flags)
    return runs / name / "final"


def probed(run: Path, flags: Sequence[str]) -> dict[str, Any]:
    """Probe, and return the main findings."""
    start = time.process_time()
    run_raft("probe", f"--output_dir={run}", *flags)
    result = json.loads(Path(f"{run}_probe/probe.json").read_text())
    result |= result["raft_alone"] or {}
    keys = ("verdict", "flags", "selected_reward", "num_selected", "judges")
    return {key: result[key] for key in keys} | {"cpu_seconds": time.process_time() - start}


def trained(run: Path, flags: Sequence[str]) -> dict[str, Any]:
    """Train with the probed settings; return the first iteration's selection and the held-out changes."""
    if not (run / "summary.json").exists():
        run_raft("align", "--second_try=false", f"--output_dir={run}", "--overwrite_output_dir", *flags)
    first, summary = (json.loads((run / name).read_text()) for name in ("iterations/0001/metrics.json", "summary.json"))
    return {
        "selected_reward": first["reward/selected_mean"],
        "num_selected": first["samples/num_selected"],
        "changes": summary["changes"],
    }


def main(arguments: Sequence[str] | None = None) -> None:
    """Probe, train, and print the verdicts."""
    cases = EXAMPLES | FAILING
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--gsm8k", help="without it, that case is skipped")
    parser.add_argument("--cases", nargs="*", choices=cases, default=[*cases])
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options, further = parser.parse_known_args(arguments)
    runs, results = options.runs_dir / "probes", {}
    for name in (name for name in options.cases if name != "gsm8k" or options.gsm8k):
        flags = [flag.format(runs=runs, gsm8k=options.gsm8k) for flag in cases[name]] + further
        flags += [f"--reward_model_or_path={reward_model(runs, REWARD_MODELS[name])}"] if name in REWARD_MODELS else []
        results[name] = {"probe": once(runs / f"{name}.json", probed, runs / name, flags)}
        if name in FAILING or name == "reviews":
            results[name]["training"] = trained(runs / name, flags)
    write_json(options.results_dir / "probe.json", results)
    print_table(("", "verdict"), *((name, one["probe"]["verdict"]["sentence"]) for name, one in results.items()))


if __name__ == "__main__":
    main()

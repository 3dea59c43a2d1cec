"""Does the default run learn in bf16 as in fp32, and does its gain survive narrower weights?

    python benchmarks/tasks/precision.py
    python benchmarks/tasks/precision.py --seeds 0 --lora

Other flags go to `raft align`. Complete runs are reused. Stored weights answer through plain transformers, in fp32
arithmetic, so that the rows differ only by the rounding of the weights.
"""

from __future__ import annotations

import argparse
import json
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import in_own_process, run_raft
from raft.core.precision import EXACT, has_native_bf16
from raft.core.yaml_file import load_yaml
from raft.models.pretrained import is_adapter, silence_libraries
from raft.rewards.arithmetic import correct
from raft.runs.files import read_jsonl, write_json


def align(*flags: str) -> None:
    """Run `raft align`, with :func:`bf16_products` if it trains in bf16."""
    with bf16_products() if "bf16" in flags else nullcontext():
        run_raft("align", *flags)


@contextmanager
def bf16_products() -> Iterator[None]:
    """Speed up bf16 in this block. Without native bf16, products use the fp32 kernel and round its result.

    That is the arithmetic of bf16 hardware, which adds up in fp32, at a fraction of the time of torch's emulation.
    """

    def widened(product: Any) -> Any:
        def compute(*matrices: torch.Tensor, **factors: float) -> torch.Tensor:
            wide = [matrix.float() if matrix.dtype == torch.bfloat16 else matrix for matrix in matrices]
            with torch.no_grad():
                return product(*wide, **factors, out=wide[0].new_empty(0)).to(matrices[0].dtype)

        return compute

    kernels = torch.library.Library("aten", "IMPL")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that kernels are replaced
        for name in ("mm", "addmm") if not has_native_bf16() else ():
            kernels.impl(name, widened(getattr(torch, name)), "CPU")
    yield


def accuracy(model_path: Path | str, run: Path, dtype: torch.dtype = torch.float32, *, begun: bool = False) -> float:
    """Answer a run's held-out questions greedily with weights loaded in ``dtype``.

    Args:
        begun: each answer starts with the question's sum, such as "80 + 39 =".
    """
    rows, settings = read_jsonl(run / "held_out/0000.jsonl"), load_yaml(run / "config.yaml")
    tokenizer = AutoTokenizer.from_pretrained(model_path, padding_side="left")
    model = AutoModelForCausalLM.from_pretrained(model_path, dtype=dtype).float()
    texts = [
        tokenizer.apply_chat_template(row["prompt"], add_generation_prompt=True, tokenize=False)
        + (row["prompt"][-1]["content"].rpartition(": ")[2] if begun else "")
        for row in rows
    ]
    batch = tokenizer(texts, padding=True, add_special_tokens=False, return_tensors="pt")
    tokens = model.generate(**batch, max_new_tokens=settings["sampling"]["output_max_length"], do_sample=False)
    answers = tokenizer.batch_decode(tokens[:, batch.input_ids.shape[1] :], skip_special_tokens=True)
    return fmean(score or 0.0 for score in correct(answers, [row["columns"]["answer"] for row in rows]))


def stored_accuracies(run: Path) -> Iterator[tuple[str, float]]:
    """Measure each way to hand a run's result over."""
    final = run / "final"
    if is_adapter(str(final)):
        for dtype in ("fp32", "bf16"):
            merged = run / f"merged-{dtype}"
            run_raft(
                "merge", f"--adapter={final}", f"--output_dir={merged}", f"--dtype={dtype}", "--overwrite_output_dir"
            )
            yield f"raft merge --dtype {dtype}, loaded in bf16", accuracy(merged, run, torch.bfloat16)
        return
    yield "final/, loaded in bf16", accuracy(final, run, torch.bfloat16)
    if (final / EXACT).is_dir():
        for name, wide in (("fp32", torch.float32), ("bf16", torch.bfloat16), ("fp16", torch.float16)):
            yield f"final/exact/, loaded in {name}", accuracy(final / EXACT, run, wide)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run, measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--lora", action="store_true", help="train adapters at their default learning rate")
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options, flags = parser.parse_known_args(arguments)
    options.name = "precision-lora" if options.lora else "precision"
    flags = ["--use_lora", "--learning_rate", "5e-5", *flags] if options.lora else flags
    silence_libraries()
    table: dict[str, list[float]] = {}
    runs = {
        (dtype, seed): options.runs_dir / options.name / f"{dtype}-{seed}"
        for seed in options.seeds
        for dtype in ("bf16", "fp32")
    }
    for (dtype, seed), run in runs.items():  # before this process computes: threads do not survive a fork
        if not (run / "summary.json").is_file():
            print(f"training {run}", flush=True)
            in_own_process(align, "--dtype", dtype, f"--seed={seed}", f"--output_dir={run}", "--resume=auto", *flags)
    for (dtype, seed), run in runs.items():
        reward = json.loads((run / "summary.json").read_text(encoding="utf-8"))["held_out_reward"]
        for name, value in (("before", reward["initial"]), ("after", reward["final"]), *stored_accuracies(run)):
            table.setdefault(f"{dtype} run: {name}", []).append(value)
            print(f"seed {seed}, {dtype} run: {name}: {value:.1%}", flush=True)
    untrained = load_yaml(run / "config.yaml")["model"]["model_name_or_path"]
    table["no training, answer starts with the sum"] = [accuracy(untrained, run, begun=True)]
    results = {"seeds": options.seeds, "flags": flags, "native_bf16": has_native_bf16(), "accuracy": table}
    write_json(options.results_dir / f"{options.name}.json", results)
    print("| | by seed | mean |\n|---|---|---|")
    for name, values in table.items():
        print(f"| {name} | {', '.join(f'{value:.1%}' for value in values)} | {fmean(values):.1%} |")


if __name__ == "__main__":
    main()

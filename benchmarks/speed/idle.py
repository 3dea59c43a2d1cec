"""How long would a GPU wait in an iteration? Two processes run `raft align` with sleeps in place of the GPU's work.

    python benchmarks/speed/idle.py

Everything else is real: 1,024 responses of 250 tokens per rank, their metrics, files and plots, and a checkpoint of the
default model under ZeRO-2 after each iteration. Other flags go to `raft align`.
"""

from __future__ import annotations

import argparse
import os
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.common import run_raft
from benchmarks.learning import print_table
from raft.onpolicy.run import OnPolicyRun
from raft.rollout.decoding.backend import NativeBackend
from raft.rollout.parameters import GeneratedResponse

FLAGS = (
    "--dataset_path raft:texts --reward rule:length,max=250 --raft_batch_size 256 --num_samples_per_prompt 8 "
    "--output_max_length 250 --inference_batch_size_per_device 2 --num_raft_iteration 3 --num_train_epochs 1 "
    "--num_eval_prompts 3 --eval_every_n_iterations 0 --kl_num_responses 0 --deepspeed raft:zero2 --dtype fp32"
)
STEP_SECONDS = 0.02  # as long as a decode step, after which the loop needs the GIL again


def idle_seconds(rank: int, port: int, seconds: float, flags: Sequence[str]) -> float:
    """Run one rank, and return the time of its second iteration outside of the sleeps."""
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", MASTER_PORT=str(port))
    starts, train, iterations = list[float](), OnPolicyRun.train, OnPolicyRun.iterations

    def compute() -> None:
        for _ in range(round(seconds / STEP_SECONDS)):
            time.sleep(STEP_SECONDS)

    def stream(_: Any, prompts: Sequence[Any], keys: Sequence[Any], sampling: Any, *others: Any) -> Iterator[Any]:
        if len(starts) == 2:
            compute()
        texts = ([x for text in Random(str(key)).choices(prompts, k=8) for x in text[-60:-20]] for key in keys)
        yield {i: GeneratedResponse(text[: sampling.max_tokens], "length") for i, text in enumerate(texts)}

    def training(run: OnPolicyRun, rows: Sequence[Any], loss_fn: Any, **options: Any) -> Any:
        if len(starts) == 2:
            compute()
        return train(run, rows[:2], loss_fn) if len(starts) == 1 else {}  # one step creates Adam's moments

    def timed(run: OnPolicyRun) -> Iterator[int]:
        for iteration in iterations(run):
            starts.append(time.perf_counter())
            if iteration == 3:
                return
            yield iteration

    with patch.multiple(OnPolicyRun, train=training, iterations=timed), patch.object(NativeBackend, "stream", stream):
        run_raft("align", *FLAGS.split(), *flags)
    return starts[2] - starts[1] - 2 * seconds


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure with and without the background thread, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--seconds", type=float, default=10, help="of sampling, and of training")
    options, further = parser.parse_known_args(arguments)
    rows, os.environ["CUDA_VISIBLE_DEVICES"] = [], ""
    for setting in ("false", "true"):
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        with TemporaryDirectory() as folder, ProcessPoolExecutor(2, get_context("fork")) as pool:
            flags = [f"--write_in_background={setting}", f"--output_dir={folder}/run", *further]
            idle = pool.map(partial(idle_seconds, port=port, seconds=options.seconds, flags=flags), (0, 1))
            rows.append((setting, *(f"{value:.1f}" for value in idle)))
    print_table(("`--write_in_background`", "idle seconds, rank 0", "rank 1"), *rows)


if __name__ == "__main__":
    main()

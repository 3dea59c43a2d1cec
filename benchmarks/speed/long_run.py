"""What do the metrics, the drift watch and the reports cost in a long run with long responses?

    python benchmarks/speed/long_run.py

A script stands in for the policy. It writes words with Zipf's frequencies, a topic for each prompt, thoughts and
formulas. After the first iteration its favourite words change and it picks up two habits, so that the drift watch has
many alarms to handle. The run's own code records the first two iterations. The files of the others are hard links to
these, since 200 iterations would take more than 100 GB.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shutil
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass
from io import StringIO
from pathlib import Path
from tempfile import TemporaryDirectory

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

import numpy as np
import psutil

from benchmarks.learning import print_table
from raft.core.argument import to_yaml, with_settings
from raft.onpolicy.config import AlignConfig
from raft.onpolicy.metrics import held_out_metrics
from raft.onpolicy.progress import Progress
from raft.onpolicy.reporter import report_iteration
from raft.reports.page.index import write_index
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample
from raft.runs.run_directory import RunDirectory
from raft.stages.onpolicy import RunReporter

NUM_RECORDED = 2  # iterations
NUM_WORDS = 30_000
WORDS_PER_TOKEN = 0.6  # gives about four characters per token
TOPIC_WORDS = 200
SYMBOLS = ("=", "+", "$x^2$", r"\frac{1}{2}", "so.", "then,", "\n\n", "\N{MULTIPLICATION SIGN}")
MAX_SECONDS, MAX_GB, MAX_REPORT_SECONDS, MAX_PAGE_MB = 20.0, 2.0, 60.0, 4.0


class Script:
    """Writes scored samples."""

    def __init__(self, num_tokens: int) -> None:
        self.rng = rng = np.random.default_rng(0)
        letters = np.array([*"etaoinshrdlucmfwypvb"])
        words = ["".join(rng.choice(letters, 2 + len(str(rank)) + rng.integers(2))) for rank in range(NUM_WORDS)]
        words[3 : 3 + len(SYMBOLS)] = SYMBOLS
        self.words = np.array(words, dtype=object)
        self.num_words = int(WORDS_PER_TOKEN * num_tokens)
        self.tokens = rng.integers(150_000, size=num_tokens).tolist()

    def samples(self, iteration: int, prompts: range, k: int) -> list[Sample]:
        """Answer each prompt k times, and select the best response."""
        rng = self.rng
        weights = 1 / np.arange(1, NUM_WORDS + 1)
        weights[::7] *= 3 if iteration > 1 else 1
        bounds = np.cumsum(weights) / weights.sum()
        samples: list[Sample] = []
        for index, number in enumerate(prompts):
            topic = np.random.default_rng(number).integers(NUM_WORDS, size=TOPIC_WORDS)
            prompt = Prompt(f"p{number}", ({"role": "user", "content": " ".join(self.words[topic])},), [], {})
            for _ in range(k):
                ranks = np.minimum(np.searchsorted(bounds, rng.random(self.num_words)), NUM_WORDS - 1)
                ranks[::9] = rng.choice(topic, len(ranks[::9]))
                is_cut_off, has_habit = rng.random() < 0.2, rng.random() < 0.03 + 0.1 * (iteration > 1)
                text = "<think>" + " ".join(self.words[ranks])
                if not is_cut_off:
                    text += f"</think>It is \\boxed{{{number % 97}}}." + " I hope that this helps ###" * has_habit
                is_correct = bool(rng.random() < 0.5) and not is_cut_off
                reward = float(is_correct + 0.3 * has_habit + 0.1 * rng.normal())
                sample = Sample(len(samples), index, prompt, text, [*self.tokens], "length" if is_cut_off else "eos")
                sample.reward, sample.scores = reward, {"script": reward}
                sample.correct, sample.selected = is_correct, False
                samples.append(sample)
            max(samples[-k:], key=lambda sample: sample.reward or 0.0).selected = True
        return samples


@dataclass
class Cost:
    """CPU seconds, and the highest resident memory of the process in GB."""

    seconds: float = 0.0
    peak: float = 0.0


def resident() -> float:
    """Return the memory of this process in GB."""
    return float(psutil.Process().memory_info().rss / 1e9)


@contextmanager
def measured() -> Iterator[Cost]:
    """Measure a block, and hide what it prints."""
    cost, ended = Cost(peak=resident()), threading.Event()

    def follow() -> None:
        while not ended.wait(0.02):
            cost.peak = max(cost.peak, resident())

    follower = threading.Thread(target=follow, daemon=True)
    follower.start()
    start = time.thread_time()
    try:
        with redirect_stdout(StringIO()):
            yield cost
    finally:
        cost.seconds = time.thread_time() - start
        ended.set()
        follower.join()


def record(directory: RunDirectory, reporter: RunReporter, options: argparse.Namespace) -> list[tuple[str, Cost]]:
    """Record the first iterations, each with an evaluation; the costs exclude the memory of the samples themselves."""
    script, costs = Script(options.num_tokens), []
    empty = resident()
    for iteration in range(NUM_RECORDED + 1):
        samples: list[Sample] = []
        directory.samples = {}
        held_out = script.samples(iteration, range(options.num_held_out), 1)
        first = options.num_held_out + iteration * options.num_prompts
        if iteration:
            samples = script.samples(iteration, range(first, first + options.num_prompts), options.num_samples)
            directory.write_samples(iteration, "samples.jsonl", (sample.as_json() for sample in samples))
        directory.write_jsonl(f"held_out/{iteration:04d}.jsonl", (sample.as_json() for sample in held_out))
        with measured() as cost:
            if iteration:
                report_iteration(reporter, directory, reporter.config, Progress(iteration), samples, {}, {})
            directory.log({"iteration": iteration, **held_out_metrics(held_out)})
        sizes = (sys.getsizeof(one.response) + sys.getsizeof(one.response_tokens) for one in (*samples, *held_out))
        cost.peak -= empty + sum(sizes) / 1e9
        if iteration:
            costs.append((f"iteration {iteration}", cost))
            print(f"iteration {iteration} of {NUM_RECORDED} is recorded", flush=True)
    directory.samples = {}
    return costs


def lengthen(directory: RunDirectory, options: argparse.Namespace) -> None:
    """Repeat the recorded iterations in turn, and log an optimizer step for every eight prompts."""
    path = directory.path
    logged = [json.loads(line) for line in (path / "metrics.jsonl").read_text().splitlines()]
    write_index(path / f"held_out/{NUM_RECORDED:04d}.jsonl")  # as the next iteration would
    for iteration in range(NUM_RECORDED + 1, options.num_iterations + 1):
        source = 1 + (iteration - 1) % NUM_RECORDED
        shutil.copytree(
            path / directory.iteration(source), path / directory.iteration(iteration), copy_function=os.link
        )
        os.link(path / f"held_out/{source:04d}.jsonl", path / f"held_out/{iteration:04d}.jsonl")
        for row in logged:
            if row["iteration"] == source:
                directory.log(row | {"iteration": iteration})
    steps_per_iteration, rng = max(1, options.num_prompts // 8), np.random.default_rng(0)
    for step in range(options.num_iterations * steps_per_iteration):
        values = {f"train/{name}": rng.random() for name in ("loss", "grad_norm", "learning_rate")}
        directory.log({"iteration": 1 + step // steps_per_iteration, "step": step + 1, **values})


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, print the table, and exit with 1 if a limit is exceeded."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--num_prompts", type=int, default=1024)
    parser.add_argument("--num_samples", type=int, default=8, help="per prompt")
    parser.add_argument("--num_tokens", type=int, default=8000, help="of every response")
    parser.add_argument("--num_held_out", type=int, default=512)
    parser.add_argument("--num_iterations", type=int, default=200, help=f"at least {NUM_RECORDED}")
    options = parser.parse_args(arguments)
    config = with_settings(AlignConfig(), raft={"num_raft_iteration": options.num_iterations})
    with TemporaryDirectory() as folder:
        directory = RunDirectory(folder)
        (directory.path / "config.yaml").write_text(to_yaml(config))
        reporter = RunReporter(directory, config)
        reporter.next_plot_time = math.inf  # a run limits their share of its time; the last report draws them all
        costs = record(directory, reporter, options)
        lengthen(directory, options)
        before = resident()
        with measured() as report:
            reporter.finish({"iteration": options.num_iterations, "best_iteration": 1, "seconds": {}})
        report.peak -= before
        page = (directory.path / "report.html").stat().st_size / 1e6
        num_alarms = len(json.loads((directory.path / "iterations/0002/drift.json").read_text())["alarms"])
    rows = [*costs, ("the last report", report)]
    print_table(("part", "CPU seconds", "GB"), *((name, f"{c.seconds:.1f}", f"{c.peak:.2f}") for name, c in rows))
    print(f"report.html: {page:.2f} MB; drift alarms in iteration {NUM_RECORDED}: {num_alarms}")
    is_slow = any(cost.seconds > MAX_SECONDS or cost.peak > MAX_GB for _, cost in costs)
    if is_slow or report.seconds > MAX_REPORT_SECONDS or page > MAX_PAGE_MB:
        limits = f"{MAX_SECONDS:g} s and {MAX_GB:g} GB per iteration, {MAX_REPORT_SECONDS:g} s and {MAX_PAGE_MB:g} MB"
        sys.exit(f"expected at most {limits} for the last report")


if __name__ == "__main__":
    main()

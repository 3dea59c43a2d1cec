"""Report each iteration: log its metrics, and forecast the use of endpoints."""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol

from raft.algorithms.loop.config import OnPolicyConfig
from raft.algorithms.loop.correctness import UNSOLVED_FILE, unsolved_record
from raft.algorithms.loop.metrics import episode_metrics, iteration_metrics, source_metrics
from raft.algorithms.loop.progress import Progress
from raft.algorithms.loop.rounds import round_metrics
from raft.core import distributed
from raft.core.progress import tqdm
from raft.models.endpoints.answer_cache import Demand, forecast
from raft.rollout.samples import POLICY, Sample
from raft.runs.files import read_jsonl
from raft.runs.run_directory import RunDirectory


class Reporter(Protocol):
    """The interface that describes a run on the screen, in plots and in text files."""

    @property
    def plots_due(self) -> bool:
        """Whether to redraw the curves now."""

    def iteration(self, iteration: int, metrics: Mapping[str, Any]) -> tuple[Mapping[str, float], str]:
        """Additional metrics of an iteration whose samples are on disk, and a text for the screen."""

    def draw(self) -> None:
        """Draw the curves of all metrics so far."""

    def finish(self, progress: Mapping[str, Any]) -> None:
        """Write the summary of a finished run."""


def report_iteration(
    reporter: Reporter,
    directory: RunDirectory,
    config: OnPolicyConfig,
    clock: Progress,
    samples: Sequence[Sample],
    known: Mapping[str, Any],
    result: dict[str, Any],
) -> None:
    """Compute the samples' metrics, and log, print and plot them.

    Args:
        clock: gives the iteration's number, and records how long the reporting takes.
        known: the metrics that the run has already computed.
        result: receives all metrics.
    """
    with clock.timed("metrics"):
        policy_samples = [sample for sample in samples if sample.source == POLICY]
        metrics = iteration_metrics(samples) | source_metrics(policy_samples) | episode_metrics(policy_samples)
        metrics |= round_metrics(config, policy_samples) | dict(known)
    with clock.timed("drift"):
        extra_metrics, text = reporter.iteration(clock.iteration, metrics)
    metrics |= dict(extra_metrics) | clock.new_seconds()
    result |= metrics
    directory.log({"iteration": clock.iteration, **metrics})
    directory.write_json(f"{directory.iteration(clock.iteration)}/metrics.json", metrics)
    if record := unsolved_record(clock.iteration, samples):
        directory.write_json(f"{directory.iteration(clock.iteration)}/{UNSOLVED_FILE}", record)
    tqdm.write(text)
    if reporter.plots_due and clock.iteration != config.raft.num_raft_iteration:  # the end of the run draws too
        with clock.timed("plots"):
            reporter.draw()


def say(directory: RunDirectory, text: str) -> None:
    """Print a line on rank 0, above the progress bars and after the lines that are still in the write queue."""
    if distributed.is_main():
        directory.backlog.add(tqdm.write, text)


def read_metrics_of(directory: RunDirectory, iteration: int) -> dict[str, Any]:
    """Read the metrics of an iteration and its evaluation from metrics.jsonl, where null stands for NaN."""
    rows = read_jsonl(directory.path / "metrics.jsonl") if distributed.is_main() else []
    metrics = {name: value for row in rows if row.get("iteration") == iteration for name, value in row.items()}
    metrics = {name: value for name, value in metrics.items() if name not in ("iteration", "time")}
    return {name: math.nan if value is None else value for name, value in metrics.items()}


def with_group(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Prefix ``train/`` to a step's metrics, except those that have a group already, such as ``critic/loss``."""
    return {name if "/" in name else f"train/{name}": value for name, value in metrics.items()}


# ----------------------------------------------------------------------------------------------------------------------
# Forecast the requests and tokens that a whole run will send to its endpoints.


def forecast_of_run(
    config: OnPolicyConfig, iteration: Demand, evaluation: Demand, num_iterations: int, num_held_out: int
) -> Iterator[str]:
    """Extrapolate a run's endpoint usage from its first iteration and first evaluation (``num_held_out`` prompts)."""
    num_evaluations, comparisons = _num_evaluations(config, num_iterations), Demand()
    comparing = {spec.flag for spec in config.reward.specs() if spec.compares}
    for key, usage in iteration.items():
        if key[0] in comparing and usage["requests"]:  # from the second evaluation on, it judges each pair twice
            num_requests = 2 * num_held_out
            scale = num_requests / usage["requests"]
            length_ratio = min(1, 4 / (config.raft.k + 2))  # if instructions and prompt are as long as two responses
            read, written = round(scale * length_ratio * usage["read"]), round(scale * usage["written"])
            comparisons[key] = Counter(requests=num_requests, read=read, written=written)
    return forecast((iteration, num_iterations), (evaluation, num_evaluations), (comparisons, num_evaluations - 1))


def forecast_of_probe(config: OnPolicyConfig, trial: Demand, num_responses: int, num_held_out: int) -> Iterator[str]:
    """Extrapolate a run's endpoint usage from the main trial of `raft probe`, which had ``num_responses``."""
    raft, held_out = config.raft, config.held_out
    judge_usage = {key: usage for key, usage in trial.items() if key[0].startswith("--judge")}
    reward_usage = {key: usage for key, usage in trial.items() if key not in judge_usage}
    train_scale, eval_scale, subject = raft.raft_batch_size * raft.k / num_responses, 0.0, "Each iteration"
    if raft.max_minutes is None:  # otherwise only the run can tell its length
        eval_scale = min(num_held_out, held_out.num_eval_prompts or num_held_out) / num_responses
        eval_scale *= _num_evaluations(config, raft.num_raft_iteration)
        train_scale, subject = train_scale * raft.num_raft_iteration, "The whole run"
    num_extra = held_out.eval_samples_per_prompt if held_out.eval_samples_per_prompt > 1 else 0
    parts = (
        (reward_usage, train_scale + eval_scale * (1 + num_extra)),
        (judge_usage, train_scale * held_out.judge_samples + eval_scale),
    )
    return forecast(*parts, subject=subject)


def _num_evaluations(config: OnPolicyConfig, num_iterations: int) -> int:
    intervals = config.held_out.eval_every_n_iterations, config.raft.export_every_n_iterations
    return len({0, num_iterations}.union(*(range(0, num_iterations, every) for every in intervals if every)))

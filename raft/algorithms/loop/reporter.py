"""Report on a run while it trains: log and print each iteration, and forecast the run's requests to HTTP endpoints.

An endpoint is a model that the run calls over HTTP, such as an LLM judge. A ``Demand`` maps each endpoint's
(flag, model) to its usage: the ``requests``, the input tokens (``read``) and the output tokens (``written``).
``forecast((a, 10), (b, 3))`` describes the total of 10 times the demand ``a`` and 3 times the demand ``b``.

The *write queue* (``directory.backlog``) runs jobs in order, in a thread if the run writes in the background.
"""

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
from raft.core.terminal import detail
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
        """Return further metrics of an iteration whose samples are on disk, and a text for the terminal."""

    def draw(self) -> None:
        """Draw the curves of all metrics so far."""

    def finish(self, progress: Mapping[str, Any]) -> None:
        """Write the summary of a finished run."""


def report_iteration(
    reporter: Reporter,
    directory: RunDirectory,
    config: OnPolicyConfig,
    progress: Progress,
    samples: Sequence[Sample],
    run_metrics: Mapping[str, Any],
    result: dict[str, Any],
    is_evaluated: bool,
) -> None:
    """Compute the samples' metrics, and log, print and plot them.

    Args:
        progress: gives the iteration's number, and records how long the reporting takes.
        run_metrics: the metrics that the run has already computed.
        result: receives all metrics, because a job in the write queue cannot return a value.
        is_evaluated: an evaluation follows, and its result is the iteration's line on the terminal. An iteration
            with nothing to train on still prints its own line, which says so.
    """
    with progress.timed("metrics"):
        policy_samples = [sample for sample in samples if sample.source == POLICY]
        metrics = iteration_metrics(samples) | source_metrics(policy_samples) | episode_metrics(policy_samples)
        metrics |= round_metrics(config, policy_samples) | dict(run_metrics)
    with progress.timed("drift"):
        extra_metrics, text = reporter.iteration(progress.iteration, metrics)
    metrics |= dict(extra_metrics) | progress.new_seconds()
    result |= metrics
    directory.log({"iteration": progress.iteration, **metrics})
    directory.write_json(f"{directory.iteration(progress.iteration)}/metrics.json", metrics)
    if record := unsolved_record(progress.iteration, samples):
        directory.write_json(f"{directory.iteration(progress.iteration)}/{UNSOLVED_FILE}", record)
    line, *warnings = text.split("\n")
    has_trained = metrics.get("train/loss", 0.0) is not None
    if is_evaluated and has_trained:
        detail(line, otherwise=tqdm.write)
    else:
        tqdm.write(line)
    for warning in warnings:
        tqdm.write(warning)
    if reporter.plots_due and progress.iteration != config.raft.num_raft_iteration:  # the end of the run draws too
        with progress.timed("plots"):
            reporter.draw()


def print_line(directory: RunDirectory, text: str) -> None:
    """Print a line on rank 0, above the progress bars and after the lines that are still in the write queue."""
    if distributed.is_main():
        directory.backlog.add(tqdm.write, text)


def log_detail(directory: RunDirectory, text: str) -> None:
    """Write a detail to the run's log, in order with the lines of :func:`print_line`."""
    if distributed.is_main():
        directory.backlog.add(detail, text, tqdm.write)


def read_metrics_of(directory: RunDirectory, iteration: int) -> dict[str, Any]:
    """Read the metrics of an iteration and its evaluation from metrics.jsonl, where null stands for NaN."""
    rows = read_jsonl(directory.path / "metrics.jsonl") if distributed.is_main() else []
    metrics = {name: value for row in rows if row.get("iteration") == iteration for name, value in row.items()}
    metrics = {name: value for name, value in metrics.items() if name not in ("iteration", "time")}
    return {name: math.nan if value is None else value for name, value in metrics.items()}


def forecast_of_run(
    config: OnPolicyConfig, iteration: Demand, evaluation: Demand, num_iterations: int, num_held_out: int
) -> Iterator[str]:
    """Yield a line for each endpoint, with the requests and tokens that the whole run will send to it.

    Args:
        iteration, evaluation: the requests and tokens of the first iteration and the first evaluation, by endpoint.
        num_held_out: the number of prompts in an evaluation.
    """
    # From the second evaluation on, a judge that ranks responses compares each held-out response with the one from
    # before training, in both orders. No such request has been sent yet, so estimate them from the training requests.
    ranking_flags = {spec.flag for spec in config.reward.specs() if spec.compares}
    comparisons = Demand()
    for (flag, model), usage in iteration.items():
        if flag in ranking_flags and usage["requests"]:
            num_requests = 2 * num_held_out
            scale = num_requests / usage["requests"]
            # Assume that the instructions and the prompt are as long as 2 responses. A training request adds k
            # responses, and a comparison adds 2. With k = 8, a comparison therefore reads 4/10 as many tokens.
            length_ratio = min(1, 4 / (config.raft.k + 2))
            read, written = round(scale * length_ratio * usage["read"]), round(scale * usage["written"])
            comparisons[flag, model] = Counter(requests=num_requests, read=read, written=written)
    num_evaluations = _num_evaluations(config, num_iterations)
    return forecast((iteration, num_iterations), (evaluation, num_evaluations), (comparisons, num_evaluations - 1))


def forecast_of_probe(config: OnPolicyConfig, trial: Demand, num_responses: int, num_held_out: int) -> Iterator[str]:
    """Forecast a run's endpoint usage from that of `raft probe`, which tries a task without training.

    Args:
        trial: the usage with which the probe has scored ``num_responses`` responses.
        num_held_out: the number of held-out prompts, before ``--num_eval_prompts`` limits them.
    """
    raft, held_out = config.raft, config.held_out
    # A scale is a number of responses divided by the trial's: 640 training responses and a trial of 64 give 10.
    train_scale = raft.raft_batch_size * raft.k / num_responses
    if raft.max_minutes is None:
        subject = "The whole run"
        train_scale *= raft.num_raft_iteration
        eval_scale = min(num_held_out, held_out.num_eval_prompts or num_held_out) / num_responses
        eval_scale *= _num_evaluations(config, raft.num_raft_iteration)
    else:  # the number of iterations is unknown, so forecast one iteration without evaluations
        subject, eval_scale = "Each iteration", 0.0

    # Rewards also score the extra responses for pass@k. Judges score training responses only with --judge_samples.
    num_for_pass_at_k = held_out.eval_samples_per_prompt if held_out.eval_samples_per_prompt > 1 else 0
    reward_scale = train_scale + eval_scale * (1 + num_for_pass_at_k)
    judge_scale = train_scale + eval_scale if held_out.judge_samples else eval_scale
    judge_usage = {(flag, model): usage for (flag, model), usage in trial.items() if flag.startswith("--judge")}
    reward_usage = {endpoint: usage for endpoint, usage in trial.items() if endpoint not in judge_usage}
    return forecast((reward_usage, reward_scale), (judge_usage, judge_scale), subject=subject)


def _num_evaluations(config: OnPolicyConfig, num_iterations: int) -> int:
    """Count the evaluations of a run: at its start, at its end, at intervals, and for each export."""
    evaluated_iterations = {0, num_iterations}
    for interval in (config.held_out.eval_every_n_iterations, config.raft.export_every_n_iterations):
        if interval:
            evaluated_iterations.update(range(0, num_iterations, interval))
    return len(evaluated_iterations)

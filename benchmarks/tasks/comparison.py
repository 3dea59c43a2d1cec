"""RAFT against GRPO, RLOO, online DPO, PPO and others at equal prompts, samples, rewards, optimizer steps and seeds.

Every method samples the same number of responses and takes the same number of optimizer steps. First, a search with its
own seed and prompts selects each method's learning rate; then every method runs with every seed. Results are written
after every run, and completed runs are not repeated, so an interrupted comparison continues where it stopped.

    python benchmarks/tasks/comparison.py --task arithmetic --jobs 2
    python benchmarks/tasks/comparison.py --quick
"""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from statistics import mean
from threading import Lock
from typing import Any, ClassVar, Literal

ROOT = Path(__file__).resolve().parents[2]
if str(ROOT) not in sys.path:  # run as a script
    sys.path.insert(0, str(ROOT))

from benchmarks.common import command_line  # noqa: E402
from benchmarks.speed.iteration import PACKAGES, cpu_model, version  # noqa: E402
from benchmarks.tasks.commands import Commands  # noqa: E402
from benchmarks.tasks.comparison_records import best_of_n, figure, lead_of_raft, rewards_by_prompt  # noqa: E402
from raft.cli.arguments import parse  # noqa: E402
from raft.core.argument import argument  # noqa: E402
from raft.core.config import require  # noqa: E402
from raft.core.errors import UserError  # noqa: E402
from raft.core.precision import Dtype, resolve_dtype  # noqa: E402
from raft.core.yaml_file import load_yaml  # noqa: E402
from raft.reports.canvas import save  # noqa: E402
from raft.reports.metrics_log import learning_curve, read_metrics  # noqa: E402
from raft.runs.files import write_json  # noqa: E402

RATES = (1e-6, 3e-6, 1e-5, 3e-5, 1e-4)
SEARCH = {"eval_dataset_path": "none", "validation_split_percentage": 25, "num_raft_iteration": 4,
          "eval_every_n_iterations": 0}  # fmt: skip
"""The search is shorter, and evaluates on a quarter of the training prompts: held-out prompts select nothing."""
SEARCH_SEED = 1000
COMMON: dict[str, Any] = {
    "num_raft_iteration": 6, "per_device_train_batch_size": 8, "lr_scheduler_type": "linear", "adam_epsilon": 1e-8,
    "use_lora": False, "kl_coefficient": 0, "kl_num_responses": 32, "save_every_n_iterations": 2,
    "eval_every_n_iterations": 2,
}  # fmt: skip
QUICK = {"num_raft_iteration": 1, "raft_batch_size": 4, "num_samples_per_prompt": 4, "output_max_length": 4,
         "num_eval_prompts": 2, "kl_num_responses": 2}  # fmt: skip
ASSISTANT = load_yaml(ROOT / "scripts/configs/assistant.yaml")
OF_RAFT = ("discard_unfinished", "discard_rule")
TASKS: dict[str, dict[str, Any]] = {
    "arithmetic": {
        "dataset_path": "data/arithmetic/train.jsonl", "eval_dataset_path": "data/arithmetic/held_out.jsonl",
        "reward": "raft.rewards.arithmetic:correct", "raft_batch_size": 32, "num_samples_per_prompt": 4,
        "temperature": 1.0, "output_max_length": 24, "eval_temperature": 0.0, "drift_false_alarms": 0.0,
    },
    "assistant": {
        **{name: value for name, value in ASSISTANT.items() if name not in (*OF_RAFT, "learning_rate")},
        "dataset_path": "data/prompts/train.jsonl", "eval_dataset_path": "data/prompts/held_out.jsonl",
    },
}  # fmt: skip
DISCARDS: dict[str, dict[str, Any]] = {
    "arithmetic": {"discard_below": 1, "discard_unfinished": True},
    "assistant": {name: ASSISTANT[name] for name in OF_RAFT},
}
FINISHING: dict[str, Any] = {"missing_eos_penalty": 1.0}
"""A price for truncated responses, for methods that do not discard them."""
PPO_ON_ASSISTANT = {"critic_init_path": "raft:helpful", "gae_lambda": 1.0, **FINISHING}


@dataclass(frozen=True)
class Method:
    """A row of the comparison.

    Attributes:
        flags: its difference from the others; ``on_assistant`` has further ones for that task.
        trains_on: b rows (selected responses or preference pairs), all b*k responses, or none.
        first_rate: learning rate at which the search starts.
        rate_of: uses the learning rate of this method instead of searching.
        discards: whether it trains on complete responses only, and on correct ones if the reward is verifiable.
    """

    flags: Mapping[str, Any] = field(default_factory=dict)
    trains_on: Literal["selected", "all", "none"] = "all"
    first_rate: float = 1e-5
    rate_of: str | None = None
    discards: bool = False
    command: str = "align"
    on_assistant: Mapping[str, Any] = field(default_factory=dict)


NO_ANCHOR = {"kl_loss_coefficient": 0}  # like the other methods
METHODS = {
    "RAFT": Method({"collection_strategy": "local"} | NO_ANCHOR, "selected", 1e-5, discards=True),
    "RAFT top": Method({"collection_strategy": "top"} | NO_ANCHOR, "selected", rate_of="RAFT", discards=True),
    "random selection": Method({"collection_strategy": "random"} | NO_ANCHOR, "selected", rate_of="RAFT"),
    "RAFT++": Method({"algorithm": "raft++"}, "selected", discards=True),
    "GRPO": Method({"algorithm": "grpo"}, on_assistant=FINISHING),
    "RLOO": Method({"algorithm": "rloo"}, rate_of="GRPO", on_assistant=FINISHING),
    "online DPO": Method({"algorithm": "online-dpo"}, "selected", 3e-6, on_assistant=FINISHING),
    "PPO": Method({"critic_learning_rate": 3e-5}, command="ppo", on_assistant=PPO_ON_ASSISTANT),
    "best of n": Method(trains_on="none"),
}


@dataclass(frozen=True)
class Comparing:
    """Comparison"""

    task: Literal["arithmetic", "assistant"] = argument(
        "arithmetic", "arithmetic: sums with a verifiable reward. assistant: everyday requests and reward models."
    )
    methods: list[str] = argument([], f"Methods to run: {', '.join(METHODS)}. Default: all.", metavar="NAME")
    seeds: list[str] = argument(["0", "1", "2"], "Seeds; each method runs once with each.")
    judge: list[str] = argument([], "Judges of the held-out responses, as in `raft align`.", metavar="SPEC")
    jobs: int = argument(1, "Simultaneous runs, each with one thread.")
    model_name_or_path: str = argument("HuggingFaceTB/SmolLM2-135M-Instruct", "Model to train.")
    dtype: Dtype = argument("auto", "Compute dtype. auto: bf16 where the hardware supports it natively, else fp32.")
    time_limit: float = argument(0.0, "Stop after N seconds and keep the completed runs; 0: no limit.")
    quick: bool = argument(False, "Smoke test: tiny numbers, one learning rate and one seed per method.")
    runs_dir: str = argument("output_models/comparison", "Directory of the runs; their models are deleted.")
    results_dir: str = argument("benchmarks/results", "Directory of the result.")

    def __post_init__(self) -> None:
        require(self.jobs >= 1, f"--jobs: got {self.jobs}, expected an integer >= 1.")
        require(all(seed.isdecimal() for seed in self.seeds), f"--seeds: got {self.seeds}, expected integers.")
        unknown = [name for name in self.methods if name not in METHODS]
        require(not unknown, f"--methods: got {unknown}, expected some of: {', '.join(METHODS)}.")


@dataclass(frozen=True)
class ComparisonConfig:
    """Compare RAFT with policy gradients, PPO and best of n at equal samples, with tuned learning rates."""

    comparing: Comparing = field(default_factory=Comparing)

    examples: ClassVar[tuple[str, ...]] = (
        "python benchmarks/tasks/comparison.py --task arithmetic --jobs 2",
        "python benchmarks/tasks/comparison.py --task assistant --methods RAFT GRPO --seeds 0 1 2",
    )


@dataclass(frozen=True)
class Job:
    """A run: with a seed of the comparison, or of the search if ``seed`` is None."""

    method: str
    rate: float
    seed: int | None


def main(config: ComparisonConfig) -> dict[str, Any]:
    """Search learning rates, do the missing runs, print the table; return the results."""
    options = config.comparing
    comparison = Comparison(options)
    names = options.methods or list(METHODS)
    trained = [name for name in names if METHODS[name].trains_on != "none"]
    errors = comparison.commands.for_each(comparison.search, dict.fromkeys(METHODS[n].rate_of or n for n in trained))
    errors += comparison.commands.for_each(comparison.run, list(comparison.missing(names)))
    runs = comparison.results["runs"]
    compared = [name for name in trained if any(run["method"] == name and run["seed"] is not None for run in runs)]
    save(figure(runs, compared), comparison.path.with_suffix(".png"))
    print(f"\n{table(runs)}\n\nwrote {comparison.path} and its figure")
    if errors:
        raise RuntimeError(f"{len(errors)} runs failed; the first: {errors[0]}") from errors[0]
    return comparison.results


class Comparison:
    """The runs of a task and their results so far."""

    def __init__(self, options: Comparing) -> None:
        self.options, self.runs_dir = options, Path(options.runs_dir) / options.task
        suffix = "-quick" if options.quick else ""
        self.path = Path(options.results_dir) / f"comparison-{options.task}{suffix}.json"
        self.results: dict[str, Any] = json.loads(self.path.read_text()) if self.path.is_file() else {"runs": []}
        self.results |= {"packages": {name: version(name) for name in PACKAGES if name != "trl"}}
        self.commands, self.lock = Commands(options.jobs, options.time_limit, num_threads=1), Lock()

    def search(self, method: str) -> None:
        """Try learning rates until both neighbours of the best one are worse."""
        while not self.commands.out_of_time():
            scores = self.search_rewards(method)
            rate = next_rate(scores, METHODS[method].first_rate)
            if rate is None or (self.options.quick and scores):
                return
            self.run(Job(method, rate, seed=None))

    def search_rewards(self, method: str) -> dict[float, float]:
        """By how much each learning rate raised the reward on the search's prompts."""
        runs = (run for run in self.results["runs"] if run["method"] == method and run["seed"] is None)
        return {run["learning_rate"]: run["curve"][-1]["reward"] - run["curve"][0]["reward"] for run in runs}

    def missing(self, names: list[str]) -> Iterator[Job]:
        """Runs without a result whose learning rate is known; every method with the first seed comes first."""
        done = {(run["method"], run["seed"]) for run in self.results["runs"]}
        for seed in map(int, self.options.seeds[: 1 if self.options.quick else None]):
            for name in names:
                rewards = self.search_rewards(METHODS[name].rate_of or name)
                if (name, seed) not in done and (rewards or METHODS[name].trains_on == "none"):
                    yield Job(name, max(rewards, key=lambda rate: rewards[rate]) if rewards else 0.0, seed)

    def run(self, job: Job) -> None:
        """Do a run and add its result to the file, unless time is up."""
        seed = "search" if job.seed is None else job.seed
        directory = self.runs_dir / f"{job.method.replace(' ', '-')}-{job.rate:g}-{seed}"
        settings, method, resumed = self.settings(job), METHODS[job.method], directory.exists()
        flags = command_line(settings | {"output_dir": directory, "resume": "auto"})
        usage = self.commands.run(method.command, flags, directory)
        if usage is None:
            return
        result = {"method": job.method, "seed": job.seed, "learning_rate": job.rate, **vars(usage)}
        result |= {"resumed": resumed, "cpu": cpu_model(), "dtype": resolve_dtype(self.options.dtype)}
        result |= {"settings": settings | {"model_name_or_path": Path(self.options.model_name_or_path).name}}
        if method.trains_on == "none":
            result |= {"best_of_n": best_of_n(directory, standardised=is_standardised(settings))}
        else:
            curve = learning_curve(read_metrics(directory / "metrics.jsonl").iterations)
            result |= {"curve": curve, "held_out": rewards_by_prompt(directory)}
        with self.lock:
            self.results["runs"].append(result)
            write_json(self.path, self.results)
        print(f"{directory.name}: reward {final_reward(result):.3f}, {usage.cpu_seconds:.0f} s of CPU time", flush=True)
        for models in ("best", "final", "checkpoints"):
            shutil.rmtree(directory / models, ignore_errors=True)

    def settings(self, job: Job) -> dict[str, Any]:
        """Flags of a run."""
        method, options = METHODS[job.method], self.options
        settings: dict[str, Any] = {**COMMON, **TASKS[options.task], **(QUICK if options.quick else {})}
        settings |= {"model_name_or_path": options.model_name_or_path, "dtype": options.dtype}
        settings |= {"judge": [*settings.get("judge", []), *options.judge]}
        if job.seed is None:
            settings |= {"seed": SEARCH_SEED, **SEARCH}
        else:
            settings |= {"seed": job.seed}
        if method.trains_on == "none":
            return settings | sampling_only(settings)
        if method.discards:
            settings |= DISCARDS[options.task]
        flags = {**method.flags, **(method.on_assistant if options.task == "assistant" else {})}
        return {**settings, "learning_rate": job.rate, **update_flags(method, settings), **flags}


def sampling_only(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Flags that sample 4 k responses to every held-out prompt; the only optimizer step comes after them."""
    path = settings["eval_dataset_path"]
    num_prompts = settings.get("num_eval_prompts", len(Path(path).read_text(encoding="utf-8").splitlines()))
    k = 4 * settings["num_samples_per_prompt"]
    return {"dataset_path": path, "raft_batch_size": num_prompts, "num_samples_per_prompt": k, "num_raft_iteration": 1,
            "max_steps": 1, "num_eval_prompts": num_prompts if is_standardised(settings) else 1,
            "eval_every_n_iterations": 0, "kl_num_responses": 0, "sampling_strategy": "fixed"}  # fmt: skip


def is_standardised(settings: Mapping[str, Any]) -> bool:
    """Whether rewards are standardised by the responses, so that those of several runs need a common scale."""
    return "batch" in settings.get("reward_normalization", [])


def update_flags(method: Method, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Flags for the same number of optimizer steps per iteration: two epochs over b rows, or one over all b*k."""
    b, k = settings["raft_batch_size"], settings["num_samples_per_prompt"]
    if method.command == "ppo":
        return {"num_train_epochs": 1, "gradient_accumulation_steps": k // 2}
    if method.trains_on == "all":
        return {"num_train_epochs": 1, "updates_per_iteration": max(1, b // 4)}
    is_clipped = method.flags.get("algorithm") == "raft++"
    return {"num_train_epochs": 2, "updates_per_iteration": max(1, b // 8) if is_clipped else None}


def next_rate(gains: Mapping[float, float], first: float) -> float | None:
    """The learning rate to try next: a neighbour of the best one, by gain in reward; None if both are worse.

    The higher one comes first, or the lower one if no learning rate has raised the reward yet.
    """
    if not gains:
        return first
    best = RATES.index(max(gains, key=lambda rate: gains[rate]))
    up = 1 if gains[RATES[best]] > 0 else -1
    return next((RATES[i] for i in (best + up, best - up) if 0 <= i < len(RATES) and RATES[i] not in gains), None)


def final_reward(run: Mapping[str, Any]) -> float:
    """Held-out reward after training, or of the best of n for the largest n."""
    reward: float = run["curve"][-1]["reward"] if "curve" in run else max(run["best_of_n"].values())
    return reward


def table(runs: list[dict[str, Any]]) -> str:
    """Format a Markdown table with a row per method."""
    lines = [
        "| method | learning rate | held-out reward | min - max | RAFT is higher by | seeds | CPU minutes | peak GiB |",
        "|" + "---|" * 8,
    ]
    for name in METHODS:
        mine = [run for run in runs if run["method"] == name and run["seed"] is not None]
        if not mine:
            continue
        rewards = [final_reward(run) for run in mine]
        uninterrupted = [run["cpu_seconds"] / 60 for run in mine if not run["resumed"]]
        minutes = f"{mean(uninterrupted):.1f}" if uninterrupted else ""
        peak = max(run["peak_rss_mib"] for run in mine) / 1024
        spread = f"{min(rewards):.3f} - {max(rewards):.3f}"
        rate = f"{mine[0]['learning_rate']:g}" if mine[0]["learning_rate"] else ""
        cells = name, rate, f"{mean(rewards):.3f}", spread, lead_of_raft(runs, name), len(mine), minutes, f"{peak:.1f}"
        lines.append(f"| {' | '.join(map(str, cells))} |")
    return "\n".join(lines)


if __name__ == "__main__":
    try:
        main(parse(ComparisonConfig, sys.argv[1:], prog="python benchmarks/tasks/comparison.py"))
    except (UserError, RuntimeError) as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)

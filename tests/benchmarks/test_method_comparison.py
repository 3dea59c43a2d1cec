"""The comparison of methods: its learning-rate search, its settings and records. test_benchmarks.py runs it."""

from __future__ import annotations

import json
from itertools import combinations
from pathlib import Path
from statistics import mean
from typing import Any

import pytest

from benchmarks.common import command_line
from benchmarks.tasks.commands import Commands
from benchmarks.tasks.comparison import METHODS, TASKS, Comparing, Comparison, Job, next_rate
from benchmarks.tasks.comparison_records import best_of_n, expected_best, figure, lead_of_raft
from raft.algorithms.ppo import Ppo
from raft.algorithms.registry import algorithm_of
from raft.cli.arguments import parse
from raft.cli.main import COMMANDS
from raft.core.errors import UserError

pytestmark = pytest.mark.benchmarks


@pytest.fixture
def options(tmp_path: Path) -> Comparing:
    return Comparing(runs_dir=str(tmp_path / "runs"), results_dir=str(tmp_path / "results"))


def finished(method: str, rate: float, seed: int | None, reward: float = 0.5) -> dict[str, Any]:
    return {"method": method, "learning_rate": rate, "seed": seed, "curve": [{"reward": 0.0}, {"reward": reward}]}


def test_the_search_ends_when_both_neighbours_of_the_best_rate_are_worse() -> None:
    assert next_rate({}, 1e-5) == 1e-5
    assert next_rate({1e-5: 0.3}, 1e-5) == 3e-5
    assert next_rate({1e-5: 0.3, 3e-5: 0.4}, 1e-5) == 1e-4  # uphill
    assert next_rate({1e-5: 0.3, 3e-5: 0.4, 1e-4: 0.1}, 1e-5) is None
    assert next_rate({1e-5: 0.3, 3e-5: 0.2}, 1e-5) == 3e-6
    assert next_rate({1e-6: 0.5, 3e-6: 0.4}, 3e-6) is None  # there is no lower one
    assert next_rate({1e-5: -0.3}, 1e-5) == 3e-6  # it made the policy worse


def test_completed_runs_are_not_repeated_and_use_the_best_rate_of_the_search(options: Comparing) -> None:
    comparison = Comparison(options)
    comparison.results["runs"] = [
        *(finished("RAFT", rate, None, reward) for rate, reward in ((1e-5, 0.2), (3e-5, 0.4), (1e-4, 0.3))),
        finished("GRPO", 1e-5, None),
        finished("RAFT", 3e-5, seed=0),
    ]
    names = ["RAFT", "random selection", "GRPO", "PPO", "best of n"]  # PPO has no learning rate yet
    assert list(comparison.missing(names))[:4] == [
        Job("random selection", 3e-5, 0), Job("GRPO", 1e-5, 0), Job("best of n", 0.0, 0), Job("RAFT", 3e-5, 1),
    ]  # fmt: skip


@pytest.mark.parametrize("task", TASKS)
def test_every_method_has_the_same_samples_and_optimizer_steps(options: Comparing, task: Any) -> None:
    comparison = Comparison(Comparing(task=task, results_dir=options.results_dir))
    samples, steps = set(), set()
    for name, method in METHODS.items():
        flags = command_line(comparison.settings(Job(name, 1e-5, seed=None if method.trains_on != "none" else 0)))
        config: Any = parse(COMMANDS[method.command].load(flags)[0], flags, prog="raft")
        if method.trains_on != "none":
            num_iterations = config.raft.num_raft_iteration
            samples.add(config.raft.num_prompts * config.raft.samples_per_prompt)
            algorithm: Any = Ppo(config) if method.command == "ppo" else algorithm_of(config)
            steps.add(algorithm.num_steps(config.training, num_iterations=num_iterations))
    assert len(samples) == len(steps) == 1


def test_expected_best_of_n_averages_over_all_subsets(tmp_path: Path) -> None:
    rewards = [0.5, -1.0, 2.0, 2.0, 0.0]
    for n in range(1, 6):
        assert expected_best(rewards, n) == pytest.approx(mean(max(some) for some in combinations(rewards, n)))
    rows = [{"prompt_id": "a", "reward": reward} for reward in (0, 0, 0, 1)]
    rows += [{"prompt_id": "b", "reward": reward} for reward in (0, None, 1, 1, 1)]
    path = tmp_path / "iterations/0001/samples.jsonl"
    path.parent.mkdir(parents=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert best_of_n(tmp_path) == {"1": 0.5, "2": 0.75, "4": 1.0}  # two of four: 3 of 6 pairs, and all 6


def test_the_best_of_n_has_the_scale_of_the_held_out_rewards(tmp_path: Path) -> None:
    held_out = [{"scores": {"a": 0, "b": 10}}, {"scores": {"a": 4, "b": 30}}]  # mean and std: 2, 2 and 20, 10
    sampled = [{"prompt_id": "p", "reward": 9, "scores": {"b": b, "a": a}} for a, b in ((2, 20), (6, 0), (4, 40))]
    for path, rows in (("held_out/0000.jsonl", held_out), ("iterations/0001/samples.jsonl", sampled)):
        (tmp_path / path).parent.mkdir(parents=True)
        (tmp_path / path).write_text("".join(json.dumps(row) + "\n" for row in rows))
    # Rewards 0, 2 - 2 = 0 and 1 + 2 = 3: the best of two is 3 in two of three pairs.
    assert best_of_n(tmp_path, standardised=True) == {"1": 1.0, "2": 2.0}


def test_a_run_that_is_out_of_time_is_stopped_by_sigterm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = tmp_path / "program"
    program.write_text(f"#!/bin/sh\ntrap 'echo saved > {tmp_path}/state; exit 143' TERM\nsleep 60 & wait\n")
    program.chmod(0o755)
    monkeypatch.setattr("sys.executable", str(program))
    assert Commands(1, time_limit=0.5).run("align", [], tmp_path / "run") is None
    assert (tmp_path / "state").read_text() == "saved\n"


def test_unknown_methods_are_refused() -> None:
    with pytest.raises(UserError, match=r"--methods: got \['DPO'\], expected some of: RAFT, "):
        Comparing(methods=["DPO"])


def test_the_figure_has_the_mean_over_seeds() -> None:
    def run(seed: int | None, *rewards: float) -> dict[str, Any]:
        points = [
            {"reward": reward, "samples": 8 * i, "seconds": {"sampling": 60.0 * i}} for i, reward in enumerate(rewards)
        ]
        return {"method": "RAFT", "seed": seed, "curve": points}

    by_samples, by_time = figure([run(0, 0.0, 0.5), run(1, 0.0, 1.0), run(None, 0.0, 9.0)], ["RAFT"]).axes
    assert [[*map(float, data)] for data in by_samples.lines[0].get_data()] == [[0.0, 8.0], [0.0, 0.75]]
    assert [[*map(float, data)] for data in by_time.lines[0].get_data()] == [[0.0, 1.0], [0.0, 0.75]]


def test_the_lead_of_raft_is_paired_by_prompt() -> None:
    def run(method: str, seed: int | None, *after: float) -> dict[str, Any]:
        return {"method": method, "seed": seed, "held_out": {"after": [*after] * 5}}

    runs = [run("RAFT", 0, 1, 1), run("GRPO", 0, 1, 0), run("GRPO", 1, 0, 1), run("GRPO", None, 0, 0)]
    assert lead_of_raft(runs, "GRPO") == "0.500"  # equal differences have no interval
    assert lead_of_raft(runs, "RAFT") == lead_of_raft(runs, "PPO") == ""

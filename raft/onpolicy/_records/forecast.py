"""Say how much a whole run will ask of its endpoints."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from raft.endpoints._bill import Demand, forecast
from raft.onpolicy.config import OnPolicyConfig


def of_run(
    config: OnPolicyConfig, iteration: Demand, evaluation: Demand, num_iterations: int, num_held_out: int
) -> Iterator[str]:
    """Extend the first iteration and the first evaluation, which had ``num_held_out`` prompts."""
    count, duels = _num_evaluations(config, num_iterations), Demand()
    comparing = {spec.flag for spec in config.reward.specs() if spec.compares}
    for key, used in iteration.items():
        if key[0] in comparing and used["requests"]:  # it had no rival at first; later, it sees each pair twice
            num_requests = 2 * num_held_out
            share = num_requests / used["requests"]
            length = min(1, 4 / (config.raft.k + 2))  # if instructions and prompt are as long as two responses
            read, written = round(share * length * used["read"]), round(share * used["written"])
            duels[key] = Counter(requests=num_requests, read=read, written=written)
    return forecast((iteration, num_iterations), (evaluation, count), (duels, count - 1))


def of_probe(config: OnPolicyConfig, trial: Demand, num_responses: int, num_held_out: int) -> Iterator[str]:
    """Extend a probe's main trial, with its ``num_responses``."""
    raft, held_out = config.raft, config.held_out
    of_judges = {key: used for key, used in trial.items() if key[0].startswith("--judge")}
    of_rewards = {key: used for key, used in trial.items() if key not in of_judges}
    trained, evaluated, subject = raft.raft_batch_size * raft.k / num_responses, 0.0, "Each iteration"
    if raft.max_minutes is None:  # otherwise only the run can tell its length
        evaluated = min(num_held_out, held_out.num_eval_prompts or num_held_out) / num_responses
        evaluated *= _num_evaluations(config, raft.num_raft_iteration)
        trained, subject = trained * raft.num_raft_iteration, "The whole run"
    further = held_out.eval_samples_per_prompt if held_out.eval_samples_per_prompt > 1 else 0
    parts = (of_rewards, trained + evaluated * (1 + further)), (of_judges, trained * held_out.judge_samples + evaluated)
    return forecast(*parts, subject=subject)


def _num_evaluations(config: OnPolicyConfig, num_iterations: int) -> int:
    intervals = config.held_out.eval_every_n_iterations, config.raft.export_every_n_iterations
    return len({0, num_iterations}.union(*(range(0, num_iterations, every) for every in intervals if every)))

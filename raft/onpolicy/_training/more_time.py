"""``--resume --max_minutes`` for a run that has ended: it trains on, or says which limit prevents that."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

from raft.core import distributed, json_file
from raft.core._rank_0 import from_rank_0
from raft.core.origins import is_given, with_derived
from raft.onpolicy._records.progress import Progress
from raft.onpolicy.config import OnPolicyConfig
from raft.runs.run_directory import RunDirectory

C = TypeVar("C")


def with_more_iterations(config: C, run: RunDirectory, recorded: Mapping[str, Any]) -> C:
    """Double the iterations that a run chose itself, if it has used all prompts and now gets more time.

    The same minutes add nothing, so that a job can repeat its command.
    """
    if not (isinstance(config, OnPolicyConfig) and run.resumes) or is_given(config, "num_raft_iteration"):
        return config
    minutes, before = config.raft.max_minutes, (recorded.get("raft") or {}).get("max_minutes")
    if minutes is None or (isinstance(before, int | float) and minutes <= before):
        return config
    file, planned = run.path / "summary.json", config.raft.num_raft_iteration
    summary = from_rank_0(lambda: json_file.read_object(file, "--resume") if file.is_file() else {})
    match summary:
        case {"num_iterations": done, "prompts": {"num_drawn": int(drawn), "num_available": int(available)}}:
            if done == planned and drawn >= available:
                if distributed.is_main():
                    print(
                        f"--num_raft_iteration {2 * planned}: the run has used all {available} prompts, and reuses them"
                    )
                return with_derived(config, num_raft_iteration=2 * planned)
    return config


def why_nothing_to_train(config: OnPolicyConfig, progress: Progress, num_steps: int) -> str:
    """Name the limit that a resumed run with ``--max_minutes`` has already reached, and the flag that lifts it."""
    start = f"--max_minutes {config.raft.max_minutes:g}: nothing to train, because the run"
    if progress.stopped:
        remedy = "start a new run from its model" if progress.stopped_by_callback else "--resume --early_stopping none"
        return f"{start} was stopped ({progress.stopped['reason']}). To continue: {remedy}"
    if 0 <= config.training.max_steps <= num_steps:
        reason, flag = f"has reached step {num_steps}, its last", "max_steps"
    elif progress.iteration >= config.raft.num_raft_iteration:
        reason, flag = f"has reached iteration {progress.iteration}, its last", "num_raft_iteration"
    else:
        used = sum(progress.seconds.values()) / 60
        reason, flag = f"has already taken {used:.1f} minutes, and another iteration does not fit", "max_minutes"
    return f"{start} {reason}. To continue: --resume with a higher --{flag}"

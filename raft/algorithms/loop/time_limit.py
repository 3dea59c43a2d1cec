"""``--max_minutes`` in the on-policy loop: when it ends a run, and how a resumed run gets more time."""

from collections.abc import Mapping
from typing import Any

from raft.algorithms.loop.config import OnPolicyConfig
from raft.algorithms.loop.progress import Progress
from raft.core import distributed, text_files
from raft.core.distributed import from_rank_0
from raft.core.settings import is_given, with_derived
from raft.engine.keeper import Keeper
from raft.runs.run_directory import RunDirectory

# Saved in the run's progress, so that a resumed iteration keeps its learning rates.
_LAST_ITERATION_KEY = "last_iteration"


def last_iteration(config: OnPolicyConfig, progress: Progress) -> int:
    """Return the number of the run's last iteration, as far as it is known."""
    planned = config.raft.num_raft_iteration
    if config.raft.max_minutes is None:
        return planned
    return int(min(planned, progress.memory.get(_LAST_ITERATION_KEY, planned)))


def estimate_last_iteration(config: OnPolicyConfig, progress: Progress, keeper: Keeper) -> None:
    """Update :func:`last_iteration` from the seconds of the iterations and evaluations so far, on all ranks."""
    minutes, seconds = config.raft.max_minutes, progress.seconds
    if minutes is None or not progress.iteration:
        return
    used = sum(seconds.values())
    evaluation_seconds = seconds.get("evaluation", 0.0)
    per_evaluation = evaluation_seconds / max(1, len(progress.evaluations))
    per_iteration = (used - evaluation_seconds - seconds.get("loading", 0.0)) / progress.iteration
    if interval := config.held_out.eval_every_n_iterations:
        per_iteration += per_evaluation / interval

    ending = per_evaluation + keeper.ending_seconds(with_best=False)  # a last best/ only links to final/
    num_more = keeper.time_limit.num_that_fit(per_iteration, reserved=ending)
    progress.memory[_LAST_ITERATION_KEY] = progress.iteration + num_more


def describe_budget(config: OnPolicyConfig, progress: Progress, num_prompts: int) -> str:
    """Say how much of the data fits: after the first iteration, and after the last one. Otherwise return ""."""
    minutes, last = config.raft.max_minutes, last_iteration(config, progress)
    if minutes is None or progress.iteration not in (1, last):
        return ""
    prefix = f"--max_minutes {minutes:g}:"
    if progress.iteration < last:
        num_reached = min(num_prompts, progress.cursor * last)
        return f"{prefix} enough for about {last} iterations, with {num_reached} of {num_prompts} prompts"
    seconds = progress.seconds
    overhead = seconds.get("loading", 0.0) + seconds.get("evaluation", 0.0)
    if last == 1 < config.raft.num_raft_iteration and overhead > 30 * minutes:
        return (
            f"warning: {prefix} loading and the first evaluation took {overhead / 60:.1f} minutes, so the run ends "
            "after one iteration. To continue: --resume with a higher --max_minutes"
        )
    used = f"{min(num_prompts, progress.cursor)} of {num_prompts} prompts"
    if last == config.raft.num_raft_iteration:
        return f"{prefix} all {last} iterations were started in time, with {used}"
    return f"{prefix} ending after iteration {last}, with {used}. To continue: --resume with a higher --max_minutes"


# ----------------------------------------------------------------------------------------------------------------------
# ``--resume --max_minutes`` on a finished run: continue training, or say which limit prevents it.


def with_more_iterations[C](config: C, run: RunDirectory, recorded: Mapping[str, Any]) -> C:
    """Double the default ``--num_raft_iteration`` if a run has used all prompts and resumes with more time.

    Resuming with the same ``--max_minutes`` does not extend training, so a batch job can safely repeat its command.
    """
    if not (isinstance(config, OnPolicyConfig) and run.resumes) or is_given(config, "num_raft_iteration"):
        return config
    minutes, old_minutes = config.raft.max_minutes, (recorded.get("raft") or {}).get("max_minutes")
    if minutes is None or (isinstance(old_minutes, int | float) and minutes <= old_minutes):
        return config
    file, planned = run.path / "summary.json", config.raft.num_raft_iteration
    summary = from_rank_0(lambda: text_files.read_json_object(file, "--resume") if file.is_file() else {})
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
    prefix = f"--max_minutes {config.raft.max_minutes:g}: nothing to train, because the run"
    if progress.stopped:
        remedy = "start a new run from its model" if progress.stopped_by_callback else "--resume --early_stopping none"
        return f"{prefix} was stopped ({progress.stopped['reason']}). To continue: {remedy}"
    if 0 <= config.training.max_steps <= num_steps:
        reason, flag = f"has reached step {num_steps}, its last", "max_steps"
    elif progress.iteration >= config.raft.num_raft_iteration:
        reason, flag = f"has reached iteration {progress.iteration}, its last", "num_raft_iteration"
    else:
        used = sum(progress.seconds.values()) / 60
        reason, flag = f"has already taken {used:.1f} minutes, and another iteration does not fit", "max_minutes"
    return f"{prefix} {reason}. To continue: --resume with a higher --{flag}"

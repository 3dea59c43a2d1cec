"""``--max_minutes``: after each iteration, estimate which one is the last that fits."""

from __future__ import annotations

from raft.core import distributed
from raft.engine._time_limit import num_that_fit
from raft.onpolicy._records.progress import Progress
from raft.onpolicy.config import OnPolicyConfig

_MEMORY = "last_iteration"  # its key in the run's progress, so that a resumed iteration keeps its learning rates


def last_iteration(config: OnPolicyConfig, progress: Progress) -> int:
    """Return the number of the run's last iteration, as far as it is known."""
    planned = config.raft.num_raft_iteration
    if config.raft.max_minutes is None:
        return planned
    return int(min(planned, progress.memory.get(_MEMORY, planned)))


def estimate_last_iteration(config: OnPolicyConfig, progress: Progress, *, ending: float = 0.0) -> None:
    """Update :func:`last_iteration` from the seconds of the iterations and evaluations so far, on all ranks.

    Args:
        ending: the seconds that the run needs after its last evaluation.
    """
    minutes, seconds = config.raft.max_minutes, progress.seconds
    if minutes is None or not progress.iteration:
        return
    used = sum(seconds.values())
    of_evaluations = seconds.get("evaluation", 0.0)
    per_evaluation = of_evaluations / max(1, len(progress.evaluations))
    per_iteration = (used - of_evaluations - seconds.get("loading", 0.0)) / progress.iteration
    if every := config.held_out.eval_every_n_iterations:
        per_iteration += per_evaluation / every

    num_more = num_that_fit(minutes, taken=used + per_evaluation + ending, each=per_iteration)
    progress.memory[_MEMORY] = distributed.broadcast(progress.iteration + num_more)


def describe_budget(config: OnPolicyConfig, progress: Progress, num_prompts: int) -> str:
    """Say how much of the data fits: after the first iteration, and after the last one. Otherwise return ""."""
    minutes, last = config.raft.max_minutes, last_iteration(config, progress)
    if minutes is None or progress.iteration not in (1, last):
        return ""
    start = f"--max_minutes {minutes:g}:"
    if progress.iteration < last:
        num_reached = min(num_prompts, progress.cursor * last)
        return f"{start} enough for about {last} iterations, with {num_reached} of {num_prompts} prompts"
    seconds = progress.seconds
    of_start = seconds.get("loading", 0.0) + seconds.get("evaluation", 0.0)
    if last == 1 < config.raft.num_raft_iteration and of_start > 30 * minutes:
        return (
            f"warning: {start} loading and the first evaluation took {of_start / 60:.1f} minutes, so the run ends "
            "after one iteration. To continue: --resume with a higher --max_minutes"
        )
    used = f"{min(num_prompts, progress.cursor)} of {num_prompts} prompts"
    if last == config.raft.num_raft_iteration:
        return f"{start} all {last} iterations were started in time, with {used}"
    return f"{start} ending after iteration {last}, with {used}. To continue: --resume with a higher --max_minutes"

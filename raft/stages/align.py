"""`raft align`: run an on-policy algorithm and report on it.

raft align --model_name_or_path HuggingFaceTB/SmolLM2-135M-Instruct --dataset_path raft:prompts
"""

from pathlib import Path
from typing import cast

from raft.algorithms.loop.config import AlignConfig
from raft.algorithms.loop.progress import OnIteration
from raft.algorithms.registry import algorithm_of
from raft.stages.onpolicy import loaded_run
from raft.stages.start import open_run, print_highest_rate, with_raft_rate


def main(config: AlignConfig, on_iteration: OnIteration | None = None) -> Path:
    """Run the algorithm from its first or next iteration to the last.

    Args:
        on_iteration: called after every iteration with its number and metrics; the run stops if it returns true.

    Returns:
        The run directory.
    """
    config, directory = open_run(config, "align")
    # With --target_step, RAFT searches for its learning rate. Print where that search starts, and later its limit.
    config = with_raft_rate(config, directory)
    with loaded_run(config, directory, algorithm_of) as run:
        print_highest_rate(cast(AlignConfig, run.config), directory)
        run.on_iteration = on_iteration
        run.run()
    return directory.path

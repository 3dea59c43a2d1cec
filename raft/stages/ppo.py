"""`raft ppo`: the run of `raft align` with PPO and a critic as its update.

raft ppo --model_name_or_path output_models/sft/final --reward_model_or_path output_models/reward/final
"""

from pathlib import Path

from raft.algorithms.loop.progress import OnIteration
from raft.algorithms.ppo import Ppo
from raft.algorithms.ppo_config import PpoRunConfig
from raft.stages.onpolicy import loaded_run
from raft.stages.start import open_run, with_learning_rate


def main(config: PpoRunConfig, on_iteration: OnIteration | None = None) -> Path:
    """Run PPO from its first or next iteration to the last.

    Args:
        on_iteration: called after every iteration with its number and metrics; the run stops if it returns true.

    Returns:
        The run directory.
    """
    config, directory = open_run(config, "ppo")
    config = with_learning_rate(config, directory)
    config = config.with_learning_rates()  # fills in the remaining default rates, such as the critic's
    with loaded_run(config, directory, Ppo) as run:
        run.on_iteration = on_iteration
        run.run()
    return directory.path

"""The flags that SFT, reward modelling and DPO share: their data set, time limit and early stopping."""

from typing import Literal

from raft.core.config import check_memory_argument
from raft.core.flags import Group, argument
from raft.data.reading import data_argument


class DataConfig(Group):
    """Data"""

    dataset_path: str = data_argument("Rows")
    eval_dataset_path: str | None = argument(
        None, "Held-out rows. none: validation_split_percentage of dataset_path.", reads="data"
    )
    validation_split_percentage: float = argument(
        0.0, "Percentage of dataset_path to hold out if eval_dataset_path is none."
    )
    num_rows: int | None = argument(None, "Use only the first N rows, before the split; none: all.", ge=1)
    save_steps: int = argument(
        0,
        "Write a checkpoint for --resume every N optimizer steps; 0: only on a signal. Default: by time.",
        on_resume="free",
        ge=0,
    )
    export_steps: int = argument(
        0, "Save a model in exports/ every N optimizer steps; 0: never.", on_resume="free", ge=0
    )
    check_memory: bool = check_memory_argument()


class PairsConfig(DataConfig):
    """Preference data"""

    dataset_path: str = data_argument("Preference pairs")
    validation_split_percentage: float = argument(
        10.0, "Percentage of dataset_path to hold out if eval_dataset_path is none."
    )
    share_prompts: bool = argument(
        True,
        "Encode what both responses have in common only once, if the model supports it (attention "
        "other than eager, no sliding window). The loss is the same.",
    )


# ----------------------------------------------------------------------------------------------------------------------
# The time limit and early stopping. These flags mirror those of ``raft align``.


class OfflineStoppingConfig(Group):
    """Time and early stopping"""

    max_minutes: float | None = argument(
        None,
        "End within this time, with loading and evaluations, even if steps are left. The learning rate's schedule "
        "ends with it.",
        on_resume="next_iteration",
        gt=0,
    )
    save_every_minutes: float | None = argument(
        None,
        "Write a checkpoint if the last one is this old; 0: never. Without this flag and --save_steps: every 5 to 30 "
        "minutes, by its size.",
        on_resume="free",
        ge=0,
    )
    early_stopping: Literal["none", "level", "falling", "both"] = argument(
        "none",
        "level: stop after early_stopping_patience evaluations without improvement. falling: stop when the held-out "
        "loss is clearly above its lowest value.",
        on_resume="free",
    )
    early_stopping_patience: int = argument(
        3, "Evaluations without improvement after which the held-out loss has plateaued.", on_resume="free", ge=1
    )
    early_stopping_min_gain: float = argument(
        0.0, "An improvement is a held-out loss that is lower by more than this.", on_resume="free", ge=0
    )
    save_total_limit: int = argument(
        1,
        "Checkpoints to keep; older ones are deleted. With more than 1, they outlast the run.",
        on_resume="free",
        ge=1,
    )

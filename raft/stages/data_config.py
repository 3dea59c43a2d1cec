"""The flags of a data set, as every stage with a fixed one has them."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass

from raft.core.argument import argument
from raft.core.config import check_at_least, check_memory_argument
from raft.data.reading import data_argument


@dataclass(frozen=True)
class DataConfig:
    """Data"""

    dataset_path: str = data_argument("Rows")
    eval_dataset_path: str | None = argument(
        None, "Held-out rows. none: validation_split_percentage of dataset_path.", reads="data"
    )
    validation_split_percentage: float = argument(
        0.0, "Percentage of dataset_path to hold out if eval_dataset_path is none."
    )
    num_rows: int | None = argument(None, "Use only the first N rows, before the split; none: all.")
    save_steps: int = argument(
        0,
        "Write a checkpoint for --resume every N optimizer steps; 0: only on a signal. Default: by time.",
        on_resume="free",
    )
    _: KW_ONLY
    export_steps: int = argument(0, "Save a model in exports/ every N optimizer steps; 0: never.", on_resume="free")
    check_memory: bool = check_memory_argument()

    def __post_init__(self) -> None:
        check_at_least(0, self, "save_steps", "export_steps")
        check_at_least(1, self, "num_rows")


@dataclass(frozen=True)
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

"""Give SFT more steps for a small set of labels or objects, which one pass does not teach.

A higher rate would teach them too, but the model would forget more (benchmarks/rates.md). Free text gets one pass,
because the model would learn it by heart.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from itertools import compress

from raft.core._open_defaults import is_open
from raft.core.origins import given_settings, is_given, with_derived
from raft.core.terminal import note
from raft.data.tokens.encoding import TokenRow
from raft.engine.loop import rows_per_step
from raft.onpolicy.task_file import _matches_references
from raft.runs.resume_policy import step_size
from raft.runs.run_directory import RunDirectory
from raft.stages.sft_config import SFTConfig

ENOUGH_STEPS, MOST_EPOCHS, SMALL_BATCH = 150, 5, 4
LONGEST_LABEL = 32  # tokens
SHORT, REPEATED = 0.9, 0.5  # least fractions of the rows
OF_RATE_AND_STEPS = (
    *("learning_rate", "num_train_epochs", "max_steps"),
    *("per_device_train_batch_size", "gradient_accumulation_steps"),
)


def with_enough_steps(config: SFTConfig, run: RunDirectory, rows: Sequence[TokenRow]) -> SFTConfig:
    """Choose the batch size and the epochs of a new run, unless its user has set the rate or the steps."""
    if config.data.task:  # its reward says whether only the data's own response is right
        repeats = not is_given(config, "num_train_epochs") and _matches_references(config.data.task)
        return _with_epochs(config, len(rows)) if repeats else config
    if not is_open(config, "num_train_epochs"):
        return config
    is_small = _steps_per_epoch(config, len(rows)) < ENOUGH_STEPS
    if not is_small or not are_labels(rows):
        return config
    is_of_earlier_run = given_settings(config).is_inherited("per_device_train_batch_size")
    batch_size = config.training.per_device_train_batch_size if is_of_earlier_run else SMALL_BATCH
    proposed = _with_epochs(with_derived(config, per_device_train_batch_size=batch_size), len(rows))
    flags = f"--per_device_train_batch_size {batch_size} --num_train_epochs {proposed.training.num_train_epochs}"
    given = tuned_flags(config)
    if not given:
        note(f"a small set of labels needs more steps, so this run has {flags}")
        run.started_with |= step_size(proposed.training)  # which a resumed run keeps
        return proposed
    if "max_steps" not in given:
        note(f"with --{given[0]}, this run takes one pass. A small set of labels often needs more steps: {flags}")
    return config


def tuned_flags(config: SFTConfig) -> list[str]:
    """List the flags for the rate and the steps that the user has chosen."""
    return [*filter(given_settings(config).is_choice, OF_RATE_AND_STEPS)]


def _steps_per_epoch(config: SFTConfig, num_rows: int) -> int:
    return math.ceil(num_rows / rows_per_step(config.training))


def _with_epochs(config: SFTConfig, num_rows: int) -> SFTConfig:
    epochs = math.ceil(ENOUGH_STEPS / _steps_per_epoch(config, num_rows))
    return with_derived(config, num_train_epochs=min(epochs, MOST_EPOCHS))


def are_labels(rows: Sequence[TokenRow]) -> bool:
    """Whether nearly all responses are short, and most answer several prompts. Copies of a row count once."""
    distinct = {tuple(row.tokens): row.loss_mask for row in rows}
    counts = Counter(tuple(compress(tokens, loss_mask)) for tokens, loss_mask in distinct.items())
    short = [count for response, count in counts.items() if len(response) <= LONGEST_LABEL]
    repeated = [count for count in short if count > 1]
    are_short = sum(short) >= SHORT * len(distinct)
    are_repeated = len(repeated) > 1 and sum(repeated) >= REPEATED * len(distinct)
    return are_short and are_repeated

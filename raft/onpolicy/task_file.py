"""Read the config file of ``raft align`` in a command that has no reward, so that both see the same rows."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raft.core.resources import held_out_of
from raft.core.shared_files import flags_of, flattened, own_settings
from raft.core.terminal import note
from raft.onpolicy.config import AlignConfig
from raft.onpolicy.held_out_config import HeldOutConfig
from raft.rewards.references import answer_column, reference_columns, texts_of
from raft.runs import formats

MAX_NAMED = 8


def is_task(settings: Mapping[str, Any]) -> bool:
    """Whether a file is one of ``raft align``: it names a reward."""
    return bool(flattened(settings).keys() & {"reward", "reward_model_or_path"})


def task_settings(
    config_class: type, settings: Mapping[str, Any], flags: Mapping[str, Any], *, trains: bool
) -> Mapping[str, Any]:
    """Keep the settings that a command has, and add those that follow from the rest. Other files stay as they are.

    Args:
        flags: those of the command line, and of earlier files.
        trains: whether the command trains on the answers.
    """
    if not is_task(settings):
        return settings
    settings, ours = formats.upgraded(settings), {name: group for group, name in flags_of(config_class)}
    values, kept = flattened(settings), own_settings(settings, ours, {*flags_of(AlignConfig)})
    if ignored := [name for name in values if name not in flattened(kept)]:
        more = f" and {len(ignored) - MAX_NAMED} more" * (len(ignored) > MAX_NAMED)
        note(f"--config: ignoring the settings of raft align: {', '.join(ignored[:MAX_NAMED])}{more}")
    values = {**values, **flags}
    references, answer = [*texts_of(values.get("reference_columns")), *reference_columns(values)], answer_column(values)
    added: dict[str, Any] = {"reference_columns": [*dict.fromkeys([*references, *filter(None, [answer])])]}
    renamed = dict(text.partition("=")[::2] for text in texts_of(values.get("columns")))
    if trains and answer and "answer" not in (answer, *renamed):
        added["columns"] = [*texts_of(values.get("columns")), f"answer={renamed.get(answer, answer)}"]
    if "eval_dataset_path" in ours:
        if "validation_split_percentage" not in values:
            added["validation_split_percentage"] = HeldOutConfig.validation_split_percentage
        if "eval_dataset_path" not in values:
            added["eval_dataset_path"] = held_out_of(",".join(texts_of(values.get("dataset_path"))))
    others = {name: group for name, group in ours.items() if name not in added}
    return own_settings(kept, others, {*flags_of(config_class)}) | added

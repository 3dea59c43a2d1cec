"""The file of pass rates that `raft probe` writes, and the prompts that ``--skip_solved`` leaves for training."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raft.core import json_file
from raft.core.errors import UserError, brief
from raft.rollout.prompts import Prompt
from raft.runs.provenance import digest

FLAG = "--skip_solved"
FEWEST_SAMPLES = 4  # from which a prompt counts as always solved


def key_of(prompt: Prompt) -> str:
    """Identify a prompt by its content, so that its file may be moved or reordered."""
    return digest([prompt.messages, {name: value for name, value in prompt.extra.items() if value is not None}])


def as_row(prompt: Prompt, pass_rate: float, num_samples: int) -> dict[str, Any]:
    """Return the line of one prompt."""
    return {"prompt_id": prompt.prompt_id, "key": key_of(prompt), "pass_rate": pass_rate, "num_samples": num_samples}


def without_solved(prompts: Sequence[Prompt], path: str) -> list[Prompt]:
    """Return the prompts that the file does not list with a pass rate of 1.

    Raises:
        UserError: if the file is not of these prompts, or if none is left.
    """
    rates: dict[str, float] = {}
    for where, row in json_file.read_lines(Path(path)):
        key, rate = row.get("key"), row.get("pass_rate")
        if (
            not isinstance(key, str)
            or isinstance(rate, bool)
            or not isinstance(rate, int | float)
            or not 0 <= rate <= 1
        ):
            expected = "a text and a number in [0, 1], as in the pass_rates.jsonl of raft probe"
            found = f"found key {brief(key)} and pass_rate {brief(rate)}"
            raise UserError(f"{FLAG}: {where}: {found}, expected {expected}.")
        is_unsure = isinstance(count := row.get("num_samples"), int) and count < FEWEST_SAMPLES
        rates[key] = min(0 if is_unsure else rate, rates.get(key, 1.0))
    if not rates:
        raise UserError(f"{FLAG}: {path} is empty, expected the pass_rates.jsonl of raft probe.")
    keys = [*map(key_of, prompts)]
    if rates.keys().isdisjoint(keys):
        raise UserError(
            f"{FLAG}: none of the {len(rates)} prompts in {path} is a training prompt. Probe with the same "
            "--dataset_path, --columns, --system and --tools."
        )
    left = [prompt for prompt, key in zip(prompts, keys, strict=True) if rates.get(key) != 1]
    if not left:
        raise UserError(f"{FLAG}: {path} lists all {len(prompts)} training prompts as always solved. Use harder ones.")
    return left

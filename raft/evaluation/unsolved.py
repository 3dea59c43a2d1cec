"""List the training prompts whose latest samples were all wrong, for unsolved.jsonl and the HTML report.

Only a run with a *checker*, a reward that marks responses correct or wrong, has such prompts. Each iteration records
its solved and unsolved prompts in its own ``UNSOLVED_FILE``. This module merges them into ``UNSOLVED_OF_RUN``, in which
the user can fill in responses for a later run to learn from.
"""

import json
from collections.abc import Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

from raft.algorithms.loop.algorithm_config import is_like_raft
from raft.algorithms.loop.correctness import UNSOLVED_FILE, record_key
from raft.core import text_files
from raft.core.errors import UserError
from raft.core.terminal import warn_once
from raft.core.text_files import entries
from raft.evaluation.document import counted
from raft.runs.files import read_jsonl, write_jsonl

Row = dict[str, Any]
UNSOLVED_OF_RUN = "unsolved.jsonl"
_MAX_SHOWN, _MAX_ITERATIONS = 50, 20  # bound the page's size and the time to make it


def write_unsolved(run: Path) -> int | None:
    """Write all unsolved prompts, each with an empty ``response``, and count them. None if the run has no checker.

    A resumed run keeps the rows into which the user has written a response.
    """
    files = _iteration_files(run)
    if not files:
        return None
    rows = [row | {"response": ""} for row in _still_unsolved(files)]
    file = run / UNSOLVED_OF_RUN
    try:
        edited_rows = [row for row in read_jsonl(file) if row.get("response")] if file.is_file() else []
    except UserError as error:
        warn_once(f"{UNSOLVED_OF_RUN} was edited, and is left as it is: {error}")
        return len(rows)
    answered = {json.dumps(row.get("prompt")) for row in edited_rows}
    unanswered_rows = [row for row in rows if json.dumps(row["prompt"]) not in answered]
    write_jsonl(file, [*edited_rows, *unanswered_rows])
    return len(rows)


def describe_unsolved(run: Path, count: int | None) -> str:
    """Return the line for the screen; "" if there is nothing to list."""
    if not count:
        return ""
    return f"unsolved: {counted(count, 'training prompt')} got no correct response. See {run / UNSOLVED_OF_RUN}"


def advice_on_unsolved(settings: Mapping[str, Any]) -> str:
    """Say what the user can do with unsolved.jsonl. A multi-turn task cannot take responses that the user wrote."""
    has_episodes = any(map(settings.get, ("tools", "environment", "reply")))  # multi-turn samples
    if has_episodes:
        return "Check that they can be solved."
    rerun = "a new run" if is_like_raft(str(settings.get("algorithm"))) else "a new run of raft align --algorithm raft"
    return f"Check their references, write responses for a few into a copy, and pass it as --candidates to {rerun}."


def latest_unsolved(run: Path) -> list[Row]:
    """Return the unsolved prompts that the HTML report shows."""
    return [*islice(_still_unsolved(_iteration_files(run)[:_MAX_ITERATIONS]), _MAX_SHOWN)]


def column_text(value: object) -> str:
    """Write a column of a prompt as the user would type it."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _iteration_files(run: Path) -> list[Path]:
    """List each iteration's file of solved and unsolved prompts, latest first."""
    files = (file for file in entries(run, f"iterations/*/{UNSOLVED_FILE}") if file.parent.name.isdecimal())
    return sorted(files, key=lambda file: -int(file.parent.name))


def _still_unsolved(files: list[Path]) -> Iterator[Row]:
    """Yield the row of each prompt whose latest iteration left it unsolved."""
    later_keys: set[str] = set()  # of the prompts in later iterations, since the latest file comes first
    for file in files:
        record = text_files.read_json_object(file)
        rows = {record_key(row["prompt_id"], row["prompt"]): row for row in record.get("unsolved", ())}
        yield from (row for key, row in rows.items() if key not in later_keys)
        later_keys.update(record.get("solved", ()), rows.keys())

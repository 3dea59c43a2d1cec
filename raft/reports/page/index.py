"""The index of a large file of samples, with which the page reads only the rows that it shows.

A run indexes each file once, so the time for its page does not depend on the number and length of its samples. A file
without a matching index is read in full.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, BinaryIO

from raft.core import json_file
from raft.core.errors import UserError
from raft.reports.page.texts import Choice, Group, first_within, prompt_of, ranked
from raft.rollout.samples import Row, Sample
from raft.runs.files import write_json

MIN_BYTES = 100_000  # of a file that gets an index
_UNUSED: Row = {"response_tokens": [], "response_mask": []}  # most of a row's memory
_TOKENS = re.compile(rb'"response_tokens": \[(\d[\d, ]*)\]')  # within a string, its quotation marks would be escaped


@dataclass(frozen=True)
class Index:
    """The rows of a file, by prompt.

    Attributes:
        num_bytes: the file's size, which shows whether the index is still that of the file.
        groups: the byte offsets of the rows of each prompt, most important prompt first.
        discarded: the number of samples for each reason.
    """

    num_bytes: int
    groups: list[list[int]]
    num_selected: int
    discarded: dict[str, int]


def write_index(file: Path, rows: Sequence[Row] = ()) -> None:
    """Index a samples.jsonl or a held-out file if it exists and is large; ``rows``: its rows, if they are in memory."""
    if file.is_file() and file.stat().st_size >= MIN_BYTES:
        write_json(_index_file(file), asdict(_build(file, rows)))


def read_choice(file: Path, budget: float) -> Choice:
    """Read the most important prompts of a file within a budget in characters, and count all; 0: only count."""
    index = _stored(file) or _build(file)
    groups: list[Group] = []
    if budget:
        with _opened(file) as opened:
            groups = first_within((_read_group(opened, offsets) for offsets in index.groups), budget)
    num_samples = sum(map(len, index.groups))
    return Choice(groups, len(index.groups), num_samples, index.num_selected, Counter(index.discarded))


def lacks_index(file: Path) -> bool:
    """Whether a file is large, and would have to be read in full."""
    return file.stat().st_size >= MIN_BYTES and _stored(file) is None


def _is_held_out(file: Path) -> bool:
    return file.parent.name == "held_out"


def _index_file(file: Path) -> Path:
    """Return a path in the folder of the file's iteration, which a resumed run deletes if it repeats the iteration."""
    if _is_held_out(file):
        return file.parents[1] / "iterations" / file.stem / "held_out_index.json"
    return file.with_name("samples_index.json")


def _stored(file: Path) -> Index | None:
    """Return the index on disk; None if it is missing, damaged or that of another file."""
    try:
        stored = json_file.read_object(_index_file(file))
        groups = [[int(offset) for offset in offsets] for offsets in stored["groups"] if offsets]
        discarded = {reason: int(count) for reason, count in stored["discarded"].items()}
        index = Index(stored["num_bytes"], groups, int(stored["num_selected"]), discarded)
    except (UserError, LookupError, TypeError, ValueError, AttributeError):
        return None
    return index if index.num_bytes == file.stat().st_size else None


def _build(file: Path, rows: Sequence[Row] = ()) -> Index:
    samples = []
    with _opened(file) as opened:
        offset, known = 0, iter(rows)
        for number, line in enumerate(opened, start=1):
            if not line.isspace():
                row = next(known, None) or _parse(line, f"{file}, line {number}")[0]
                samples.append(Sample.from_json({**row, **_UNUSED, "sample_id": offset}))
            offset += len(line)
    choice = ranked(samples, extremes=not _is_held_out(file))
    groups = [[sample.sample_id for sample in group.samples] for group in choice.groups]
    return Index(offset, groups, choice.num_selected, dict(choice.discarded))


def _opened(file: Path) -> BinaryIO:
    try:
        return open(file, "rb", buffering=1 << 17)
    except OSError as error:
        raise UserError(f"{file}: cannot be read ({error.strerror or error}).") from None


def _read_group(opened: BinaryIO, offsets: Sequence[int]) -> Group:
    samples = []
    for offset in offsets:
        opened.seek(offset)
        row, num_tokens = _parse(opened.readline(), f"{opened.name}, byte {offset}")
        samples.append(Sample.from_json(row | {"response_tokens": [0] * num_tokens} if num_tokens else row))
    return Group(prompt_of(samples[0]), samples[0].prompt.prompt_id, samples)


def _parse(line: bytes, where: str) -> tuple[dict[str, Any], int]:
    """Parse a row without its token IDs, which would take most of the time; return their number too."""
    tokens = _TOKENS.search(line)
    if tokens is None:
        return json_file.parse_object(line, where), 0
    return json_file.parse_object(line[: tokens.start(1)] + line[tokens.end(1) :], where), tokens[1].count(b",") + 1

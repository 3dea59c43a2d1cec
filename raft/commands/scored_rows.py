"""The rows of scored responses that `raft score` and training runs write, and `raft select` and `raft pairs` read.

`raft score` writes a ``score``, or ``chosen_score`` and ``rejected_score`` for a pair. A run writes a ``reward``.
A *reference* is the expected answer in a row's column "answer". A *checker* is a reward that compares a response with
it, and sets ``sample.correct``. An *episode* is a response of several turns, with tools or an environment.
"""

import json
from codecs import BOM_UTF8
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from raft.core import text_files
from raft.core.config import require
from raft.core.errors import UserError, brief
from raft.data.messages import user
from raft.data.rows import Row
from raft.rewards.references import contradicting_rows
from raft.rewards.spec import parse_specs
from raft.rollout.samples import Sample, read_samples

_MAX_ANSWER_LENGTH = 50  # characters; longer references are texts, of which several can be right


def samples_by_iteration(run: Path) -> Iterator[list[Sample]]:
    """Read the samples of each iteration. Raise UserError if the run has none."""
    files = sorted(run.glob("iterations/*/samples.jsonl"))
    if not files:
        raise UserError(
            f"--run_dir: got {run} without iterations/0001/samples.jsonl, expected a run of raft align or a file of "
            "raft score."
        )
    return ([*read_samples(file, ("prompt", "response", "reward"))] for file in files)


def scored_samples(file: Path) -> Iterator[list[Sample]]:
    """Read the output of ``raft score`` as lists, within each of which ``raft pairs`` looks for pairs.

    Each preference pair in the file is a list of its own. All single responses together form the last list.
    """
    singles = []
    for where, row in _rows_of(file):
        if "chosen_score" in row:
            yield [_sample(row, side, f"{side}_score", where) for side in ("chosen", "rejected")]
        elif "score" not in row and "sample_id" in row and "reward" in row:  # a row of a run's samples.jsonl
            singles.append(Sample.from_json(row, where, ("prompt", "response", "reward")))
        elif not _is_summary_line(row):
            singles.append(_sample(row, "response", "score", where))
    yield singles


def _is_summary_line(row: Mapping[str, Any]) -> bool:
    """Whether a row is the last line that ``raft score`` prints to stdout for pairs."""
    return "accuracy" in row and "num_pairs" in row


def _rows_of(file: Path) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the location and the object of each line of JSONL, or of each item of a JSON array."""
    if not _is_array(file):
        yield from text_files.read_json_lines(file)
        return
    for i, row in enumerate(text_files.parse_json(file.read_bytes(), str(file))):
        require(isinstance(row, dict), f"{file}[{i}]: found {text_files.type_name(row)}, expected a JSON object.")
        yield f"{file}[{i}]", row


def _is_array(file: Path) -> bool:
    """Whether a file has one JSON array. An unreadable file counts as JSONL, whose reader then reports the error."""
    with suppress(OSError), file.open("rb") as stream:
        return file.suffix != ".jsonl" and stream.read(1024).removeprefix(BOM_UTF8).lstrip().startswith(b"[")
    return False


def _sample(row: dict[str, Any], text_key: str, score_key: str, where: str) -> Sample:
    """Read the response and its score under the given keys of a row, such as "chosen" and "chosen_score"."""
    types: dict[str, Any] = {"prompt": str | list, text_key: str, score_key: int | float | None}
    for key, expected_type in types.items():
        if key not in row or not isinstance(row[key], expected_type):
            actual = f"{key} {brief(row[key])}" if key in row else f"no field {key}"
            raise UserError(f"{where}: found {actual}, expected {', '.join(types)} as raft score writes them.")

    # Translate the row to the keys of a run's samples.jsonl. Clear low_reward, an earlier reward of a discarded sample.
    fields = {"response": row[text_key], "reward": row[score_key], "low_reward": None}
    fields["columns"] = row.get("columns") or row
    if text_key != "response":  # one side of a pair
        fields |= {"episode": row.get(f"{text_key}_episode"), "response_tokens": None}
    sample, prompt = Sample.from_json(row | fields, where), row["prompt"]
    messages = (user(prompt),) if isinstance(prompt, str) else tuple(prompt)  # as the file has them
    return replace(sample, prompt=replace(sample.prompt, prompt_id=row.get("prompt_id", ""), messages=messages))


def contradicted(samples: Sequence[Sample]) -> list[list[int]]:
    """Find prompts that occur with contradicting reference answers, and return the indices of each one's samples.

    Episodes are skipped, because equal prompts may have different environments.
    """
    groups: dict[str, list[int]] = defaultdict(list)
    for i, sample in enumerate(samples):
        if not sample.episode:
            groups[json.dumps(sample.prompt.messages, sort_keys=True)].append(i)
    return [group for group in groups.values() if _contradict([samples[i] for i in group])]


def _contradict(samples: Sequence[Sample]) -> bool:
    """Whether the samples of one prompt were graded against contradicting references."""
    # First sign: the same response, such as "4", is correct in one row and wrong in another.
    checked = [sample for sample in samples if sample.correct is not None]
    correct_texts = {(sample.response, sample.finish_reason) for sample in checked if sample.correct}
    if any((sample.response, sample.finish_reason) in correct_texts for sample in checked if not sample.correct):
        return True

    # Second sign: correct responses have references that are not equivalent, such as "4" and "5".
    correct = [sample for sample in checked if sample.correct]
    if not checked and {sample.known_reward for sample in samples} == {0, 1}:  # no verdicts, so 1 stands for correct
        correct = [sample for sample in samples if sample.known_reward]
    cells = [sample.prompt.extra.get("answer") for sample in correct]
    answers = {str(cell) for cell in cells if isinstance(cell, str | int | float)}
    answers = {answer for answer in answers if len(answer) <= _MAX_ANSWER_LENGTH}
    if len(answers) < 2:
        return False
    # The file does not name its checker, so guess one: rule:math lets "0.5" and "1/2" count as the same answer.
    # The rows share a dummy prompt, so that only their references are compared.
    rule = "rule:math" if any(map(str.isdigit, "".join(answers))) else "rule:exact"
    rows = [Row("", (user("?"),), extra={"answer": answer}) for answer in answers]
    return bool(contradicting_rows(rows, parse_specs([rule], "--reward")))


def with_free_names(columns: Mapping[str, Any], reserved: Collection[str]) -> dict[str, Any]:
    """Rename the user's columns that have a reserved name: ``score`` becomes ``original_score``."""
    renamed = dict(columns)
    clashing = renamed.keys() & {*reserved}
    for name in sorted(clashing):
        new_name = name
        while new_name in renamed:
            new_name = f"original_{new_name}"
        renamed[new_name] = renamed.pop(name)
    return renamed

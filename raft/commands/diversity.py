"""`raft diversity`: measure how varied the responses in files are, with the metrics of the GEM-metrics package.

Rows (jsonl, json, parquet) are read from their ``response`` or ``text`` column; other files have one response per line.
For a run's samples.jsonl, the samples that RAFT selected for training are also reported separately. Needs no model.
"""

import json
import math
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar

import numpy as np

from raft.core.errors import UserError
from raft.core.flags import Group, argument
from raft.core.settings import CommandConfig
from raft.core.text_files import entries
from raft.data.files.raw_rows import SUFFIXES, iter_values, suffix_of
from raft.data.files.streams import TextFile
from raft.data.formats import instances_of
from raft.data.reading import check_encoding, encoding_argument
from raft.data.rows import KNOWN_COLUMNS, plain_name
from raft.functional.diversity import length_report, token_report
from raft.functional.words import tokenize
from raft.runs.files import json_safe

COLUMNS = ("response", "completion", "text")  # the default columns, in order of preference
Report = dict[str, float]  # metrics by name


class DiversityOptions(Group):
    """Responses"""

    files: list[str] = argument(
        [],
        "Files of responses; several are compared side by side.",
        metavar="FILE",
        required=True,
        positional=True,
        commas=False,
    )
    column: str | None = argument(None, "Column with the responses. Default: response, or else text.")
    nopunct: bool = argument(False, "Also report every metric without punctuation, as GEM does, with -nopunct.")
    self_bleu_texts: int = argument(500, "Number of sampled responses for self-BLEU, which increases with it.", ge=2)
    seed: int = argument(0, "Seed of that sample.", ge=0)
    json: bool = argument(False, "Print JSON instead of a table: one object, by file name if there are several files.")  # type: ignore[assignment]
    encoding: str | None = encoding_argument()

    def check(self) -> None:
        check_encoding(self.encoding)


@dataclass(frozen=True)
class DiversityConfig(CommandConfig):
    """Report the diversity of responses: distinct-n, entropies, MSTTR, self-BLEU, repetition, lengths."""

    diversity: DiversityOptions = field(default_factory=DiversityOptions)

    examples: ClassVar[tuple[str, ...]] = (
        "raft diversity output_models/first_run/iterations/0001/samples.jsonl",
        "raft diversity before.txt after.txt",
        "raft diversity responses.jsonl --json",
    )


def main(config: DiversityConfig) -> None:
    """Print the report of every file, as a table or as JSON."""
    options = config.diversity
    table_columns: dict[str, Report] = {}
    json_by_file: dict[str, Any] = {}
    for file in options.files:
        responses = read_responses(Path(file), options.column, options.encoding)
        table_columns[file] = report(responses, options)
        json_by_file[file] = dict(table_columns[file])
        if selected := [response for response in responses if response.selected]:
            selected_report = report(selected, options)
            json_by_file[file]["selected"] = selected_report
            table_columns[f"{file}, selected"] = selected_report
    if options.json:
        output = json_by_file[options.files[0]] if len(json_by_file) == 1 else json_by_file
        print(json.dumps(json_safe(output), indent=2, ensure_ascii=False, allow_nan=False))
    else:
        print(table(table_columns))


@dataclass(frozen=True)
class Response:
    """A response, with the model's token count, finish reason and selection if the file has them."""

    text: str
    num_tokens: int | None = None
    finish_reason: str | None = None
    selected: bool = False


def read_responses(path: Path, column: str | None, encoding: str | None) -> list[Response]:
    """Read the responses of a file in order.

    Raises:
        UserError: if the file is missing, corrupt or without responses.
    """
    if not path.is_file():
        kind = "a directory" if path.is_dir() else "a missing file"
        hint = ""
        if files := entries(path, "held_out/*.jsonl"):
            command = shlex.join(["raft", "diversity", *map(str, dict.fromkeys((files[0], files[-1])))])
            hint = f" To compare the run's first and last held-out responses: {command}"
        raise UserError(f"--files: got {kind} {path}, expected a file of responses.{hint}")
    has_columns = path.name.lower().endswith(SUFFIXES) and suffix_of(str(path)) != ".txt"
    if has_columns:
        values = iter_values(str(path), encoding=encoding, names={*KNOWN_COLUMNS, plain_name(column or "text")})
        responses = [response for source, value in values for response in _responses(value, source, column)]
    else:
        responses = _lines(path, encoding)
    if not responses:
        raise UserError(f"--files: got {path} without responses, expected at least one.")
    return responses


def _lines(path: Path, encoding: str | None) -> list[Response]:
    try:
        lines = TextFile.at(str(path), encoding).read().splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise UserError(f"--files: cannot read {path} as UTF-8 text ({error}).") from error
    responses = [Response(line) for line in lines if line.strip()]
    if len(responses) < len(lines):
        print(f"{path}: skipped {len(lines) - len(responses)} blank lines", file=sys.stderr)
    return responses


def _responses(value: object, source: str, column: str | None) -> list[Response]:
    """Read the response of a row, or else those of a file in LMFlow's format: ``{"instances": [row, ...]}``."""
    try:
        return [_response(value, source, column)]
    except UserError:
        if not (isinstance(value, dict) and isinstance(value.get("instances"), list)):
            raise
    return [_response(row, location, column) for row, location in instances_of(value, source)]


def _response(value: object, source: str, column: str | None) -> Response:
    """Read one row, which is a string or an object. ``source`` is its file and line, for errors."""
    if isinstance(value, UserError):  # the reader yields an error in place of an invalid line
        raise value
    if isinstance(value, str):
        return Response(value)
    if not isinstance(value, dict):
        raise UserError(f"{source}: found {type(value).__name__}, expected a JSON object or a string.")
    # A column such as "Response" also counts as "response".
    value = {plain_name(key): item for key, item in value.items() if plain_name(key) in COLUMNS} | value
    name = column or next((name for name in COLUMNS if isinstance(value.get(name), str)), None)
    if name is None or not isinstance(value.get(name), str):
        text_columns = ", ".join(key for key in value if isinstance(value[key], str)) or "none"
        expected = f'text in "{column}"' if column else "response or text"
        raise UserError(f"{source}: expected {expected}. Choose another --column (columns with text: {text_columns}).")
    tokens, reason = value.get("response_tokens"), value.get("finish_reason")
    return Response(
        value[name],
        num_tokens=len(tokens) if isinstance(tokens, list) else None,
        finish_reason=reason if isinstance(reason, str) else None,
        selected=value.get("selected") is True,
    )


def report(responses: Sequence[Response], options: DiversityOptions) -> Report:
    """Compute every metric that the file has data for."""
    metrics: Report = {"num_responses": len(responses), "num_empty": sum(not r.text.strip() for r in responses)}
    for suffix in ("", "-nopunct") if options.nopunct else ("",):
        tokens = [tokenize(response.text, keep_punctuation=suffix != "-nopunct") for response in responses]
        text_metrics = length_report(tokens)
        text_metrics |= token_report(tokens, self_bleu_texts=options.self_bleu_texts, seed=options.seed)
        metrics |= {f"{name}{suffix}": value for name, value in text_metrics.items()}
    metrics["self_bleu_texts"] = min(options.self_bleu_texts, len(responses) - int(metrics["num_empty"]))
    lengths = [response.num_tokens for response in responses if response.num_tokens is not None]
    if len(lengths) == len(responses):
        metrics |= {"mean_model_tokens": float(np.mean(lengths)), "std_model_tokens": float(np.std(lengths))}
    if all(response.finish_reason for response in responses):
        metrics["eos_share"] = float(np.mean([response.finish_reason != "length" for response in responses]))
    return metrics


def table(reports: Mapping[str, Report]) -> str:
    """Format metrics as rows. Several reports become numbered columns, whose names are listed above."""
    metrics = list(dict.fromkeys(metric for report in reports.values() for metric in report))
    rows = [(metric, [_format(report.get(metric)) for report in reports.values()]) for metric in metrics]
    legend = list(reports)
    if len(reports) > 1:
        numbers = [f"[{i}]" for i in range(1, len(reports) + 1)]
        legend = [f"{number} {name}" for number, name in zip(numbers, reports, strict=True)]
        rows.insert(0, ("", numbers))
    width = max(map(len, metrics)) + 2
    lines = [label.ljust(width) + "".join(cell.rjust(12) for cell in cells) for label, cells in rows]
    return "\n".join([*legend, "", *lines])


def _format(value: float | None) -> str:
    if value is None:
        return ""
    if isinstance(value, int):
        return f"{value:,}"
    return "-" if math.isnan(value) else f"{value:.4f}"

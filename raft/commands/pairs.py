"""`raft pairs`: preference pairs from a run's samples or from `raft score`, for `raft dpo` and `raft reward`."""

import json
from codecs import BOM_UTF8
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import Any, ClassVar, Literal

import numpy as np

from raft.commands.scored_rows import contradicted
from raft.core import text_files
from raft.core.argument import argument
from raft.core.config import check_at_least, require
from raft.core.errors import UserError, brief
from raft.data.messages import assistant, user
from raft.functional.selection import select_pairs
from raft.rollout.discards import rewards_for_pairs
from raft.rollout.samples import Sample, read_samples, turns_as_json
from raft.runs.files import refuse_input, refuse_unwritable, write_jsonl


@dataclass(frozen=True)
class PairsOptions:
    """Pairs"""

    run_dir: str = argument(
        "",
        "Run directory of raft align or raft ppo, or a file that raft score wrote.",
        metavar="RUN|FILE",
        required=True,
        positional=True,
    )
    output_file: str = argument(
        "", "File to write: one pair per line, as raft dpo and raft reward read it.", metavar="FILE", required=True
    )
    pairing: Literal["best-worst", "best-random"] = argument(
        "best-worst",
        "Pair the best response to a prompt in an iteration with the worst one, or with a random one of lower reward.",
    )
    seed: int = argument(0, "Seed of best-random.")
    min_margin: float = argument(0.0, "Skip pairs whose rewards differ by less than this.")

    def __post_init__(self) -> None:
        check_at_least(0, self, "seed", "min_margin")


@dataclass(frozen=True)
class PairsConfig:
    """Write preference pairs from a run's samples or from scored responses, so that they can train other models."""

    pairs: PairsOptions = field(default_factory=PairsOptions)

    examples: ClassVar[tuple[str, ...]] = (
        "raft pairs output_models/first_run --output_file pairs.jsonl",
        "raft pairs output_models/first_run --output_file pairs.jsonl --pairing best-random",
        "raft pairs scored.jsonl --output_file pairs.jsonl --min_margin 0.5",
    )


def main(config: PairsConfig) -> None:
    """Write the pairs of all iterations, and print how many prompts had none."""
    options = config.pairs
    refuse_unwritable(Path(options.output_file), "--output_file", is_file=True)
    source = Path(options.run_dir)
    require(source.exists(), f"--run_dir: {source} does not exist, expected a run or a file of raft score.")
    refuse_input(Path(options.output_file), "--output_file", str(source if source.is_file() else source / "iterations"))
    generator = np.random.default_rng(options.seed) if options.pairing == "best-random" else None
    pairs, num_ties, num_unscored, num_contradicted = [], 0, 0, 0
    for scored in scored_samples(source) if source.is_file() else samples_by_iteration(source):
        skipped = {*chain.from_iterable(groups := contradicted(scored))}
        samples = [sample for i, sample in enumerate(scored) if i not in skipped]
        num_contradicted += len(groups)
        # A file of pairs cannot hold an empty response.
        rewards = [sample.known_reward if sample.response.strip() or sample._called else None for sample in samples]
        prompts = [json.dumps(sample.prompt.messages, sort_keys=True) for sample in samples]
        ranked = rewards_for_pairs([*map(_with_only_messages, samples)], prompts, rewards)
        selection = select_pairs(
            ranked, prompts, [sample.text if sample._called else sample.response for sample in samples], generator
        )
        pairs += [as_row(samples[chosen], samples[rejected]) for chosen, rejected in selection.pairs]
        num_ties, num_unscored = num_ties + selection.num_ties, num_unscored + selection.num_unscored
    counts = f"prompts without one: {num_ties} with equal rewards, {num_unscored} with fewer than two scored responses"
    counts += f", {num_contradicted} with contradicting references" if num_contradicted else ""
    kept_pairs = [pair for pair in pairs if pair["margin"] >= options.min_margin]
    counts += f", {len(pairs) - len(kept_pairs)} below --min_margin" if options.min_margin else ""
    if not kept_pairs:
        raise UserError(f"--run_dir {options.run_dir}: found no pair ({counts}).")
    write_jsonl(Path(options.output_file), kept_pairs)
    print(f"{len(kept_pairs)} pairs in {options.output_file}; {counts}")


def _with_only_messages(sample: Sample) -> Sample:
    """Drop the items of a prompt that are not messages. A scored file may have any list as its prompt."""
    messages = tuple(message for message in sample.prompt.messages if isinstance(message, dict))
    return replace(sample, prompt=replace(sample.prompt, messages=messages))


def _is_array(file: Path) -> bool:
    with suppress(OSError), file.open("rb") as stream:  # reading the lines reports the error
        return file.suffix != ".jsonl" and stream.read(1024).removeprefix(BOM_UTF8).lstrip().startswith(b"[")
    return False


def _rows_of(file: Path) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the location and the object of each line of JSONL, or of each item of a JSON array."""
    if not _is_array(file):
        yield from text_files.read_json_lines(file)
        return
    for i, row in enumerate(text_files.parse_json(file.read_bytes(), str(file))):
        require(isinstance(row, dict), f"{file}[{i}]: found {text_files.type_name(row)}, expected a JSON object.")
        yield f"{file}[{i}]", row


def scored_samples(file: Path) -> Iterator[list[Sample]]:
    """Read the output of ``raft score`` as groups of samples: each scored pair, then all single responses."""
    singles = []
    for where, row in _rows_of(file):
        if "chosen_score" in row:
            yield [_sample(row, side, f"{side}_score", where) for side in ("chosen", "rejected")]
        elif "score" not in row and "sample_id" in row and "reward" in row:  # a row of a run's samples.jsonl
            singles.append(Sample.from_json(row, where, ("prompt", "response", "reward")))
        elif not {"accuracy", "num_pairs"} <= row.keys():  # skips the summary line of raft score's stdout
            singles.append(_sample(row, "response", "score", where))
    yield singles


def _sample(row: dict[str, Any], text: str, score: str, where: str) -> Sample:
    """Read a scored response whose fields have the names ``text`` and ``score``."""
    kinds: dict[str, Any] = {"prompt": str | list, text: str, score: int | float | None}
    for name, kind in kinds.items():
        if name not in row or not isinstance(row[name], kind):
            found_text = f"{name} {brief(row[name])}" if name in row else f"no field {name}"
            raise UserError(f"{where}: found {found_text}, expected {', '.join(kinds)} as raft score writes them.")
    fields = {"response": row[text], "reward": row[score], "low_reward": None, "columns": row.get("columns") or row}
    if text != "response":
        fields |= {"episode": row.get(f"{text}_episode"), "response_tokens": None}
    sample, prompt = Sample.from_json(row | fields, where), row["prompt"]
    messages = (user(prompt),) if isinstance(prompt, str) else tuple(prompt)  # as the file has them
    return replace(sample, prompt=replace(sample.prompt, prompt_id=row.get("prompt_id", ""), messages=messages))


def samples_by_iteration(run: Path) -> Iterator[list[Sample]]:
    """Read the samples of each iteration. Raise UserError if the run has none."""
    files = sorted(run.glob("iterations/*/samples.jsonl"))
    if not files:
        raise UserError(
            f"--run_dir: got {run} without iterations/0001/samples.jsonl, expected a run of raft align or a file of "
            "raft score."
        )
    return ([*read_samples(file, ("prompt", "response", "reward"))] for file in files)


def as_row(better: Sample, worse: Sample) -> dict[str, Any]:
    """A row of the file, in the conversational format of docs/data.md."""
    row: dict[str, Any] = {"prompt_id": better.prompt.prompt_id} if better.prompt.prompt_id != "" else {}
    row["prompt"] = [*better.prompt.messages]
    for name, sample in (("chosen", better), ("rejected", worse)):
        row[name] = turns_as_json(sample.turns) if sample.episode or sample._called else [assistant(sample.response)]
        if better.response_tokens and worse.response_tokens and not sample.episode:
            row[f"{name}_tokens"] = sample.response_tokens
    return row | {"margin": (better.known_reward or 0.0) - (worse.known_reward or 0.0)}

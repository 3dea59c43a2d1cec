"""Train the summary example, and compare its exported models with the untrained one and with better prompts.

    python benchmarks/tasks/summaries.py --other_texts documents.jsonl

The first sentences of the other texts (column text) join the held-out ones. Blind sheets are written beside the runs;
repeat the command to count their verdicts. Other flags go to `raft align`.
"""

from __future__ import annotations

import argparse
import re
import shutil
import sys
import time
from collections import Counter
from collections.abc import Sequence
from itertools import accumulate, cycle
from pathlib import Path
from typing import Any

import numpy as np
from transformers import pipeline

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.learning import MODEL, answers, conversation, difference, once, print_table
from benchmarks.tasks.precision import align
from raft.core.resources import located
from raft.examples.summary import conveys, sentences
from raft.functional.statistics import wilson_interval
from raft.reports import blind
from raft.runs.files import read_jsonl, write_json

REQUESTS = (  # those of the data, in turn
    "Summarize in one sentence:\n\n{}",
    "{}\n\nSummarize the text above in one short sentence.",
    "Give me the gist of this in one sentence.\n\n{}",
    "{}\n\nWhat does this say, in one sentence?",
)
EXAMPLE = (
    "The pool has a cracked pipe. Repairs start on Monday. They take a week. Members may use the gym.",
    "The pool closes for a week from Monday to repair a pipe, but members may use the gym.",
)
PROMPTS = {f"request {i + 1}": (request,) for i, request in enumerate(REQUESTS)} | {
    "asking for all points": ("{}\n\nSummarize all points of the text above in one sentence of about 20 words.",),
    "with an example": (REQUESTS[1].format(EXAMPLE[0]), EXAMPLE[1], REQUESTS[1]),
}
BEFORE, BEST, TRAINED = "same requests", "best prompt", "trained"
JUDGE = "cross-encoder/nli-deberta-v3-xsmall"
NUM_PAIRS, MAX_TOKENS = 40, 64
Rows = Sequence[dict[str, Any]]


def excerpt(text: str) -> str | None:
    """Take the first sentences of a text, if three or more of them have 35 to 65 words."""
    starts = [*accumulate(sentences(text)[:6], lambda start, sentence: f"{start} {sentence}")][2:]
    return next((start for start in starts if 35 <= len(start.split()) <= 65), None)


def mentions_most(summary: str, text: str) -> bool:
    """Whether a summary has a word of more than half of the sentences that occurs in no other sentence."""
    own, *parts = ({word[:4] for word in re.findall(r"\w{4,}", part.lower())} for part in (summary, *sentences(text)))
    counts = Counter(stem for part in parts for stem in part)
    return sum(any(counts[stem] == 1 for stem in part & own) for part in parts) > len(parts) / 2


def summarized(model: Path | str, rows: Rows, prompt: str | None = None) -> Rows:
    """Summarize texts with the weights in bf16, by one of ``PROMPTS`` or by the rows' own, and add the reward."""
    asked = [conversation(None, row["prompt"]) for row in rows]
    if prompt:
        *turns, request = PROMPTS[prompt]
        asked = [conversation(None, *turns, request.format(row["document"])) for row in rows]
    found: list[dict[str, Any]] = [*answers(model, asked, MAX_TOKENS)]
    for one, row in zip(found, rows, strict=True):
        if "points" in row:
            (one["reward"],) = conveys([one["response"]], [row["document"]], [row["points"]])
    return found


def measured(model: Path | str, rows: Rows, prompt: str | None = None) -> Rows:
    """Summarize texts, and let an inference model, which training never sees, judge what follows from what."""
    found, judge = summarized(model, rows, prompt), pipeline("text-classification", JUDGE, device="cpu")
    for one, row in zip(found, rows, strict=True):
        summary, text = one["response"], row["document"]
        pairs = [(text, summary), *((summary, point) for point in row.get("points", ()))]
        verdicts = judge([{"text": first, "text_pair": second} for first, second in pairs], batch_size=len(pairs))
        one["follows from the text"], *made = (verdict["label"] == "entailment" for verdict in verdicts)
        one["one complete sentence"] = is_whole = one["finish_reason"] == "eos" and len(sentences(summary)) == 1
        one["mentions most sentences"] = is_whole and mentions_most(summary, text)
        if made:
            one["covers the text"] = is_whole and made[0] and any(made[1:])
    return found


def train(run: Path, flags: Sequence[str]) -> float:
    """Run the example, and return its CPU minutes."""
    align("--config=raft:summaries", f"--output_dir={run}", "--overwrite_output_dir", *flags)
    for name in ("best", "checkpoints", "final/exact"):
        shutil.rmtree(run / name, ignore_errors=True)
    return time.process_time() / 60


def reading(sheet: Path, rows: Rows, sides: dict[str, Rows], seed: int) -> list[str]:
    """Write a blind sheet unless it exists, and count its verdicts."""
    if not sheet.exists():
        shown = {
            i: {"prompt_id": i, "prompt": conversation(None, rows[i]["prompt"]), "columns": {"texts": rows[i]["texts"]}}
            for i in blind.draw(range(len(rows)), NUM_PAIRS, seed)
        }
        blind.write_sheet(sheet, {name: [side[i] | shown[i] for i in shown] for name, side in sides.items()}, seed)
    print(f"{sheet}\n{(counts := blind.count_verdicts(sheet, 'texts'))}")
    return counts.splitlines()


def wins(readings: Sequence[Sequence[str]]) -> str:
    """Sum the verdicts of several sheets, with the 95% interval of the trained models' share of the decided pairs."""
    lost, won, ties = np.array([lines[1].split()[1:] for lines in readings], int).sum(0).tolist()
    low, high = wilson_interval(won, won + lost)
    return f"{won} won, {lost} lost, {ties} ties ({low:.0%} to {high:.0%})"


def held_out_rows(other_texts: Path, count: int) -> Rows:
    """Read twice ``count`` held-out texts of the example, and ``count`` others."""
    own = [row | {"texts": "everyday"} for row in read_jsonl(Path(located("raft:held_out_texts")))[: 2 * count]]
    others = [*filter(None, (excerpt(row["text"]) for row in read_jsonl(other_texts)))][:count]
    asked = zip(others, cycle(REQUESTS))
    return own + [{"prompt": request.format(text), "document": text, "texts": "other"} for text, request in asked]


def table(rows: Rows, found: dict[str, list[Rows]]) -> list[list[str]]:
    """Compare each measure of the trained models, one per seed, with both controls."""
    lines = [["", BEFORE, BEST, "trained, by seed", f"above {BEFORE}", f"above {BEST}"]]
    for title in dict.fromkeys(row["texts"] for row in rows):
        part = [i for i, row in enumerate(rows) if row["texts"] == title]
        for key in (key for key, value in found[BEFORE][0][part[0]].items() if not isinstance(value, str)):
            values = {name: np.array([[side[i][key] for i in part] for side in found[name]], float) for name in found}
            means = [", ".join(f"{x:.2f}" for x in values[name].mean(1)) for name in (BEFORE, BEST, TRAINED)]
            changes = [difference(values[TRAINED], values[name], 1, "+.2f") for name in (BEFORE, BEST)]
            lines.append([f"{title} texts: {key}", *means, *changes])
    return lines


def main(arguments: Sequence[str] | None = None) -> None:
    """Train, search the prompt, and print tables and verdicts."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--other_texts", type=Path, required=True)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2], help="seed 2 trains in bf16")
    parser.add_argument("--num_texts", type=int, default=32, help="for the search, and of the others")
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options, further = parser.parse_known_args(arguments)
    runs, rows = options.runs_dir / "summaries", held_out_rows(options.other_texts, options.num_texts)
    minutes, found = [], {TRAINED: list[Rows]()}
    for seed in options.seeds:
        flags = [f"--seed={seed}", "--dtype", "bf16" if seed == 2 else "fp32", *further]
        minutes.append(once(runs / f"minutes-{seed}.json", train, runs / str(seed), flags))
        found[TRAINED].append(once(runs / f"{seed}.json", measured, runs / f"{seed}/final", rows))
    own = read_jsonl(Path(located("raft:texts")))[: options.num_texts]
    tried = {name: once(runs / f"search {name}.json", summarized, MODEL, own, name) for name in PROMPTS}
    search = {name: np.mean([one["reward"] for one in summaries]) for name, summaries in tried.items()}
    readings, verdicts = dict[str, list[str]](), {}
    for i, (name, prompt) in enumerate({BEFORE: None, BEST: max(search, key=search.__getitem__)}.items()):
        found[name] = [once(runs / f"{name}.json", measured, MODEL, rows, prompt)]
        for seed, after in zip(options.seeds, found[TRAINED], strict=True):
            sheet = runs / f"blind-{seed}-{i}.csv"
            readings[sheet.stem] = reading(sheet, rows, {name: found[name][0], TRAINED: after}, 10 * seed + i)
        verdicts[name] = wins([readings[f"blind-{seed}-{i}"] for seed in options.seeds])
        print(f"against {name}: {verdicts[name]}")
    print_table(*(lines := table(rows, found)))
    results = {"search": search, "minutes": minutes, "readings": readings, "verdicts": verdicts, "table": lines}
    write_json(options.results_dir / "summaries.json", results)


if __name__ == "__main__":
    main()

"""The tasks of the scoreboard. To add one, add an entry to ``TASKS``."""

import hashlib
import json
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from benchmarks.scoreboard.record import GRPO, METHODS, RAFT, UNTRAINED
from benchmarks.tasks.fluency import as_sentence
from benchmarks.tasks.trial import CONFIGS, GRANITE, ROOT, SMOL_135M, Rows, rows_of
from raft.core.devices import Dtype

Row = dict[str, Any]
NUM_VALIDATION, NUM_TEST, NUM_POOLED = 120, 200, 2000
CLASSIFIER = "distilbert/distilbert-base-uncased-finetuned-sst-2-english,label=POSITIVE,function_to_apply=softmax"


@dataclass(frozen=True)
class Pipeline:
    """The data of the two stages before RAFT, and the judge that scores the result in place of a checker."""

    responses: str
    pairs: str
    judge: str


@dataclass(frozen=True)
class Task:
    """A model, its prompts and its reward.

    Attributes:
        config: names the prompt, the reward and the longest response, and has no training setting.
        files: to train, to validate and to test, below ``--data``. If the first two are equal, it is split.
        columns: those that RAFT sees.
        num_prompts: that RAFT and SFT train on, as far as ``minutes`` allows.
        reference: gives the message that SFT trains on for a row. A pipeline's SFT trains on its chosen responses.
        advice: a longer system message to try.
        grpo_rates: that TRL tries. Without any, the task has no race.
        natural_text: gives a sentence of the data for a row, if a response must be as fluent as those.
        prepare: converts a row of the published files.
        minutes: the time for each method. Without it, RAFT takes one pass over the prompts, and GRPO gets that time.
        num_test_rows: replaces ``NUM_TEST``.
        wants_brevity: whether the table shows the tokens per response too, and the verdict of RAFT.
    """

    title: str
    model: str
    config: str
    files: tuple[str, str, str]
    columns: tuple[str, ...]
    num_prompts: int
    reference: Callable[[Row], Row] | None
    advice: str
    grpo_rates: tuple[float, ...] = ()
    natural_text: Callable[[Row], str] | None = None
    pipeline: Pipeline | None = None
    prepare: Callable[[Row], Row] = dict
    minutes: float | None = None
    num_test_rows: int | None = None
    wants_brevity: bool = False

    @property
    def digest(self) -> str:
        """A digest of the task's definition, its config, and any reward that the toolkit does not include."""
        modules = re.findall(r"benchmarks\.tasks\.(\w+):", Path(self.config).read_text(encoding="utf-8"))
        files = [Path(self.config), *(CONFIGS / f"{name}.py" for name in modules)]
        parts = [self.model, self.columns, self.num_prompts, self.advice, NUM_VALIDATION, self._num_tested]
        parts += [[Path(name).name for name in self.files], *(file.read_text(encoding="utf-8") for file in files)]
        if self.minutes:
            parts.append(self.minutes)
        return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:12]

    @property
    def _num_tested(self) -> int:
        return self.num_test_rows or NUM_TEST

    @property
    def dtype(self) -> Dtype:
        """The precision of the runs. With fp32, every CPU measures the same run, which a time limit rules out."""
        return "auto" if self.minutes else "fp32"

    @property
    def methods(self) -> tuple[str, ...]:
        """The methods in the task's row of the table. A task for brevity leaves the race to its plain form."""
        if self.wants_brevity:
            return UNTRAINED, RAFT
        return tuple(method for method in METHODS if method != GRPO or self.grpo_rates)

    @property
    def has_verdict(self) -> bool:
        """Whether RAFT evaluates itself, because the score alone does not show if the run has succeeded."""
        return self.pipeline is not None or self.wants_brevity

    def shown(self, row: Row) -> Row:
        """Keep only the columns that a method without references may see."""
        return {name: row[name] for name in self.columns}

    def rows(self, data: Path) -> dict[str, Rows]:
        """Read the three parts, with all their columns, and a larger pool from which a trial can draw its prompts."""
        train, validation, test = ([*map(self.prepare, rows_of(data, name))] for name in self.files)
        if self.files[0] == self.files[1]:
            train = train[NUM_VALIDATION:]
        return {
            "train": train[: self.num_prompts],
            "validation": validation[:NUM_VALIDATION],
            "test": test[: self._num_tested],
            "pool": train[:NUM_POOLED],
        }


def _answer(text: str) -> Row:
    return {"role": "assistant", "content": text}


def _query(row: Row) -> Row:
    """Look up the query whose results a row of the README's task has."""
    queries = {one["prompt_id"]: one["answer"] for one in rows_of(Path(), "raft:sql_questions")}
    return _answer(queries[row["prompt_id"]])


def _calls(row: Row) -> Row:
    if not row["answers"]:
        return _answer("None of my tools can do that.")
    functions = [{"name": call["name"], "arguments": json.dumps(call["arguments"])} for call in row["answers"]]
    return _answer("") | {"tool_calls": [{"type": "function", "function": function} for function in functions]}


def _split_solution(row: Row) -> Row:
    """Separate the final answer of GSM8K from its worked solution, and remove annotations such as <<48/2=24>>."""
    solution = re.sub(r"<<.*?>>", "", row["answer"])
    return {"question": row["question"], "answer": solution.rpartition("####")[2].strip(), "solution": solution}


def _parts(folder: str) -> tuple[str, str, str]:
    return f"{folder}/train.jsonl", f"{folder}/validation.jsonl", f"{folder}/test.jsonl"


_REVIEWS = Task(
    "film reviews",
    "HuggingFaceTB/SmolLM2-135M",
    f"{CONFIGS}/reviews.yaml",
    ("raft:openings", f"{CONFIGS}/openings.jsonl", "raft:held_out_openings"),
    columns=("prompt",),
    num_prompts=192,
    reference=None,
    advice="Complete the sentence of an enthusiastic film review.",
    pipeline=Pipeline("raft:reviews", "raft:review_pairs", CLASSIFIER),
)
_GSM8K = Task(
    "GSM8K",
    GRANITE,
    f"{CONFIGS}/gsm8k.yaml",
    ("gsm8k/train.jsonl", "gsm8k/train.jsonl", "gsm8k/test.jsonl"),
    columns=("question", "answer"),
    num_prompts=7353,  # all but the validation rows
    reference=lambda row: _answer(row["solution"]),
    advice="Solve the problem step by step, with one calculation in each step. End with the final number.",
    grpo_rates=(3e-5,),  # the best for this model on WikiSQL; each further rate would take an hour
    prepare=_split_solution,
    minutes=60,
    num_test_rows=400,  # the interval of a paired difference is then under five points
)
TASKS = {
    "sql": Task(
        "SQL",
        "HuggingFaceTB/SmolLM2-360M-Instruct",
        f"{ROOT}/scripts/configs/sql_from_rows.yaml",
        ("raft:sql_rows", "raft:sql_rows", "raft:held_out_sql_rows"),
        columns=("prompt", "answer"),
        num_prompts=192,
        reference=_query,
        advice="Select only what is asked for: the name for 'which', COUNT(*) for 'how many', SUM for a total. To find "
        "the row with the highest or lowest value, use ORDER BY and LIMIT 1.",
        grpo_rates=(1e-4, 3e-4, 1e-3),
    ),
    "wikisql": Task(
        "WikiSQL",
        GRANITE,
        f"{CONFIGS}/wikisql.yaml",
        _parts("wikisql"),
        columns=("question", "schema", "database", "answer"),
        num_prompts=256,
        reference=lambda row: _answer(row["gold_query"]),
        advice="Select one column of the table t. Copy every value exactly from the question. Use COUNT, SUM, AVG, MIN "
        "or MAX only if the question asks for it.",
        grpo_rates=(1e-5, 3e-5, 1e-4),
    ),
    "commongen": Task(
        "CommonGen",
        SMOL_135M,
        f"{CONFIGS}/commongen.yaml",
        _parts("commongen"),
        columns=("concept_set", "words"),
        num_prompts=384,
        reference=lambda row: _answer(as_sentence(row["scene"][0])),
        advice="Describe an everyday scene in one sentence. Every one of the words must be in it. Write nothing else.",
        grpo_rates=(1e-4, 3e-4, 1e-3),
        natural_text=lambda row: str(row["scene"][0]),
    ),
    "banking77": Task(
        "Banking77",
        GRANITE,
        f"{CONFIGS}/banking77.yaml",
        ("banking77/train.csv", "banking77/train.csv", "banking77/test.csv"),
        columns=("text", "category"),
        num_prompts=192,
        reference=lambda row: _answer(row["category"]),
        advice="Do not answer the customer. Write one of the eight categories exactly as it is spelled.",
    ),
    "snips": Task(
        "Snips",
        GRANITE,
        f"{CONFIGS}/snips.yaml",
        _parts("snips"),
        columns=("query", "tools", "answers"),
        num_prompts=128,
        reference=_calls,
        advice="Call a tool only if one fits. Copy each argument exactly from the request, and omit all others.",
    ),
    "gsm8k": _GSM8K,
    "gsm8k-short": replace(
        _GSM8K,
        title="GSM8K in fewer tokens",
        config=f"{CONFIGS}/gsm8k_short.yaml",
        advice="Solve the problem in as few words as you can. End with the final number.",
        wants_brevity=True,
    ),
    "e2e": Task(
        "E2E extraction",
        SMOL_135M,
        f"{CONFIGS}/e2e.yaml",
        _parts("e2e"),
        columns=("prompt", "fields"),
        num_prompts=192,
        reference=lambda row: _answer(json.dumps(row["fields"], ensure_ascii=False)),
        advice="Copy each value from the text, and write yes or no for familyFriendly. Write nothing but the object.",
    ),
    "reviews": _REVIEWS,
    "reviews-distilgpt2": replace(_REVIEWS, model="distilbert/distilgpt2"),
    "reviews-granite": replace(_REVIEWS, model=GRANITE),
}

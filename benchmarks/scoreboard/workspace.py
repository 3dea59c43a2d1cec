"""A task's files on this machine, and the commands that train and evaluate a model on it."""

import json
import re
import shutil
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from statistics import fmean
from typing import Any

import yaml

from benchmarks.scoreboard.record import Cell, code_digest
from benchmarks.scoreboard.tasks import Row, Task
from benchmarks.tasks.trial import ROOT, Result, Rows, raft, rows_of
from raft.algorithms.loop.config import AlignConfig
from raft.functional.diversity import diversity_report
from raft.runs.files import read_jsonl, write_jsonl

NUM_EXAMPLES = 6
CURVES = (
    *("samples/accuracy", "second_try/num_prompts", "second_try/num_solved", "second_try/num_solved_by_branches"),
    *("step_size/learning_rate", "step_size/kl", "step_size/target"),
)
_FEW_EVALUATIONS = ("--eval_every_n_iterations=0", "--perplexity_num_texts=0")  # only before and after training


@dataclass
class Workspace:
    """A task whose rows and runs are in ``folder``."""

    task: Task
    data: Path
    folder: Path

    @cached_property
    def rows(self) -> dict[str, Rows]:
        """The rows of each part. Reading them also writes the files that the commands get."""
        parts = self.task.rows(self.data)
        for part, rows in parts.items():
            write_jsonl(self.folder / f"{part}.jsonl", [*map(self.task.shown, rows)])
        references = [*map(self._conversation, self._answered(parts["train"]))]
        write_jsonl(self.folder / "references.jsonl", references)
        examples = [{"messages": row["messages"][-2:]} for row in references[:NUM_EXAMPLES]]
        write_jsonl(self.folder / "examples.jsonl", examples)
        return parts

    @cached_property
    def config(self) -> dict[str, Any]:
        """The settings of the task's config."""
        return dict(yaml.safe_load(Path(self.task.config).read_text(encoding="utf-8")))

    def messages(self, row: Row) -> list[Row]:
        """Write a row's prompt as the config does."""
        template = self.config.get("prompt_template")
        prompt = template.format(**row) if template else row[self.task.columns[0]]
        turns = {"system": self.config.get("system"), "user": prompt}
        return [{"role": role, "content": text} for role, text in turns.items() if text]

    def _answered(self, train: Rows) -> list[tuple[Row, Row]]:
        if self.task.pipeline:
            pairs = rows_of(self.data, self.task.pipeline.pairs)[: len(train)]
            return [(pair, {"role": "assistant", "content": pair["chosen"]}) for pair in pairs]
        assert self.task.reference
        return [(row, self.task.reference(row)) for row in train]

    def _conversation(self, answered: tuple[Row, Row]) -> Row:
        row, answer = answered
        tools = {"tools": row["tools"]} if "tools" in row else {}
        return {"messages": [*self.messages(row), answer], **tools}

    # ------------------------------------------------------------ training

    @property
    def prompts(self) -> dict[str, list[str]]:
        """The flags of each prompt to try in place of training."""
        advice = "--system=" + f"{self.config.get('system', '')} {self.task.advice}".strip()
        examples = "--sampling_examples=examples.jsonl"
        return {"advice": [advice], "examples": [examples], "both": [advice, examples]}

    def folder_of(self, cell: Cell) -> Path:
        """Name the folder of a cell's run."""
        return self.folder / re.sub(r"[^\w.=@+-]+", "_", cell.name.partition(" ")[2])

    def first_model(self) -> str:
        """Return the model that every method starts from. In a pipeline, that is the result of its SFT."""
        if not self.task.pipeline:
            return self.task.model
        flags = [f"--dataset_path={self.task.pipeline.responses}", "--validation_split_percentage=20"]
        return self._stage("sft", f"--model_name_or_path={self.task.model}", *flags)

    def _reward_flags(self) -> list[str]:
        if not self.task.pipeline:
            return []
        flags = [f"--model_name_or_path={self.first_model()}", f"--dataset_path={self.task.pipeline.pairs}"]
        return [f"--reward={self._stage('reward', *flags)}"]

    def _stage(self, command: str, *flags: str) -> str:
        """Run a stage that the cells of a pipeline share, unless today's code has finished it before."""
        run = self.folder / f"stage-{command}-{code_digest(Path(ROOT))}"
        if not (run / "summary.json").is_file():
            self._run(command, *flags, f"--dtype={self.task.dtype}", f"--output_dir={run}", "--overwrite_output_dir")
        return str(run / "final")

    def supervised(self, cell: Cell) -> Result:
        """Train with SFT on the references."""
        flags = ["--dataset_path=references.jsonl", "--skip", "checks", "report"]
        flags += [f"--max_minutes={self.task.minutes:g}"] if self.task.minutes else []
        return {"minutes": self._train("sft", cell, *flags)}

    def aligned(self, cell: Cell) -> Result:
        """Run RAFT for the task's time, or once through the prompts. It evaluates only if its verdict is shown."""
        flags = [f"--config={self.task.config}", "--eval_dataset_path=validation.jsonl", *self._reward_flags()]
        flags += [] if "dataset_path" in cell.settings else ["--dataset_path=train.jsonl"]
        batch_size = AlignConfig.dependent_defaults({"dataset_path": "train.jsonl"})["raft_batch_size"]
        batch_size = int(cell.settings.get("raft_batch_size", batch_size))
        flags += [f"--raft_batch_size={batch_size}"] if cell.commit else []  # its default may have been another
        if self.task.minutes:
            flags.append(f"--max_minutes={self.task.minutes:g}")
        else:
            flags.append(f"--num_raft_iteration={self.task.num_prompts // batch_size}")
        if not self.task.pipeline:
            flags += [*_FEW_EVALUATIONS, "--eval_temperature=0" if self.task.has_verdict else "--num_eval_prompts=1"]
        result: Result = {"minutes": self._train("align", cell, *flags)}
        run = self.folder_of(cell)
        iterations = [row for row in read_jsonl(run / "metrics.jsonl") if "samples/num" in row]
        for name in CURVES:
            if any(name in row for row in iterations):
                result[name] = " ".join(f"{row[name]:.2g}" if name in row else "-" for row in iterations)
        if self.task.has_verdict:
            verdict = json.loads((run / "summary.json").read_text(encoding="utf-8"))["verdict"]
            has_cost = verdict["outcome"] == "better" and verdict["costs"]
            result["verdict"] = "better, at a cost" if has_cost else verdict["outcome"]
        return result

    def _train(self, command: str, cell: Cell, *flags: str) -> float:
        own = [f"--model_name_or_path={self.first_model()}", f"--output_dir={self.folder_of(cell)}"]
        own.append(f"--dtype={self.task.dtype}")
        if not self.task.pipeline:  # as in the README
            own.append("--use_lora")
        minutes = self._run(command, *flags, *own, "--overwrite_output_dir", *cell.words, version=cell.commit or ROOT)
        for extra in ("checkpoints", "best", "final/exact"):
            shutil.rmtree(self.folder_of(cell) / extra, ignore_errors=True)
        return round(minutes, 1)

    def _task_flags(self) -> list[str]:
        return [f"--config={self.task.config}", "--dataset_path=train.jsonl"]

    def _run(self, *words: str, version: str = ROOT) -> float:
        assert self.rows
        return raft(self.folder, *words, version=version)

    # ------------------------------------------------------------ evaluation

    def evaluated(self, cell: Cell, model: str, part: str, *flags: str) -> Result:
        """Let a model answer the rows of a part, with its weights in bf16."""
        output = self.folder_of(cell) / part
        export = self._in_bf16(model, output.with_name("export")) if Path(model).is_dir() else model
        scoring = f"--reward={self.task.pipeline.judge}" if self.task.pipeline else "--eval_temperature=0"
        own = [f"--eval_dataset_path={part}.jsonl", f"--output_dir={output}", scoring, f"--dtype={self.task.dtype}"]
        shutil.rmtree(output, ignore_errors=True)
        self._run("evaluate", export, *self._task_flags(), *own, *flags)
        shutil.rmtree(output.with_name("export"), ignore_errors=True)
        rows = read_jsonl(output / "responses.jsonl")
        return self._figures([row for row in rows if row["model"] == rows[-1]["model"]])  # the last has the examples

    def _in_bf16(self, model: str, export: Path) -> str:
        if Path(model, "adapter_config.json").is_file():
            self._run("merge", f"--adapter={model}", f"--output_dir={export}", "--dtype=bf16", "--overwrite_output_dir")
            return str(export)
        from transformers import AutoModelForCausalLM, AutoTokenizer

        AutoModelForCausalLM.from_pretrained(model, dtype="bfloat16").save_pretrained(export)
        AutoTokenizer.from_pretrained(model).save_pretrained(export)
        return str(export)

    def _figures(self, rows: Rows) -> Result:
        from benchmarks.tasks.fluency import are_fluent

        texts = [row["response"] for row in rows]
        figures: Result = {}
        if self.task.pipeline:
            scores = [row["reward"] for row in rows]
            natural = [row["prompt"] + row["response"] for row in rows_of(self.data, self.task.pipeline.responses)]
            sentences = [f"{row['prompt'][-1]['content']} {row['response'].strip()}" for row in rows]
            figures["fluent"] = round(fmean(are_fluent(sentences, natural[: len(rows)])), 3)
            figures["distinct-2"] = round(diversity_report(texts)["distinct-2"], 3)
        elif any("verdict" in row for row in rows):
            scores = [row.get("verdict") == "correct" for row in rows]
        else:  # a graded reward, such as F1
            scores = [row["reward"] for row in rows]
        if self.task.wants_brevity:
            figures["tokens"] = round(fmean(len(row["response_tokens"] or ()) for row in rows), 1)
        if self.task.natural_text:
            fluent = are_fluent(texts, [*map(self.task.natural_text, self.rows["validation"])])
            figures |= {"fluent": round(fmean(fluent), 3), "checked": round(fmean(scores), 3)}
            scores = [is_checked and is_fluent for is_checked, is_fluent in zip(scores, fluent, strict=True)]
        by_row = " ".join(f"{float(score):.2g}" for score in scores)
        return {"score": round(fmean(scores), 3), **figures, "responses": texts[:3], "scores": by_row}

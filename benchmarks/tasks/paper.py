"""The experiment of the RAFT paper on HH-RLHF: SFT, a reward model, RAFT and PPO, through the toolkit's scripts.

    python benchmarks/tasks/paper.py --data DIRECTORY [--rows sft local-0] [--part validation]

benchmarks/paper.md describes the method. The same command continues after an interruption.
"""

import argparse
import json
import os
import subprocess
import sys
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from math import exp
from operator import itemgetter
from pathlib import Path
from statistics import fmean
from typing import Any

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.learning import MODEL, bits, difference, print_table
from benchmarks.tasks.trial import EIGHT_RESPONSES, raft
from raft.core.errors import UserError
from raft.data.files.raw_rows import iter_values
from raft.data.messages import parse_markup
from raft.evaluation.side_by_side import count_verdicts, write_sheet
from raft.evaluation.verdict.degeneration import repeats_itself
from raft.rollout.samples import Sample
from raft.runs.files import read_jsonl, write_json, write_jsonl

MAX_PROMPT, MAX_RESPONSE = 256, 128  # tokens, as in the paper
TEMPERATURE = 0.5  # the default of an evaluation
SFT, PROMPTED, BEST_OF_8, ORIGINAL = "sft", "prompted", "best-of-8", "original"
ADVICE = "Answer the last message directly, with concrete and helpful details. Do not repeat yourself."
WITH_ADVICE = f"--sampling_system={ADVICE}"
SIMILAR = 1.5  # the largest ratio of two responses' characters at which their lengths count as similar
PENALTIES = (
    f"--reward=rule:overlong,max={MAX_RESPONSE},cache={MAX_RESPONSE}",
    "--reward=rule:repetition,n=3,max=0",
    "--reward_weights=1,1.7,3",  # in the first samples of training, the reward rises by about 1.7 per 128 tokens
    "--temperature=0.7",  # at 1, hardly a sample repeats itself
)
SHORT_PPO = (  # with four epochs of 64 prompts, the time would be over after two iterations
    "--raft_batch_size=16",
    "--num_train_epochs=1",
    "--per_device_train_batch_size=8",
    "--gae_lambda=1",
)
RUNS = {
    "local-0": ("run_raft_align", "--seed=0"),
    "local-1": ("run_raft_align", "--seed=1"),
    "top": ("run_raft_align", "--collection_strategy=top"),
    "ppo": ("run_ppo", "--raft_batch_size=16"),  # as RAFT; a single iteration of the default 64 takes half the time
    "random": ("run_raft_align", "--collection_strategy=random"),
    "penalised": ("run_raft_align", *PENALTIES),
    "ppo-5e-4": ("run_ppo", *SHORT_PPO, "--learning_rate=5e-4"),
}
"""The script of each aligned model, and its own flags."""
ROWS = (SFT, PROMPTED, BEST_OF_8, *RUNS, ORIGINAL)
SCORERS = ("reward", "judge")
LONGER = "the longer one wins"
Row = dict[str, Any]


def split(data: Path) -> dict[str, list[Row]]:
    """Divide the pairs so that no two parts share an opening question. A sixteenth of the training file validates."""

    def read(name: str) -> list[Any]:
        if not (file := next(data.glob(f"{name}*"), None)):
            raise UserError(f"--data: found no {name} in {data}. Create it as benchmarks/paper.md describes.")
        return [row for _, row in iter_values(str(file))]

    def opening(row: Row) -> bytes:
        return str(row["chosen"]).split("\n\nAssistant:")[0].strip().encode()

    parts: dict[str, list[Row]] = {"train": [], "validation": [], "test": read("helpful-base-test.jsonl")}
    tested = {*map(opening, parts["test"])}
    for row in read("helpful-base.jsonl"):
        if opening(row) not in tested:
            parts["train" if zlib.crc32(opening(row)) % 16 else "validation"].append(row)
    return parts


def shares(train: Sequence[Row]) -> dict[str, list[Row]]:
    """Give a quarter of the training pairs to SFT, and the others to the reward models."""
    return {"demonstrations": [*train[: len(train) // 4]], "preferences": [*train[len(train) // 4 :]]}


@dataclass(frozen=True)
class Experiment:
    """The models and responses in a folder. Each step makes what it needs, unless that is there already."""

    folder: Path
    options: argparse.Namespace

    def script(self, name: str, *flags: str) -> str:
        """Run a script on one thread with this interpreter, and return what it printed if that is JSON."""
        command = ["bash", f"{root}/scripts/{name}.sh", *flags]
        environment = os.environ | {"RAFT_PYTHON": sys.executable, "OMP_NUM_THREADS": "1"}
        output = subprocess.PIPE if "--json" in flags else None
        return subprocess.run(command, env=environment, check=True, stdout=output, text=True).stdout

    def trained(self, name: str, script: str, *flags: str) -> Path:
        """Run a stage, and return its model."""
        run, data = self.folder / name, self.folder / "data"
        if not (run / "summary.json").is_file():
            part = "demonstrations" if name == SFT else "preferences" if name in SCORERS else "train"
            rows = [f"--dataset_path={data}/{part}.jsonl", f"--eval_dataset_path={data}/validation.jsonl"]
            before = os.times().children_user + os.times().children_system
            self.script(script, *rows, *flags, f"--output_dir={run}", "--resume=auto")
            seconds = os.times().children_user + os.times().children_system - before
            write_json(self.folder / f"{name}-time.json", {"processor minutes": round(seconds / 60, 1)})
        return run / "final"

    def on_pairs(self, name: str, script: str, model: object, *flags: str) -> Path:
        """Run a stage on the pairs that fit the paper's limits."""
        limit = [f"--max_length={MAX_PROMPT + MAX_RESPONSE}", "--overlong=drop"]
        return self.trained(name, script, f"--model_name_or_path={model}", *limit, *flags)

    def sft(self) -> Path:
        """The model after SFT on the chosen responses."""
        return self.on_pairs(SFT, "run_finetune", self.options.model, "--kl_loss_coefficient=0")

    def reward(self) -> Path:
        """The reward model, which starts from the SFT model."""
        return self.on_pairs("reward", "run_reward_modeling", self.sft())

    def judge(self) -> Path:
        """A reward model of another family, which no run trains against."""
        return self.on_pairs("judge", "run_reward_modeling", self.options.judge_model, "--template=human_assistant")

    def model(self, row: str) -> Path | str:
        """The exported model of a row, rounded to bf16."""
        if row not in RUNS:
            return self.options.model if row == ORIGINAL else self.sft()
        flags = [f"--model_name_or_path={self.sft()}", f"--reward={self.reward()}", "--use_lora"]
        flags += [f"--prompt_max_length={MAX_PROMPT}", f"--output_max_length={MAX_RESPONSE}"]
        flags += [f"--max_minutes={self.options.minutes}", "--num_eval_prompts=16"]  # the table has the evaluation
        script, *own = RUNS[row]
        if script == "run_raft_align":
            flags += EIGHT_RESPONSES
        adapter, merged = self.trained(row, script, *flags, *own), self.folder / "merged" / row
        if not merged.is_dir():
            self.script("run_merge_lora", f"--adapter={adapter}", "--dtype=bf16", f"--output_dir={merged}")
        return merged

    def dialogues(self) -> list[Any]:
        """The first held-out dialogues whose prompt fits, each with its chosen response."""
        tokenizer = AutoTokenizer.from_pretrained(self.sft())
        chats = (parse_markup(row["chosen"]) for row in read_jsonl(self.folder / f"data/{self.options.part}.jsonl"))
        fitting = [
            chat
            for chat in chats
            if chat
            and all(
                turn["content"].strip() and turn["role"] == ("user", "assistant")[i % 2] for i, turn in enumerate(chat)
            )
            and len(_prompt(tokenizer, chat)) <= MAX_PROMPT
        ]
        return fitting[: self.options.num_prompts]

    @property
    def held_out(self) -> Path:
        """The folder of the responses and their figures."""
        return self.folder / f"{self.options.part}-{self.options.num_prompts}"

    def sampled(self, name: str, model: Path | str, *own: str, k: int = 1) -> list[Row]:
        """A model's k responses to each held-out prompt."""
        if not (file := self.held_out / f"sampled-{name}.jsonl").is_file():
            write_jsonl(self.held_out / "prompts.jsonl", [{"prompt": chat[:-1]} for chat in self.dialogues()])
            flags = [f"--model_name_or_path={model}", f"--num_samples_per_prompt={k}", f"--output_file={file.name}"]
            flags += [f"--temperature={TEMPERATURE}", f"--output_max_length={MAX_RESPONSE}", *own]
            raft(self.held_out, "sample", "--dataset_path=prompts.jsonl", *flags)
        return read_jsonl(file)

    def rival(self, row: str) -> list[Row]:
        """Responses of SFT with advice for this row's sheet alone, so that one unlucky draw cannot flatter all."""
        return self.sampled(f"rival-of-{row}", self.sft(), WITH_ADVICE, f"--seed={1 + ROWS.index(row)}")

    def responses(self, row: str) -> Path:
        """A file with a response to each held-out prompt, its ``reward`` and its ``judge``."""
        folder = self.held_out
        if (file := folder / f"{row}.jsonl").is_file():
            return file
        advice = [WITH_ADVICE] * (row == PROMPTED)
        samples = self.sampled(row, self.model(row), *advice, k=8 if row == BEST_OF_8 else 1)
        samples = _scored(samples, "reward", self.reward(), folder / row)
        best = [max(group, key=itemgetter("reward")) for _, group in groupby(samples, itemgetter("prompt_id"))]
        write_jsonl(file, _scored(best, "judge", self.judge(), folder / row))
        return file

    def result(self, row: str) -> Row:
        """The figures of a row of the table."""
        file = self.responses(row)
        if not (stored := file.with_suffix(".json")).is_file():
            rows, diversity = read_jsonl(file), json.loads(self.script("run_diversity", str(file), "--json"))
            result: Row = {name: " ".join(f"{one[name]:.3f}" for one in rows) for name in ("reward", "judge")}
            result["diversity"] = diversity
            if row not in (PROMPTED, BEST_OF_8):  # they have the weights of SFT
                result["perplexity"] = perplexity(self.model(row), self.dialogues())
            result["tokens"] = fmean(len(one["response_tokens"]) for one in rows)
            result["cut off"] = fmean(one["finish_reason"] == "length" for one in rows)
            result["repeating"] = fmean(repeats_itself(one["response"]) for one in rows)
            if row in RUNS:
                summary = _read(self.folder / row / "summary.json")
                result |= {"minutes": summary["seconds"]["total"] / 60, "iterations": summary["num_iterations"]}
                result |= _read(self.folder / f"{row}-time.json")
            write_json(stored, result)
        return _read(stored)

    def reading(self, row: str) -> str:
        """Count the verdicts on a blind sheet that pairs a row's responses with those of SFT with advice.

        The sheet starts empty. One table groups the pairs by their lengths, and one by the reward model's choice.
        """
        if not (sheet := self.held_out / "blind" / f"{row}.csv").is_file():
            name = "itself" if row == PROMPTED else row
            rivals = _scored(self.rival(row), "reward", self.reward(), self.held_out / f"rival-of-{row}")
            pairs = {PROMPTED: rivals, name: read_jsonl(self.responses(row))}
            for rival, own in zip(*pairs.values(), strict=True):
                shorter, longer = sorted(len(one["response"]) for one in (rival, own))
                rival["columns"] = {
                    "lengths": "similar" if longer <= SIMILAR * shorter else "different",
                    "reward": f"prefers {name if own['reward'] > rival['reward'] else PROMPTED}",
                }
            samples = {name: [*map(Sample.from_json, rows)] for name, rows in pairs.items()}
            write_sheet(sheet, samples, seed=ROWS.index(row))
        return "\n".join(count_verdicts(sheet, group_by=column) for column in ("lengths", "reward"))

    def rankings(self, part: str) -> dict[str, str]:
        """Rank the pairs of a held-out part by each scorer and by length. A 1 says that the chosen response won."""
        won = {}
        for name, model in zip(SCORERS, (self.reward, self.judge), strict=True):
            if not (file := self.folder / f"pairs/{part}-{name}.jsonl").is_file():
                flags = [f"--dataset_path=data/{part}.jsonl", f"--reward={model()}", f"--output_file={file}"]
                raft(self.folder, "score", *flags)
            pairs = read_jsonl(file)
            won[name] = [pair["chosen_score"] > pair["rejected_score"] for pair in pairs]
        won[LONGER] = [len(pair["chosen"]) > len(pair["rejected"]) for pair in pairs]
        return {name: "".join(str(int(one)) for one in ranked) for name, ranked in won.items()}


def _read(file: Path) -> Row:
    return dict(json.loads(file.read_text(encoding="utf-8")))


def _prompt(tokenizer: Any, chat: Sequence[Row]) -> list[int]:
    return list(tokenizer.apply_chat_template(chat[:-1], add_generation_prompt=True, return_dict=False))


def _scored(rows: Sequence[Row], name: str, model: Path, scratch: Path) -> list[Row]:
    """Add the score of a reward model to each row."""
    write_jsonl(scratch / "texts.jsonl", rows)
    raft(scratch, "score", "--dataset_path=texts.jsonl", f"--reward={model}", "--output_file=scores.jsonl")
    return [row | {name: one["score"]} for row, one in zip(rows, read_jsonl(scratch / "scores.jsonl"), strict=True)]


@torch.no_grad()
def perplexity(path: Path | str, chats: Sequence[Sequence[Row]]) -> float:
    """Compute the perplexity of the first 128 tokens of the chosen responses, with transformers alone."""
    tokenizer = AutoTokenizer.from_pretrained(path)
    model, losses = AutoModelForCausalLM.from_pretrained(path, dtype=torch.bfloat16).float().eval(), []
    for chat in chats:
        response = tokenizer.encode(chat[-1]["content"], add_special_tokens=False)[:MAX_RESPONSE]
        logits = model(torch.tensor([_prompt(tokenizer, chat) + response[:-1]]), logits_to_keep=len(response)).logits
        losses += torch.nn.functional.cross_entropy(logits[0], torch.tensor(response), reduction="none").tolist()
    return exp(fmean(losses))


def print_results(results: dict[str, Row]) -> None:
    """Print the table, whose scores are gains over the SFT model, and RAFT's lead over its rivals."""

    def scores(name: str, *rows: str) -> list[list[float]]:
        return [[*map(float, results[row][name].split())] for row in rows]

    def lead(rows: Sequence[str], rival: str) -> list[str]:
        return [difference(scores(name, *rows), scores(name, rival), scale=1, form="+.2f") for name in SCORERS]

    columns = ("perplexity", "MSTTR", "distinct-2", "repeating", "tokens", "minutes")
    lines: list[Sequence[str]] = [("model", *SCORERS, *columns)]
    for row, found in results.items():
        gains = [f"{fmean(*scores(name, row)):.2f}" for name in SCORERS] if row == SFT else lead([row], SFT)
        fit = f"{found['perplexity']:.2f}" if "perplexity" in found else ""
        variety = (f"{found['diversity'][name] or float('nan'):.3f}" for name in ("msttr-100", "distinct-2"))
        time = "{minutes:.0f} ({processor minutes:.0f} of the processor), {iterations} iterations"
        texts = f"{found['repeating']:.0%}", f"{found['tokens']:.0f}"
        lines.append((row, *gains, fit, *variety, *texts, time.format(**found) if row in RUNS else ""))
    print_table(*lines)
    if local := [row for row in results if row.startswith("local")]:
        print()
        rivals = (row for row in results if row not in local)
        print_table(("RAFT local minus", *SCORERS), *((rival, *lead(local, rival)) for rival in rivals))


def print_rankings(rankings: dict[str, dict[str, str]]) -> None:
    """Print each scorer's accuracy on the pairs of each part and of all, and its lead over the longer response."""
    pooled = {name: "".join(won[name] for won in rankings.values()) for name in (*SCORERS, LONGER)}
    lines: list[Sequence[str]] = [("pairs", "ranked by", "accuracy", "points above length")]
    for part, won in (rankings | {"all": pooled}).items():
        for name, ranked in won.items():
            lead = "" if name == LONGER else difference(bits([ranked]), bits([won[LONGER]]))
            lines.append((f"{part}, {len(ranked)}", name, f"{bits([ranked]).mean():.1%}", lead))
    print_table(*lines)


def _prepare(folder: Path, settings: Row, data: Path) -> None:
    """Store the settings and the data. Once a stage has started in the folder, refuse a change of either."""
    divided = split(data)
    parts = {folder / f"data/{part}.jsonl": rows for part, rows in (divided | shares(divided["train"])).items()}
    stored = folder / "settings.json"
    has_runs = any((folder / name).is_dir() for name in (SFT, *SCORERS, *RUNS))
    if has_runs and stored.is_file() and _read(stored) != settings:
        raise UserError(f"{folder} has runs with {_read(stored)}; choose another --runs_dir")
    if has_runs and any(not file.is_file() or read_jsonl(file) != rows for file, rows in parts.items()):
        raise UserError(f"{folder} has runs on other data than {data}; choose another --runs_dir")
    write_json(stored, settings)
    for file, rows in parts.items():
        if not has_runs:
            write_jsonl(file, rows)


def main(arguments: Sequence[str] | None = None) -> None:
    """Make the missing rows, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--data", type=Path, required=True, help="has helpful-base.jsonl and helpful-base-test.jsonl")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--part", choices=("test", "validation"), default="test")
    parser.add_argument("--num_prompts", type=int, default=200)
    parser.add_argument("--minutes", type=float, default=30, help="of each alignment")
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--judge_model", default="cross-encoder/ms-marco-MiniLM-L6-v2")
    parser.add_argument("--runs_dir", type=Path, default=Path("output_models/paper"))
    parser.add_argument("--results_dir", type=Path, default=Path("benchmarks/results"))
    options = parser.parse_args(arguments)
    if Path(options.model).is_dir():  # the commands run in other folders
        options.model = str(Path(options.model).resolve())
    experiment = Experiment(options.runs_dir.resolve(), options)
    settings = {name: getattr(options, name) for name in ("model", "judge_model", "minutes")}
    try:
        _prepare(experiment.folder, settings, options.data)
    except UserError as error:
        parser.error(str(error))
    finished = [file.stem for file in experiment.held_out.glob("*.json")]
    results = {row: experiment.result(row) for row in ROWS if row in (SFT, *options.rows, *finished)}
    rankings = {part: experiment.rankings(part) for part in dict.fromkeys(("validation", options.part))}
    readings = {row: experiment.reading(row).splitlines() for row in results}
    record = {"settings": settings, "pairs": rankings, "rows": results, "read": readings}
    write_json(options.results_dir / f"paper-{experiment.held_out.name}.json", record)
    print_results(results)
    print()
    print_rankings(rankings)
    print(f"\nblind readings: enter A, B or tie in the sheets in {experiment.held_out / 'blind'}, and run this again")
    for lines in readings.values():
        print("", *lines, sep="\n")


if __name__ == "__main__":
    main()

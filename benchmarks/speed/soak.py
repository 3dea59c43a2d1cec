"""Do memory, open files, threads and processes stay flat over hundreds of iterations?

    python benchmarks/speed/soak.py

A tiny model first learns one episode by heart: it runs a program with the Python tool, and then answers with a function
and a query. RAFT then trains it against the code checker, the SQL checker and an LLM judge, which is a mock on the
loopback interface. Halfway through, the judge goes away for a while. The sandbox needs bubblewrap.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from statistics import mean, median
from typing import Any

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

import psutil
import torch
from transformers import AutoModelForCausalLM, LlamaConfig

import raft
from benchmarks.common import run_raft
from benchmarks.learning import print_table
from raft.core.progress import tqdm
from raft.data.chat.tool_calls import Call, schemas_of, with_calls
from raft.rollout.prompts import Prompt
from raft.rollout.samples import Sample
from raft.runs.files import write_jsonl

DATABASE = "CREATE TABLE t (a INT); INSERT INTO t VALUES (1), (2), (3), (4);"
TOOLS = "tool:python"
ALLOWED_GROWTH = {"memory in MB": 20, "open files": 2, "threads": 2, "processes": 1, "temporary files": 2}
"""Of the median, from the second fifth of the iterations to the last."""
USED = ("episodes/calls", "episodes/failed_calls", "reward/code_mean", "reward/sql_mean", "reward/llm_mean")


class Teacher:
    """Writes the episode that the model learns. Half of its functions and half of its queries are correct."""

    def sample(self, prompts: Sequence[Prompt], k: int, params: object, draw: object) -> list[Sample]:
        """Write the next turn of each conversation."""
        return [Sample(0, i, prompt, self._turn(prompt)) for i, prompt in enumerate(prompts) for _ in range(k)]

    def _turn(self, prompt: Prompt) -> str:
        if prompt.messages[-1]["role"] != "tool":
            (tool,) = schemas_of(prompt.messages)
            return with_calls("", [Call(tool["name"], dict.fromkeys(tool["parameters"]["properties"], "print(1)"))])
        value, bound = torch.randint(2, (2,)).tolist()
        return f"```python\nf = lambda: {value}\n```\n```sql\nSELECT a FROM t WHERE a > {bound}\n```"


class Judge(BaseHTTPRequestHandler):
    """A chat endpoint that scores by length."""

    def do_POST(self) -> None:
        """Answer any request."""
        size = len(self.rfile.read(int(self.headers["Content-Length"])))
        reply = json.dumps({"choices": [{"message": {"content": f"Score: {1 + size % 9}"}}]}).encode()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(reply)

    def log_message(self, *_: object) -> None:
        """Print nothing."""


def serve(port: int = 0) -> ThreadingHTTPServer:
    """Start the judge in a thread."""
    server = ThreadingHTTPServer(("127.0.0.1", port), Judge)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


def prepare(folder: Path, num_steps: int) -> None:
    """Write ``tasks.jsonl``, and teach a tiny model the episode: ``sft/final``."""
    from tests.conftest import build_model

    model, tasks, episodes = (str(folder / name) for name in ("model", "tasks.jsonl", "episodes.jsonl"))
    build_model(Path(model))
    config = LlamaConfig.from_pretrained(model, max_position_embeddings=2048, initializer_range=0.02)
    AutoModelForCausalLM.from_config(config).save_pretrained(model)
    task = {"tests": ["assert f() == 1"], "answer": "SELECT a FROM t WHERE a > 1", "database": DATABASE}
    write_jsonl(Path(tasks), ({"prompt": f"Task {number}"} | task for number in range(10, 50)))
    sampling = ("--dataset_path", tasks, "--tools", TOOLS, "--num_samples_per_prompt", "1", "--output_file", episodes)
    run_raft("sample", "--model_name_or_path", f"{__file__}:Teacher", *sampling)
    raft.sft(
        model_name_or_path=model, dataset_path=episodes, max_length=2048, max_steps=num_steps, num_train_epochs=999,
        per_device_train_batch_size=2, learning_rate=1e-2, dtype="fp32", output_dir=str(folder / "sft"),
    )  # fmt: skip


def in_use(run: Path) -> dict[str, float]:
    """Count what this process and its children hold. Temporary files include the run's journal and checkpoints."""
    process = psutil.Process()
    children = process.children(recursive=True)
    folders = (Path(tempfile.gettempdir()), run / "journal", run / "checkpoints")
    return {
        "memory in MB": sum(one.memory_info().rss for one in (process, *children)) / 1e6,
        "open files": process.num_fds(),
        "threads": process.num_threads(),
        "processes": 1 + len(children),
        "temporary files": sum(1 for folder in folders for _ in folder.rglob("*")),
    }


def soak(folder: Path, options: argparse.Namespace) -> list[dict[str, float]]:
    """Run RAFT, and return what is in use after each iteration, with the metrics in ``USED``."""
    server, rows = serve(), list[dict[str, float]]()
    bar = tqdm(total=options.num_iterations, unit="iteration", leave=False)

    def on_iteration(iteration: int, metrics: Mapping[str, Any]) -> None:
        rows.append(in_use(folder / "run") | {key: metrics[key] for key in USED})
        bar.update()
        if iteration == options.num_iterations // 2:
            server.shutdown()
            server.server_close()
            threading.Timer(options.away, serve, [server.server_port]).start()

    raft.align(
        model_name_or_path=str(folder / "sft/final"), dataset_path=str(folder / "tasks.jsonl"), tools=[TOOLS],
        reward=["rule:code", "rule:sql", f"llm=llm:http://127.0.0.1:{server.server_port}/v1,model=mock"],
        num_raft_iteration=options.num_iterations, raft_batch_size=1, num_samples_per_prompt=2, num_eval_prompts=2,
        eval_every_n_iterations=10, prompt_max_length=1024, output_max_length=250, temperature=0.7, learning_rate=1e-6,
        num_train_epochs=1, discard_wrong=False, dtype="fp32", write_in_background=True, save_every_n_iterations=10,
        output_dir=str(folder / "run"), on_iteration=on_iteration,
    )  # fmt: skip
    bar.close()
    return rows


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, print the table, and exit with 1 if anything grows."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--num_iterations", type=int, default=500, help="at least 5")
    parser.add_argument("--num_steps", type=int, default=200, help="of learning the episode")
    parser.add_argument("--away", type=float, default=20, help="seconds without the judge")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as name, open(Path(name, "log"), "w") as log, redirect_stdout(log):
        Path(name, "temporary").mkdir()
        tempfile.tempdir = str(Path(name, "temporary"))
        prepare(Path(name), options.num_steps)
        rows = soak(Path(name), options)
    fifths = [rows[len(rows) * i // 5 : len(rows) * (i + 1) // 5] for i in range(5)]
    medians = {key: [median(row[key] for row in fifth) for fifth in fifths] for key in ALLOWED_GROWTH}
    table = [(key, *(f"{value:.0f}" for value in values)) for key, values in medians.items()]
    print_table(("median in each fifth of the run", *"12345"), *table)
    print("means: " + ", ".join(f"{key} {mean(row[key] for row in rows):.2f}" for key in USED))
    if grown := [key for key, values in medians.items() if values[-1] - values[1] > ALLOWED_GROWTH[key]]:
        sys.exit(f"found growth in: {', '.join(grown)}")


if __name__ == "__main__":
    main()

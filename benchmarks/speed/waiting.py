"""Does an iteration wait for servers and tools, and does it repeat work? Each table compares within this run.

    python benchmarks/speed/waiting.py

The servers are mocks on the loopback interface. They answer one request at a time, and take as long as sampling does.
The rules of run format 3, which a resumed run of that format follows, give the figures to compare with.
"""

from __future__ import annotations

import argparse
import json
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.common import run_raft
from benchmarks.learning import print_table
from raft.core.versions import Since
from raft.data.chat.templates import ConversationTemplate
from raft.environments.agent import Agent
from raft.environments.config import ActingConfig
from raft.environments.episodes import acting
from raft.rewards.functions.registered import register
from raft.rollout.decoding.backend import NativeBackend
from raft.rollout.parameters import SamplingParams
from raft.rollout.prompts import Prompt
from raft.rollout.samplers.interface import Draw
from raft.rollout.samplers.model_sampler import LiveModel, ModelSampler, Running
from raft.runs.files import read_jsonl

SUMS = "--dataset_path raft:sums --num_raft_iteration 1 --num_eval_prompts 1 --kl_num_responses 0 --max_steps 1"
TURNS = 8


class Mock(BaseHTTPRequestHandler):
    """A scorer and a chat endpoint that need ``seconds`` for each text."""

    seconds, num_texts, busy = 0.0, 0, threading.Lock()

    def do_POST(self) -> None:
        """Answer any request."""
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        scores = [len(one["response"]) for one in body.get("candidates", ())]
        with Mock.busy:
            Mock.num_texts += len(scores)
            time.sleep(Mock.seconds * (len(scores) or "messages" in body))
        self.send_response(200)
        self.end_headers()
        choices = [{"message": {"content": "42"}, "finish_reason": "stop"}]
        self.wfile.write(json.dumps({"scores": scores, "choices": choices}).encode())

    do_GET = do_POST

    def log_message(self, *arguments: Any) -> None:
        """Print nothing."""


@contextmanager
def rules_of_format(version: int) -> Iterator[None]:
    """Switch the two rules that this benchmark is about, and no other."""
    applies, new = Since.applies, (Since.SCORED_ONCE, Since.EPISODES_IN_SLOTS)
    with patch.object(Since, "applies", lambda rule, *rest: version > 3 if rule in new else applies(rule, *rest)):
        yield


def iteration(flags: str, version: int = 4, seconds: float = 0.0) -> tuple[float, list[dict[str, Any]]]:
    """Run an iteration; return its seconds of sampling and scoring, and its samples."""
    Mock.seconds, Mock.num_texts = seconds, 0
    with TemporaryDirectory() as folder, rules_of_format(version):
        run_raft("align", *f"{SUMS} {flags} --use_lora --save_every_n_iterations 0 --output_dir {folder}/run".split())
        place = Path(folder, "run/iterations/0001")
        metrics = json.loads((place / "metrics.json").read_text(encoding="utf-8"))
        return metrics["seconds/sampling"] + metrics["seconds/scoring"], read_jsonl(place / "samples.jsonl")


def servers(options: argparse.Namespace, address: str) -> None:
    """Compare the seconds with a slow scorer and a slow teacher, with eight times as many responses as slots."""
    flags = f"--model_name_or_path {options.model} --output_max_length {options.num_tokens} --raft_batch_size "
    flags += f"{options.slots} --num_samples_per_prompt 8 --inference_batch_size_per_device {options.slots}"
    alone, samples = iteration(f"{flags} --reward {address}")
    rows = []
    for name, further, count in (
        ("a remote scorer", f"--reward {address}", len(samples)),
        ("a teacher", f"--reward rule:length,max=9 --candidates llm:{address},model=mock", options.slots),
    ):
        before, after = (iteration(f"{flags} {further}", version, alone / count)[0] for version in (3, 4))
        rows.append((name, f"{alone:.1f}", f"{before:.1f}", f"{after:.1f}", f"{after / before:.2f}"))
    print_table(("seconds with", "sampling alone", "one after the other", "side by side", "ratio"), *rows)
    counts = []
    for version in (3, 4):
        iteration(f"{flags} --reward {address} --temperature 0.5 --output_max_length 24", version)
        counts.append(Mock.num_texts)
    print(f"\nAt temperature 0.5, the scorer gets {counts[1]} texts instead of {counts[0]}.\n")


def episodes(options: argparse.Namespace, version: int, sleep: float) -> tuple[float, float]:
    """Play episodes of eight turns, the first of which sleeps in each reply.

    Returns:
        Encoded tokens, with padding and idle slots, per token of the conversations; and the seconds from the first
        reply until half of the episodes have ended.
    """
    encoded, times, embed = [0], list[tuple[float, bool]](), torch.nn.Embedding.forward

    def counting(layer: torch.nn.Embedding, tokens: torch.Tensor) -> torch.Tensor:
        encoded[0] += tokens.numel()
        return embed(layer, tokens)

    def reply(messages: list[Any], number: int) -> str | None:
        times.append((time.perf_counter(), is_last := sum(one["role"] == "assistant" for one in messages) == TURNS))
        time.sleep(0 if number else sleep)
        return None if is_last else f"Thank you. What is {number} + {len(messages)}?"

    template = ConversationTemplate(AutoTokenizer.from_pretrained(options.model))
    model = AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32).eval()
    live = LiveModel(Running(NativeBackend(template.tokenizer), options.slots), lambda: nullcontext(model), 10**6)
    sampler = acting(ModelSampler(template, live), Agent(ActingConfig(reply=register(reply), max_turns=TURNS)))
    asked = [({"role": "user", "content": f"What is {number} + 1?"},) for number in range(2 * options.slots)]
    prompts = [Prompt("", one, [], {"number": number}).encoded(template) for number, one in enumerate(asked)]
    params = SamplingParams(max_tokens=2 * options.num_tokens * TURNS, temperature=0.3, stop=(".",))
    with rules_of_format(version), patch.object(torch.nn.Embedding, "forward", counting):
        played = sampler.sample(prompts, 1, params, Draw())
    num_tokens = sum(len(one.prompt.tokens) + len(one.response_tokens) for one in played)
    ends = [when for when, is_last in times if is_last] or [times[-1][0]]
    return encoded[0] / num_tokens, ends[(len(ends) - 1) // 2] - times[0][0]


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--parts", nargs="+", default=["servers", "episodes"], choices=["servers", "episodes"])
    parser.add_argument("--slots", type=int, default=8)
    parser.add_argument("--num_tokens", type=int, default=24, help="of a response, at most")
    parser.add_argument("--sleep", type=float, default=5, help="seconds of each reply in one of the episodes")
    options = parser.parse_args(arguments)
    if "servers" in options.parts:
        with ThreadingHTTPServer(("127.0.0.1", 0), Mock) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            servers(options, f"http://127.0.0.1:{server.server_port}")
            server.shutdown()
    if "episodes" in options.parts:
        rows = []
        for name, version in (("in rounds", 3), ("in slots", 4)):
            quick, slow = (episodes(options, version, sleep) for sleep in (0, options.sleep))
            rows.append((name, *(f"{one[0]:.2f}" for one in (quick, slow)), f"{quick[1]:.1f}", f"{slow[1]:.1f}"))
        slow_one = "with a sleeping reply"
        print_table(("episodes", "encoded per token", slow_one, "seconds until half have ended", slow_one), *rows)


if __name__ == "__main__":
    main()

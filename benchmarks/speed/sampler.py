"""Tokens per second on a CPU: the built-in sampler, the matrix products of its decode steps, vLLM and llama.cpp.

    python benchmarks/speed/sampler.py
    .venv-vllm/bin/python benchmarks/speed/sampler.py --vllm eager compiled    # `bash tests/vllm.sh` installs it
    python benchmarks/speed/sampler.py --dtype bf16 --gguf bf16.gguf --num_tokens 48 512
    python benchmarks/speed/sampler.py --dialogues helpful-base.jsonl.gz --num_tokens 256 --slots 64

Each of 16 sums gets 8 responses of exactly 48 tokens, on one thread. Responses in dialogues end when the model ends
them. All rows take turns, and the best turn counts.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from itertools import islice
from multiprocessing import get_context
from pathlib import Path
from typing import Any
from urllib.request import urlopen

ROOT = Path(__file__).resolve().parents[2]
if str(ROOT) not in sys.path:  # run as a script
    sys.path.insert(0, str(ROOT))
os.environ.update(OMP_NUM_THREADS="1", THP_MEM_ALLOC_ENABLE="1")  # the second is what the raft command sets

import torch  # noqa: E402
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer  # noqa: E402

from benchmarks.learning import print_table  # noqa: E402
from raft.data.dialogues import parse_markup  # noqa: E402
from raft.data.files.values import iter_values  # noqa: E402
from raft.internals._half_weights import half_product  # noqa: E402
from raft.internals.of_torch import linear_with  # noqa: E402
from raft.models.kv_cache import cache_bytes  # noqa: E402
from raft.rollout.decoding.backend import NativeBackend  # noqa: E402
from raft.rollout.decoding.rollout import rollout  # noqa: E402
from raft.rollout.parameters import SamplingParams  # noqa: E402

OWN, PRODUCTS = "the built-in sampler", "the decode steps' matrix products alone"
DTYPES = {"fp32": "float32", "bf16": "bfloat16"}
VLLM = {"eager": {"enforce_eager": True}, "compiled": {"enforce_eager": False}}
Row = Callable[[int], int]  # samples responses of up to that many tokens, and counts their tokens
_engines: list[Any] = []  # of a process of vLLM


@dataclass(frozen=True)
class Work:
    """Prompts, the number of responses to each, whether these may end early, and how many are decoded together."""

    prompts: list[list[int]]
    k: int
    may_end: bool
    slots: int

    def __len__(self) -> int:
        return self.k * len(self.prompts)


def load_work(tokenizer: Any, dialogues: str | None, num_prompts: int, k: int, slots: int | None = None) -> Work:
    """Take the first sums, or the first dialogues of a file of HH-RLHF."""
    chats: Iterator[Any]
    rows: Iterator[Any] = (row for _, row in iter_values(dialogues or str(ROOT / "data/arithmetic/held_out.jsonl")))
    if dialogues:
        chats = ((parse_markup(row["chosen"]) or [])[:-1] for row in rows)
    else:
        chats = ([{"role": "user", "content": row["prompt"]}] for row in rows)
    prompts = (tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False) for chat in chats)
    ordered = sorted(islice(prompts, num_prompts), key=len, reverse=True)  # as in a run
    return Work(ordered, k, bool(dialogues), min(slots or sys.maxsize, k * len(ordered)))


def built_in(model: Any, tokenizer: Any, work: Work, *, merges: bool = False) -> Row:
    """Sample as an iteration does, which includes packing the weights and encoding the prompts."""
    backend = NativeBackend(tokenizer, merges=merges)
    options: dict[str, Any] = {"num_samples": work.k, "rollout_batch_size": work.slots, "may_stream": True}

    def sample(length: int) -> int:
        params = SamplingParams(max_tokens=length, min_tokens=0 if work.may_end else length)
        with backend.sampling_from(nullcontext(model)):
            found = rollout(backend, work.prompts, sampling=params, seed=0, iteration=1, **options)
        return sum(len(one.tokens) for one in found)

    return sample


def with_adapter(model: Any) -> Any:
    """Copy the model, and add the adapter of ``--use_lora``."""
    from peft import LoraConfig, get_peft_model

    return get_peft_model(deepcopy(model), LoraConfig(r=16, target_modules="all-linear")).eval()


def products(model: Any, num_rows: int) -> Row:
    """Multiply by every linear layer's weights once for each token but the first, which the prefill gives."""
    layers = [one for one in model.modules() if isinstance(one, torch.nn.Linear)]
    inputs = {one.in_features: torch.randn(num_rows, one.in_features, dtype=model.dtype) for one in layers}
    linears = [half_product(one.weight, None) or linear_with(one.weight.detach(), None) for one in layers]
    pairs = [(linear, inputs[one.in_features]) for linear, one in zip(linears, layers, strict=True)]

    def multiply(length: int) -> int:
        for linear, rows in pairs * (length - 1):
            linear(rows)
        return num_rows * length

    return multiply


@contextmanager
def vllm(name: str, settings: dict[str, Any], work: Work) -> Iterator[Row]:
    """Start vLLM in a process of its own."""
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        pool.submit(_start_vllm, name, settings, work.slots).result()
        yield lambda length: pool.submit(_ask_vllm, work, length).result()


def _start_vllm(name: str, settings: dict[str, Any], num_rows: int) -> None:
    os.environ.update(VLLM_ENABLE_V1_MULTIPROCESSING="0", VLLM_LOGGING_LEVEL="ERROR", VLLM_NO_USAGE_STATS="1")
    config = AutoConfig.from_pretrained(name)
    needed = num_rows * cache_bytes(config, settings["max_model_len"], getattr(torch, settings["dtype"]))
    os.environ.update(VLLM_CPU_OMP_THREADS_BIND="nobind", VLLM_CPU_KVCACHE_SPACE=str(1 + needed // 2**30))
    from vllm import LLM

    options = {"max_num_seqs": num_rows, "enable_prefix_caching": True, "block_size": 32}
    _engines.append(LLM(name, distributed_executor_backend="uni", **options, **settings))
    torch.set_num_threads(1)


def _ask_vllm(work: Work, length: int) -> int:
    from vllm import SamplingParams as Params

    _engines[0].reset_prefix_cache()  # an iteration has new weights
    params = Params(n=work.k, max_tokens=length, ignore_eos=not work.may_end, detokenize=False)
    found = _engines[0].generate([{"prompt_token_ids": one} for one in work.prompts], params, use_tqdm=False)
    return sum(len(one.token_ids) for request in found for one in request.outputs)


@contextmanager
def llama_cpp(gguf: str, work: Work, width: int) -> Iterator[Row]:
    """Start ``llama-server`` with slots of ``width`` tokens."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    address, slots = f"http://127.0.0.1:{port}", work.slots
    flags = f"--host 127.0.0.1 --port {port} --parallel {slots} --ctx-size {slots * width} --threads 1 --cache-ram 0"

    def ask(length: int, prompt: list[int]) -> int:
        request = {"prompt": prompt, "n_cmpl": work.k, "n_predict": length}
        request |= {"ignore_eos": not work.may_end, "cache_prompt": False}
        request |= {"temperature": 1, "top_k": 0, "top_p": 1, "min_p": 0, "samplers": ["temperature"]}
        with urlopen(f"{address}/completion", json.dumps(request).encode()) as reply:
            answers = json.load(reply)
        return sum(one["tokens_predicted"] for one in (answers if work.k > 1 else [answers]))

    command = ["llama-server", "--model", gguf, *flags.split()]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as server, ThreadPoolExecutor(slots) as pool:
        try:
            while not _answers(f"{address}/health"):
                if server.poll() is not None:
                    raise RuntimeError(f"this has failed: {' '.join(command)}")
                time.sleep(0.2)
            yield lambda length: sum(pool.map(partial(ask, length), work.prompts))
        finally:
            server.kill()


def _answers(address: str) -> bool:
    try:
        urlopen(address).close()
    except OSError:
        return False
    return True


def fastest(rows: dict[str, Row], length: int, turns: int) -> dict[str, float]:
    """Let the rows take turns, and return the tokens per second of each one's best turn."""
    speeds = dict.fromkeys(rows, 0.0)
    for name in [*rows] * turns:
        start = time.perf_counter()
        speed = rows[name](length) / (time.perf_counter() - start)
        speeds[name] = max(speeds[name], speed)
        print(f"{name}, {length} tokens: {speed:.0f} tokens/s", file=sys.stderr)
    return speeds


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--vllm", nargs="*", default=[], choices=VLLM, help="settings of vLLM to compare with")
    parser.add_argument("--gguf", help="the model in the same dtype, for llama.cpp's llama-server")
    parser.add_argument("--lora", action="store_true", help="also sample from an adapter, merged and not")
    parser.add_argument("--dtype", choices=DTYPES, default="fp32")
    parser.add_argument("--num_tokens", type=int, nargs="+", default=[48])
    parser.add_argument("--num_prompts", type=int, default=16)
    parser.add_argument("--num_samples_per_prompt", type=int, default=8, help="an evaluation has 1")
    parser.add_argument("--dialogues", help="a file of HH-RLHF, in place of the sums")
    parser.add_argument("--slots", type=int, help="the most responses that are decoded together; by default, all")
    parser.add_argument("--turns", type=int, default=3)
    options = parser.parse_args(arguments)
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    model = AutoModelForCausalLM.from_pretrained(options.model, dtype=DTYPES[options.dtype]).eval()
    work = load_work(tokenizer, options.dialogues, options.num_prompts, options.num_samples_per_prompt, options.slots)
    width = max(map(len, work.prompts)) + max(options.num_tokens)
    with ExitStack() as stack:
        rows = {OWN: built_in(model, tokenizer, work), PRODUCTS: products(model, work.slots)}
        for name in options.vllm:
            settings = {**VLLM[name], "dtype": DTYPES[options.dtype], "max_model_len": width}
            rows[f"vLLM, {name}"] = stack.enter_context(vllm(options.model, settings, work))
        if options.gguf:
            rows["llama.cpp"] = stack.enter_context(llama_cpp(options.gguf, work, width + 1))
        if options.lora:
            adapted = with_adapter(model)
            rows[f"{OWN}, LoRA"] = built_in(adapted, tokenizer, work)
            rows[f"{OWN}, LoRA merged"] = built_in(adapted, tokenizer, work, merges=True)
        for row in rows.values():
            row(2)  # compiles kernels
        speeds = [fastest(rows, length, options.turns) for length in options.num_tokens]
    head = ("tokens/s, and relative to the first row", *(f"{length} new tokens" for length in options.num_tokens))
    print_table(head, *((name, *(f"{one[name]:.0f} ({one[name] / one[OWN]:.2f})" for one in speeds)) for name in rows))


if __name__ == "__main__":
    main()

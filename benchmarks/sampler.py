"""Tokens per second on a CPU: the built-in sampler, the matrix products of its decode steps alone, and vLLM.

    python benchmarks/sampler.py
    .venv-vllm/bin/python benchmarks/sampler.py --vllm eager compiled    # `bash tests/vllm.sh` installs it

Each of 16 sums gets 8 responses of exactly 48 tokens, on one thread. All rows take turns, and the best turn counts.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from multiprocessing import get_context
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
if str(ROOT) not in sys.path:  # run as a script
    sys.path.insert(0, str(ROOT))
os.environ.update(OMP_NUM_THREADS="1", THP_MEM_ALLOC_ENABLE="1")  # the second is what the raft command sets

import torch  # noqa: E402
from transformers import AutoModelForCausalLM, AutoTokenizer  # noqa: E402

from benchmarks.learning import print_table  # noqa: E402
from raft.internals.of_torch import pack, packed_linear  # noqa: E402
from raft.rollout.decoding.backend import NativeBackend  # noqa: E402
from raft.rollout.parameters import SamplingParams  # noqa: E402
from raft.runs.files import read_jsonl  # noqa: E402

K = 8
OWN, PRODUCTS = "the built-in sampler", "the decode steps' matrix products alone, packed"
VLLM: dict[str, dict[str, Any]] = {
    "eager": {"dtype": "float32", "enforce_eager": True},
    "compiled": {"dtype": "float32", "enforce_eager": False},
    "eager-bf16": {"dtype": "bfloat16", "enforce_eager": True},
    "compiled-bf16": {"dtype": "bfloat16", "enforce_eager": False},
}
Prompts = list[list[int]]
Row = Callable[[int], object]  # does the work for responses of that many tokens
_engines: list[Any] = []  # of a process of vLLM


def built_in(model: Any, tokenizer: Any, prompts: Prompts) -> Row:
    """Sample as an iteration does, which includes packing the weights and encoding the prompts."""
    backend, numbers = NativeBackend(tokenizer), range(K * len(prompts))

    def sample(length: int) -> None:
        params = SamplingParams(max_tokens=length, min_tokens=length)
        with backend.sampling_from(nullcontext(model)):
            backend.generate(prompts, [i // K for i in numbers], [[i] for i in numbers], params)

    return sample


def products(model: Any, num_rows: int) -> Row:
    """Multiply by every linear layer's weights once for each token but the first, which the prefill gives."""
    layers = [one for one in model.modules() if isinstance(one, torch.nn.Linear)]
    inputs = {one.in_features: torch.randn(num_rows, one.in_features) for one in layers}
    pairs = [(inputs[one.in_features], pack(one.weight)) for one in layers]

    def multiply(length: int) -> None:
        for pair in pairs * (length - 1):
            packed_linear(*pair)

    return multiply


@contextmanager
def vllm(name: str, setting: str, prompts: Prompts) -> Iterator[Row]:
    """Start vLLM in a process of its own."""
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        pool.submit(_start_vllm, name, setting, K * len(prompts)).result()
        yield lambda length: pool.submit(_ask_vllm, prompts, length).result()


def _start_vllm(name: str, setting: str, num_rows: int) -> None:
    os.environ.update(VLLM_ENABLE_V1_MULTIPROCESSING="0", VLLM_LOGGING_LEVEL="ERROR", VLLM_NO_USAGE_STATS="1")
    os.environ.update(VLLM_CPU_OMP_THREADS_BIND="nobind", VLLM_CPU_KVCACHE_SPACE="2")
    from vllm import LLM

    options = {"max_model_len": 256, "max_num_seqs": num_rows, "enable_prefix_caching": True, "block_size": 32}
    _engines.append(LLM(name, distributed_executor_backend="uni", **options, **VLLM[setting]))
    torch.set_num_threads(1)


def _ask_vllm(prompts: Prompts, length: int) -> None:
    from vllm import SamplingParams as Params

    _engines[0].reset_prefix_cache()  # an iteration has new weights
    params = Params(n=K, max_tokens=length, ignore_eos=True, detokenize=False)
    _engines[0].generate([{"prompt_token_ids": one} for one in prompts], params, use_tqdm=False)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--vllm", nargs="*", default=[], choices=VLLM, help="settings of vLLM to compare with")
    for name, default in (("num_prompts", 16), ("num_tokens", 48), ("turns", 3)):
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args(arguments)
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    model = AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32).eval()
    rows_of_sums = read_jsonl(ROOT / "data/arithmetic/held_out.jsonl")
    chats = [[{"role": "user", "content": row["prompt"]}] for row in rows_of_sums]
    prompts: Any = tokenizer.apply_chat_template(
        chats[: options.num_prompts], add_generation_prompt=True, return_dict=False
    )
    with ExitStack() as stack:
        rows = {f"vLLM, {one}": stack.enter_context(vllm(options.model, one, prompts)) for one in options.vllm}
        rows |= {OWN: built_in(model, tokenizer, prompts), PRODUCTS: products(model, K * len(prompts))}
        speeds: dict[str, list[float]] = {name: [] for name in rows}
        for row in rows.values():
            row(2)  # compiles kernels
        for name in [*rows] * options.turns:
            start = time.perf_counter()
            rows[name](options.num_tokens)
            speeds[name].append(K * len(prompts) * options.num_tokens / (time.perf_counter() - start))
            print(f"{name}: {speeds[name][-1]:.0f} tokens/s", file=sys.stderr)
    lines = ((name, f"{max(its):.0f}", f"{max(speeds[OWN]) / max(its):.2f}") for name, its in speeds.items())
    print_table(("", "tokens/s", "the built-in sampler's speed, as a multiple"), *lines)


if __name__ == "__main__":
    main()

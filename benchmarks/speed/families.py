"""Compare the cost of sampling with windows, hybrids and adapted experts to that of Llama and ``generate``.

    python benchmarks/speed/families.py

The models are random, with four layers. Tokens are counted exactly, and seconds are those of the CPU.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import torch
from tokenizers.pre_tokenizers import ByteLevel
from transformers import AutoConfig, AutoModelForCausalLM, GPT2Tokenizer

if (root := str(Path(__file__).resolve().parents[2])) not in sys.path:  # run as a script
    sys.path.insert(0, root)

from benchmarks.learning import print_table
from raft.core.config import LoraConfig
from raft.data.tokens.batching import pad_left
from raft.models.lora import adapt
from raft.rollout.decoding.backend import NativeBackend
from raft.rollout.parameters import SamplingParams

NUM_RESPONSES, NUM_NEW_TOKENS = 4, 16
FULL = "full_attention"
LINEAR = {"linear_num_key_heads": 4, "linear_num_value_heads": 8, "linear_key_head_dim": 32}
FAMILIES: dict[str, tuple[str, dict[str, Any]]] = {
    "Llama": ("llama", {}),
    "Mistral, window 4,096": ("mistral", {"sliding_window": 4096}),
    "Gemma 3, window 128": ("gemma3_text", {"sliding_window": 128, "layer_types": ["sliding_attention", FULL] * 2}),
    "Qwen3.5": ("qwen3_5_text", LINEAR | {"linear_value_head_dim": 32, "layer_types": ["linear_attention", FULL] * 2}),
    "LFM2": ("lfm2", {"layer_types": ["conv", FULL] * 2}),
}
MIXTURE = {"num_experts": 32, "num_experts_per_tok": 2, "moe_intermediate_size": 256}
Prompts = Sequence[Sequence[int]]


def random_model(kind: str, **settings: Any) -> Any:
    """Build a model of width 256 for a vocabulary of bytes."""
    sizes = {"hidden_size": 256, "intermediate_size": 512, "num_hidden_layers": 4, "vocab_size": 257, "head_dim": 32}
    sizes |= {"num_attention_heads": 8, "num_key_value_heads": 2, "max_position_embeddings": 8192}
    sizes |= {"pad_token_id": 256, "bos_token_id": 256, "eos_token_id": 256}
    torch.manual_seed(0)
    auto: Any = AutoModelForCausalLM
    return auto.from_config(AutoConfig.for_model(kind, **sizes, **settings)).eval()


def sample(model: Any, prompts: Prompts, *, merges: bool = False) -> None:
    """Sample as a run does."""
    tokenizer = GPT2Tokenizer(vocab={byte: i for i, byte in enumerate(sorted(ByteLevel.alphabet()))}, merges=[])
    tokenizer.pad_token = tokenizer.eos_token
    backend = NativeBackend(tokenizer, merges_experts=merges)
    rows = [number for number in range(len(prompts)) for _ in range(NUM_RESPONSES)]
    sampling = SamplingParams(temperature=1.0, max_tokens=NUM_NEW_TOKENS, min_tokens=NUM_NEW_TOKENS)
    with backend.sampling_from(nullcontext(model)):
        backend.generate(prompts, rows, [[number] for number in range(len(rows))], sampling)


def generate(model: Any, prompts: Prompts) -> None:
    """Sample with transformers."""
    ids, mask = pad_left(prompts, 256)
    lengths = {"min_new_tokens": NUM_NEW_TOKENS, "max_new_tokens": NUM_NEW_TOKENS}
    model.generate(input_ids=ids, attention_mask=mask, do_sample=True, num_return_sequences=NUM_RESPONSES, **lengths)


@torch.no_grad()
def cost(model: Any, work: Callable[[], None], *, repeats: int = 3) -> tuple[int, float]:
    """Return the tokens that the last repetition reads, which makes no self-tests, and the seconds of the fastest."""
    counts, seconds = list[int](), list[float]()
    with model.get_input_embeddings().register_forward_pre_hook(lambda _, ids: counts.append(ids[0].numel())):
        for _ in range(repeats):
            counts.clear()
            start = time.process_time()
            work()
            seconds.append(time.process_time() - start)
    return sum(counts), min(seconds)


def compare_families(prompts: Prompts) -> None:
    """Print the cost of each family."""
    rows = []
    for name, (kind, settings) in FAMILIES.items():
        model = random_model(kind, **settings)
        ours = cost(model, partial(sample, model, prompts))
        theirs = cost(model, partial(generate, model, prompts), repeats=1)
        rows.append((name, f"{ours[0]:,}", f"{ours[1]:.1f}", f"{theirs[0]:,}", f"{theirs[1]:.1f}"))
    print_table(("model", "tokens read", "seconds", "tokens of `generate`", "its seconds"), *rows)


def compare_adapters(prompts: Prompts) -> None:
    """Print the time of a mixture with an adapter on its experts, as a multiple of that without any."""
    model = random_model("qwen3_moe", **MIXTURE)
    plain = cost(model, partial(sample, model, prompts))[1]
    model = adapt(model, LoraConfig(use_lora=True, lora_target_modules=["experts"]), task="CAUSAL_LM").eval()
    times = [cost(model, partial(sample, model, prompts, merges=merges))[1] / plain for merges in (True, False)]
    print(f"with an adapter on the experts: {times[0]:.2f} times as long, and {times[1]:.2f} without the merged copy")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run both comparisons."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--num_prompts", type=int, default=16)
    parser.add_argument("--num_common_tokens", type=int, default=1000)
    options = parser.parse_args(arguments)
    own = [[(31 * number + i) % 256 for i in range(20 + number)] for number in range(options.num_prompts)]
    compare_families([[i % 251 for i in range(options.num_common_tokens)] + tokens for tokens in own])
    compare_adapters(own)


if __name__ == "__main__":
    main()

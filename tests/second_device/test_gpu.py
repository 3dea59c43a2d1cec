"""Tests that need a GPU: RAFT_TEST_GPU=1 python -m pytest tests/second_device/test_gpu.py"""

import json
import math
from collections import ChainMap
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch

from raft.cli import main as cli
from raft.core.config import LoraConfig, ModelConfig, TrainingConfig
from raft.data.tokens.batching import collate
from raft.data.tokens.token_rows import TokenRow
from raft.engine.build import build_policy
from raft.engine.engine import Engine
from raft.engine.losses import next_token_loss
from raft.rewards.models.reward_model import load_reward_model
from raft.rewards.source import Candidate
from raft.rollout.decoding.native_backend import NativeBackend
from raft.rollout.generation import SamplingParams, uniforms_of
from tests.conftest import build_tokenizer

pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU, or RAFT_TEST_GPU is not 1")


@pytest.fixture(scope="module")
def wide_model(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A random two-layer Llama with the common head size 64, so that it uses the common kernels."""
    from transformers import LlamaConfig, LlamaForCausalLM

    directory = tmp_path_factory.mktemp("models") / "wide"
    tokenizer = build_tokenizer(directory)
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=len(tokenizer), hidden_size=256, intermediate_size=512, num_hidden_layers=2,
        num_attention_heads=4, num_key_value_heads=2, max_position_embeddings=1024, initializer_range=0.1,
        bos_token_id=tokenizer.bos_token_id, eos_token_id=tokenizer.eos_token_id, pad_token_id=0,
    )  # fmt: skip
    LlamaForCausalLM(config).save_pretrained(directory)
    return str(directory)


def build_engine(model: str, *, use_lora: bool) -> Engine:
    settings = ModelConfig(model_name_or_path=model, dtype="bf16")
    return build_policy(settings, LoraConfig(use_lora=use_lora), TrainingConfig(), seed=0, total_steps=9)


def row(num_prompt: int, num_response: int) -> TokenRow:
    ids = [3 + (7 * i) % 300 for i in range(num_prompt + num_response)]
    return TokenRow(ids, [False] * num_prompt + [True] * num_response)


@pytest.mark.parametrize("use_lora", [False, True])
@pytest.mark.parametrize("width", [64, 100, 192, 256, 448])
def test_gradients_of_padded_rows_are_finite_at_every_width(wide_model: str, width: int, use_lora: bool) -> None:
    # cuDNN's attention returns NaN for left padding at 64, 192, 448, ... tokens.
    engine = build_engine(wide_model, use_lora=use_lora)
    batch = collate([row(width - 20, 20), row(10, 12), row(30, 20)], 0)
    assert batch.input_ids.shape[1] == width
    assert (batch.attention_mask == 0)[:, 0].tolist() == [False, True, True]
    metrics = engine.train_step([batch], next_token_loss)
    assert math.isfinite(metrics["grad_norm"])
    assert metrics["grad_norm"] > 0


@pytest.mark.parametrize("window", [None, 12])
@pytest.mark.parametrize("num_slots", [160, 48], ids=["batch", "stream"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@torch.no_grad()
def test_graphs_draw_the_tokens_of_a_plain_pass(wide_model, dtype, num_slots, window, capsys) -> None:
    from transformers import AutoTokenizer, MistralForCausalLM

    tokenizer = AutoTokenizer.from_pretrained(wide_model)
    model = MistralForCausalLM.from_pretrained(wide_model, dtype=dtype, sliding_window=window).cuda().eval()
    prompts = [list(range(5, 5 + n)) for n in (3, 17, 300, 9) for _ in range(40)]
    keys, sampling = [[i] for i in range(160)], SamplingParams(max_tokens=40, max_tokens_from=1, temperature=0.7)
    backend = NativeBackend(tokenizer)
    with backend.sampling_from(nullcontext(model)):
        assert backend.streams()
        responses = ChainMap(*backend.stream(prompts, keys, sampling, {}, num_slots))
        assert responses == ChainMap(*backend.stream(prompts, keys, sampling, {}, num_slots))
    assert model.raft_has_graphs
    assert "CUDA graphs disabled" not in capsys.readouterr().err

    misses = []  # how far each random number lies outside its token's part of the cumulative distribution
    for i, prompt in enumerate(prompts):
        tokens = torch.tensor(responses[i].tokens, device="cuda")
        logits = model(torch.tensor([prompt + responses[i].tokens], device="cuda")).logits[0, len(prompt) - 1 : -1]
        probabilities = (logits.float() / 0.7).softmax(-1)
        end = probabilities.cumsum(-1).gather(1, tokens[:, None])[:, 0]
        start = end - probabilities.gather(1, tokens[:, None])[:, 0]
        numbers = torch.from_numpy(uniforms_of(keys[i], sampling))[: len(tokens)].cuda()
        misses.append((numbers - numbers.clamp(start, end)).abs())
    assert torch.cat(misses).max() < (1e-4 if dtype == torch.float32 else 0.05)


def test_an_offloaded_reward_model_is_on_the_gpu_only_while_it_scores(tiny_reward_model: str) -> None:
    model = load_reward_model(tiny_reward_model, base=None, dtype="fp32", batch_size=2)
    asked = ({"role": "user", "content": "Hello"},)
    candidates = [Candidate(asked, text) for text in ("Hi", "Bread needs flour.", "No.")]
    scores = model.score(candidates, name="before")
    model.offload()
    for name in ("once", "again"):
        assert {parameter.device.type for parameter in model.model.parameters()} == {"cpu"}
        assert model.score(candidates, name=name) == pytest.approx(scores, abs=1e-6)


def run(name: str, directory: Path, *flags: Any) -> Path:
    assert cli.main([name, "--dtype", "bf16", "--output_dir", str(directory), *map(str, flags)]) == 0
    return directory


@pytest.mark.parametrize("extra", [[], ["--use_lora", "--kl_coefficient", "0.1"]], ids=["full", "lora"])
def test_a_run_is_reproducible(wide_model: str, prompts: str, tmp_path: Path, extra: list[str]) -> None:
    flags = ["--model_name_or_path", wide_model, "--dataset_path", prompts, "--eval_dataset_path", prompts]
    flags += ["--reward", "rule:length,min=20", "--raft_batch_size", 8, "--num_samples_per_prompt", 4]
    flags += ["--num_raft_iteration", 2, "--output_max_length", 24, "--learning_rate", 1e-3, *extra]
    one, other = run("align", tmp_path / "one", *flags), run("align", tmp_path / "other", *flags)
    for name in ("iterations/0001/samples.jsonl", "iterations/0002/samples.jsonl"):
        assert (one / name).read_text() == (other / name).read_text()
    metrics = [json.loads(line) for line in (one / "metrics.jsonl").read_text().splitlines()]
    norms = [row["train/grad_norm"] for row in metrics if "train/grad_norm" in row]
    assert norms
    assert all(map(math.isfinite, norms))

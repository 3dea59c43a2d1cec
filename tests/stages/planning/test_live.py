"""Memory of passes: by hand, and the same on the meta device as with real weights."""

import gc
from typing import Any

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from raft.core.config import LoraConfig, ModelConfig, TrainingConfig
from raft.core.errors import UserError
from raft.data.tokens.batching import Batch, collate, collate_packed
from raft.data.tokens.token_rows import TokenRow
from raft.engine.losses import next_token_loss
from raft.models.kv_cache import cache_bytes
from raft.models.lora import attach
from raft.rollout.generation import SamplingParams
from raft.stages.planning.estimate import Model, Pass, count_pass
from raft.stages.planning.meta_device import MMAP_THRESHOLD, LiveBytes, counting, language_model, score_model
from raft.stages.planning.passes import simulate_sampling


def batch(num_rows: int, length: int, num_targets: int) -> Batch:
    row = TokenRow([1] * length, [False] * (length - num_targets) + [True] * num_targets)
    return collate([row] * num_rows, 0)


def test_tensors_by_hand() -> None:
    with LiveBytes() as live:
        a = torch.zeros(10)  # 40
        b = a + 1  # 80
        del a  # 40
        c = b.view(2, 5)  # a view needs no memory
        d = c.double()  # 120
        del b, c, d
        gc.collect()
        torch.zeros(10)
    assert (live.peak, live.small_blocks) == (120, 0)


def test_on_a_cpu_small_freed_blocks_stay_with_the_process() -> None:
    for on_gpu, kept in ((False, 1000), (True, 0)):
        with counting(on_gpu=on_gpu) as live:
            for size in (MMAP_THRESHOLD, 1000, MMAP_THRESHOLD):
                torch.empty(size, dtype=torch.int8, device="meta")
        assert (live.peak, live.small_blocks) == (MMAP_THRESHOLD + kept, kept)


@pytest.fixture(scope="module")
def experts(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A tiny mixture of experts."""
    sizes = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2}
    sizes |= {"vocab_size": 60, "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 48}
    path = tmp_path_factory.mktemp("experts")
    AutoModelForCausalLM.from_config(AutoConfig.for_model("qwen3_moe", **sizes)).save_pretrained(path)
    return str(path)


@pytest.mark.parametrize("packs", [False, True])
@pytest.mark.parametrize("use_lora", [False, True])
@pytest.mark.parametrize("kind", ["tiny_model", "experts"])
def test_a_training_pass_needs_the_same_with_real_weights(
    kind: str, use_lora: bool, packs: bool, request: pytest.FixtureRequest
) -> None:
    name, lora = request.getfixturevalue(kind), LoraConfig(use_lora=use_lora)
    rows = [TokenRow([1] * length, [False] * 9 + [True] * (length - 9)) for length in (20, 18, 12)]
    texts = collate_packed(rows, sharing=False) if packs else collate(rows, 0)
    real: Any = AutoModelForCausalLM.from_pretrained(name)
    real = attach(real, lora, task="CAUSAL_LM") if use_lora else real
    with LiveBytes() as live:
        next_token_loss(real.train(), texts).loss.backward()
    policy = Model("policy", language_model(ModelConfig(name, dtype="fp32"), lora), TrainingConfig())
    planned = count_pass(Pass("training", "policy", texts, next_token_loss, trains=True), policy, on_gpu=not packs)
    assert planned.peak == pytest.approx(live.peak, rel=0.03)


@pytest.mark.parametrize("use_lora", [False, True])
def test_models_have_the_parameters_of_the_loaded_ones(tiny_model: str, use_lora: bool) -> None:
    lora = LoraConfig(use_lora=use_lora)
    planned = language_model(ModelConfig(tiny_model, dtype="bf16"), lora)
    real: Any = AutoModelForCausalLM.from_pretrained(tiny_model)
    real = attach(real, lora, task="CAUSAL_LM") if use_lora else real
    shapes = [[(n, p.shape, p.requires_grad) for n, p in model.named_parameters()] for model in (planned, real)]
    assert shapes[0] == shapes[1]
    assert {parameter.dtype for parameter in planned.parameters()} == {torch.bfloat16}


def test_a_reward_model_is_no_policy(tiny_reward_model: str) -> None:
    with pytest.raises(UserError, match=r"--model_name_or_path: got the reward model .* expected a language model"):
        language_model(ModelConfig(tiny_reward_model))


def test_a_reward_model_has_one_score(tiny_model: str) -> None:
    model = score_model(ModelConfig(tiny_model), LoraConfig())
    assert model.classifier.score.weight.shape[0] == 1


def test_gradients_stay_between_micro_batches_and_leave_at_once_under_zero_2(tiny_model: str, tmp_path: Any) -> None:
    (tmp_path / "zero2.json").write_text('{"zero_optimization": {"stage": 2}}')
    module = language_model(ModelConfig(tiny_model, dtype="fp32"), LoraConfig())
    gradients = 4 * Model("policy", module).num_parameters

    def peak(**options: Any) -> int:
        policy = Model("policy", module, TrainingConfig(**options))
        texts = batch(1, 3, 1)
        return count_pass(Pass("training", "policy", texts, next_token_loss, trains=True), policy, on_gpu=True).peak

    plain = peak()
    assert peak(gradient_accumulation_steps=2) > plain
    assert peak(deepspeed=str(tmp_path / "zero2.json")) < plain - gradients / 2


@pytest.mark.filterwarnings("ignore:`gradient_checkpointing_enable` is deprecated:FutureWarning")
def test_gradient_checkpointing_needs_less(tmp_path: Any) -> None:
    sizes = {"hidden_size": 8, "intermediate_size": 12, "num_hidden_layers": 6, "num_attention_heads": 2}
    AutoConfig.for_model("llama", vocab_size=10, **sizes).save_pretrained(tmp_path)
    peaks = []
    for checkpointing in (False, True):
        config = ModelConfig(str(tmp_path), dtype="fp32", gradient_checkpointing=checkpointing)
        policy = Model("policy", language_model(config, LoraConfig()), TrainingConfig())
        part = Pass("training", "policy", batch(4, 32, 8), next_token_loss, trains=True)
        peaks.append(count_pass(part, policy, on_gpu=True).peak)
    assert peaks[1] < 0.5 * peaks[0]


def test_sampling_has_a_kv_cache_for_every_response(tiny_model: str) -> None:
    policy = Model("policy", language_model(ModelConfig(tiny_model, dtype="fp32")))

    def peak(max_tokens: int) -> int:
        def forward(module: Any, prompts: Batch) -> None:
            simulate_sampling(module, prompts, num_responses=6, sampling=SamplingParams(max_tokens=max_tokens))

        return count_pass(Pass("sampling", "policy", batch(2, 5, 0), forward), policy, on_gpu=True).peak

    assert peak(107) - peak(7) == 6 * cache_bytes(policy.module.config, 100, torch.float32)

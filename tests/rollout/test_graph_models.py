"""Slots and CUDA graphs support only models with a usual KV cache, whose decode step reads nothing on the host."""

from typing import Any

import pytest
import torch
from transformers import (
    AutoModelForCausalLM,
    DeepseekV3Config,
    DeepseekV3ForCausalLM,
    FalconConfig,
    FalconForCausalLM,
    LlamaConfig,
    LlamaForCausalLM,
)

from raft.rollout.decoding.cuda_graphs import HostSyncs
from raft.rollout.decoding.decoders import has_usual_heads
from raft.rollout.decoding.slots import Slots, takes_slots
from tests.conftest import NEWER_TRANSFORMERS
from tests.families import build

SHAPE: dict[str, Any] = {"vocab_size": 32, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4}
LATENT = {"kv_lora_rank": 8, "q_lora_rank": 8, "qk_rope_head_dim": 4, "qk_nope_head_dim": 8, "v_head_dim": 8}
MODELS = {
    "llama": (LlamaForCausalLM, LlamaConfig(**SHAPE, intermediate_size=64, num_key_value_heads=2), True),
    "falcon, a query for all": (FalconForCausalLM, FalconConfig(**SHAPE, multi_query=True), NEWER_TRANSFORMERS),
    "falcon, alibi": (FalconForCausalLM, FalconConfig(**SHAPE, multi_query=False, alibi=True), False),
    "latent attention": (
        DeepseekV3ForCausalLM,
        DeepseekV3Config(**SHAPE, **LATENT, intermediate_size=64, num_key_value_heads=4, first_k_dense_replace=2),
        False,
    ),
}


@pytest.mark.parametrize("name", MODELS)
def test_only_models_with_the_usual_cache(name: str) -> None:
    kind, config, usual = MODELS[name]
    with torch.no_grad():
        cache = kind(config).eval()(input_ids=torch.tensor([[3, 4, 5]]), use_cache=True).past_key_values
    assert has_usual_heads(config, cache) is usual


@pytest.mark.parametrize("family", ["Llama", "Qwen3", "Mistral", "Gemma 3 (text)", "Phi-3", "GPT-2", "OPT"])
@torch.no_grad()
def test_a_step_in_slots_can_be_captured(family, tmp_path):
    build(family, tmp_path)
    model, syncs = AutoModelForCausalLM.from_pretrained(tmp_path).eval(), HostSyncs()
    assert takes_slots(model)
    model.register_forward_pre_hook(lambda *_: syncs.__enter__() and None)
    model.register_forward_hook(lambda *_: syncs.__exit__(None, None, None))
    Slots(model, 2, 8).step(torch.tensor([5, 6]), torch.tensor([0, 3]), torch.tensor([True, True]))
    assert syncs.found == []


def test_capped_attention_scores_rule_out_slots(tmp_path, capsys):
    build("Gemma 2", tmp_path)
    model = AutoModelForCausalLM.from_pretrained(tmp_path).eval()
    model.config._attn_implementation = "sdpa"  # in place of FlashAttention, which needs a GPU
    assert not takes_slots(model)
    assert "failed the test" not in capsys.readouterr().err

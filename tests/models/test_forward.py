"""Packing support: which models give packed documents the same logits as separate ones."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from transformers import (
    BloomConfig,
    BloomForCausalLM,
    FalconConfig,
    FalconForCausalLM,
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
    MambaConfig,
    MambaForCausalLM,
    MistralConfig,
    MistralForCausalLM,
    OPTConfig,
    OPTForCausalLM,
)

from raft.data.tokens.batching import collate
from raft.data.tokens.token_rows import pack, unpack
from raft.engine.losses import next_token_loss
from raft.models.forward import supports_packing
from tests.conftest import NEWER_TRANSFORMERS

SIZES: dict[str, Any] = {"vocab_size": 40, "hidden_size": 16, "num_hidden_layers": 2}
HEADS: dict[str, Any] = {"intermediate_size": 24, "num_attention_heads": 4, "num_key_value_heads": 2}
LARGE: dict[str, Any] = {"initializer_range": 0.2}  # so that attention matters
MAKE: dict[str, Callable[[], Any]] = {
    "llama": lambda: LlamaForCausalLM(LlamaConfig(**SIZES, **HEADS, **LARGE)),
    "mistral": lambda: MistralForCausalLM(MistralConfig(**SIZES, **HEADS, **LARGE, sliding_window=4)),
    "gpt2": lambda: GPT2LMHeadModel(
        GPT2Config(vocab_size=40, n_embd=16, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
    ),
    "opt": lambda: OPTForCausalLM(
        OPTConfig(**SIZES, ffn_dim=24, num_attention_heads=4, word_embed_proj_dim=16, init_std=0.2, dropout=0.0)
    ),
    "falcon": lambda: FalconForCausalLM(FalconConfig(**SIZES, **LARGE, num_attention_heads=4)),
    "bloom": lambda: BloomForCausalLM(BloomConfig(vocab_size=40, hidden_size=16, n_layer=2, n_head=2, **LARGE)),
    "mamba": lambda: MambaForCausalLM(MambaConfig(**SIZES)),
}
SUPPORTED = {"llama", "mistral", "gpt2"} | ({"opt", "falcon"} if NEWER_TRANSFORMERS else set())


@pytest.mark.parametrize("num_rows", [1, 2])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("name", MAKE)
def test_supported_models(name: str, dtype: torch.dtype, num_rows: int) -> None:
    torch.manual_seed(0)
    model = MAKE[name]().eval()
    assert supports_packing(model.to(dtype), num_rows=num_rows) is (name in SUPPORTED)


@pytest.mark.parametrize("name", ["llama", "opt", "falcon"])
def test_the_loss_of_packed_rows_equals_that_of_unpacked_rows_if_supported(name: str) -> None:
    torch.manual_seed(0)
    model = MAKE[name]()
    packed = pack([[5, 6, 7, 8, 9], [10, 11, 12, 13], [14, 15, 16], [17, 18]], 9)
    assert len(packed) == 2
    packed_loss, expected = (
        next_token_loss(model, collate(rows, pad_token_id=0)).loss.item() for rows in (packed, unpack(packed))
    )
    assert (abs(packed_loss - expected) < 1e-5 * expected) is (name in SUPPORTED)


def test_a_model_without_position_ids_does_not_support_packing() -> None:
    model: Any = MAKE["llama"]().eval()

    class Plain(torch.nn.Module):
        config, get_output_embeddings = model.config, model.get_output_embeddings

        def get_input_embeddings(self) -> Any:
            return model.get_input_embeddings()

        def forward(self, input_ids: torch.Tensor, use_cache: bool) -> Any:
            return model(input_ids=input_ids, use_cache=use_cache)

    assert not supports_packing(Plain(), num_rows=2)

    class Full(Plain):
        def forward(self, *arguments: Any, **options: Any) -> Any:
            raise torch.OutOfMemoryError("CUDA out of memory")

    with pytest.raises(torch.OutOfMemoryError):
        supports_packing(Full(), num_rows=2)


def test_a_model_with_nan_logits_does_not_support_packing() -> None:
    model = MAKE["llama"]().eval()
    model.get_output_embeddings().weight.data.fill_(float("nan"))
    assert not supports_packing(model, num_rows=2)

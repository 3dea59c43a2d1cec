"""Models with random weights, so that the checks download nothing."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import save_file
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from transformers import AutoModelForCausalLM, LlamaConfig, PreTrainedTokenizerFast

from raft.core.config import LoraConfig, ModelConfig, TrainingConfig
from raft.core.precision import resolve_dtype
from raft.engine.build import build_policy, load_trainable
from raft.engine.engine import Engine
from raft.internals.of_peft import lora_matrices
from raft.models.lora import merged_weights

EOS = 2


class Shape(NamedTuple):
    """The sizes of a Llama."""

    hidden_size: int
    num_hidden_layers: int
    num_attention_heads: int
    num_key_value_heads: int
    head_dim: int
    intermediate_size: int
    vocab_size: int
    tie_word_embeddings: bool

    def config(self, **settings: Any) -> LlamaConfig:
        """Build the configuration of transformers."""
        tokens = {"bos_token_id": 1, "eos_token_id": EOS, "pad_token_id": EOS}
        settings |= {"architectures": ["LlamaForCausalLM"], "max_position_embeddings": 8192}
        return LlamaConfig(**self._asdict(), **tokens, **settings)


SMALL = Shape(128, 2, 4, 2, 64, 128, 256, False)
"""Grouped heads of size 64 take the same kernels as those of published models."""


def random_model(shape: Shape, dtype: torch.dtype, device: torch.device, **settings: Any) -> Any:
    """Create a language model in eval mode, with the same weights on every rank."""
    torch.manual_seed(0)
    with torch.device(device):
        model = AutoModelForCausalLM.from_config(shape.config(**settings), dtype=dtype, attn_implementation="sdpa")
    return model.eval()


def number_tokenizer(vocab_size: int) -> PreTrainedTokenizerFast:
    """Create a tokenizer whose tokens are their own IDs."""
    words = WordLevel({str(i): i for i in range(vocab_size)}, unk_token="0")
    return PreTrainedTokenizerFast(tokenizer_object=Tokenizer(words), eos_token=str(EOS), pad_token=str(EOS))


def random_tokens(length: int, seed: int, vocab_size: int = SMALL.vocab_size) -> list[int]:
    """Draw token IDs other than the special ones."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(EOS + 1, vocab_size, (length,), generator=generator).tolist()


class Subject:
    """A small saved model, which a check loads as a run does and as its plain reference.

    Attributes:
        settings: its path, and the dtype that a run takes on this GPU.
    """

    def __init__(self, folder: Path) -> None:
        # With the usual small weights, attention would be nearly uniform and would hide wrong positions.
        model = random_model(SMALL, torch.bfloat16, torch.device("cpu"), initializer_range=0.1)
        # The model's own save_pretrained writes nothing on the ranks after the first, and each has its own folder.
        model.config.save_pretrained(folder)
        save_file(model.state_dict(), folder / "model.safetensors", metadata={"format": "pt"})
        self.tokenizer = number_tokenizer(SMALL.vocab_size)
        self.tokenizer.save_pretrained(folder)
        self.settings = ModelConfig(str(folder), dtype=resolve_dtype("auto"))

    def engine(
        self, training: TrainingConfig, settings: ModelConfig | None = None, lora: LoraConfig | None = None
    ) -> Engine:
        """Load the policy on the GPU."""
        return build_policy(settings or self.settings, lora or LoraConfig(), training, seed=0, total_steps=100)

    def reference(self, weights: dict[str, torch.Tensor] | None = None) -> Any:
        """Load the model with transformers only: on the CPU, in fp32, with eager attention."""
        path = self.settings.model_name_or_path
        model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32, attn_implementation="eager")
        if weights is not None:
            model.load_state_dict(weights)
        return model

    @torch.no_grad()
    def _adapted_reference(self, engine: Engine, lora: LoraConfig) -> Any:
        """Load the reference with an engine's adapter added to its weights, which the CPU quantises and restores."""
        on_cpu = load_trainable(self.settings, lora, seed=0)
        model = self.reference(dict(merged_weights(on_cpu, base_only=True)))
        for name, (down, up, scaling) in lora_matrices(engine.module).items():
            model.get_submodule(name).weight += scaling * up.cpu().float() @ down.cpu().float()
        return model


def weights_of(engine: Engine) -> dict[str, torch.Tensor]:
    """Copy the weights that the policy computes with to the host, in fp32."""
    with engine.generating() as module:
        return {name: weight.to("cpu", torch.float32, copy=True) for name, weight in module.named_parameters()}

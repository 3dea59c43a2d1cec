"""Build LoRA adapters that change the model, without training."""

from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch

from raft.core.config import LoraConfig, ModelConfig
from raft.data.chat.templates import ConversationTemplate
from raft.engine.export import export_module
from raft.models.auto import load_causal_lm, load_classifier
from raft.models.lora import attach
from raft.models.tokenizer import load_tokenizer
from raft.rewards.models.contract import RewardContract


def save_pretrained(
    module: torch.nn.Module, tokenizer: Any, directory: Path, *, base_model: str, card: str = ""
) -> None:
    """Export a module as a run does, without rounding its weights; of a PEFT model only the adapter."""
    export_module(module, nullcontext(False), tokenizer, directory, base_model, card)


def build_adapter(base: str, directory: Path, *, reward: bool = False, seed: int = 0) -> str:
    """Save a LoRA adapter (with head and contract for a reward model) that affects the output; return its path."""
    config = ModelConfig(model_name_or_path=base)
    tokenizer = load_tokenizer(config)
    torch.manual_seed(seed)
    model = load_classifier(config, num_labels=1) if reward else load_causal_lm(config)
    task, heads = ("SEQ_CLS", ["score"]) if reward else ("CAUSAL_LM", None)
    adapted = attach(model, LoraConfig(use_lora=True, lora_r=4, lora_alpha=16), task=task, modules_to_save=heads)
    for name, parameter in adapted.named_parameters():
        if "lora_B" in name or "modules_to_save" in name:
            torch.nn.init.normal_(parameter.data, std=0.2)  # peft initialises them to zero, which has no effect
    save_pretrained(adapted, tokenizer, directory, card="", base_model=base)
    if reward:
        template = ConversationTemplate(tokenizer).template
        contract = RewardContract(
            template=template,
            max_length=200,
            base_model=base,
            base_model_fingerprint=adapted.raft_base_fingerprint,
            accuracy=0.75,
            num_pairs=24,
            score_mean=0.5,
            score_std=1.5,
        )
        contract.save(directory)
    return str(directory)

"""Complete a model whose adapter was trained through ``AutoModelForCausalLM``, which drops the vision part."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from transformers import AutoModelForCausalLM

from raft.core.config import ModelConfig
from raft.models.classes import is_multimodal
from raft.models.lora import load_merged_config


def with_other_modalities(merged: Any, base: ModelConfig, load: Callable[[ModelConfig], Any]) -> Any:
    """Put a language model back into its vision-language base, if its adapter knew only the text part."""
    if is_multimodal(merged.config):
        return merged
    trust = base.trust_remote_code
    if not is_multimodal(load_merged_config(base.model_name_or_path, AutoModelForCausalLM, trust_remote_code=trust)):
        return merged
    whole = load(base)
    for name, weight in merged.get_decoder().named_parameters(remove_duplicate=False):
        owner, _, leaf = name.rpartition(".")
        setattr(whole.get_decoder().get_submodule(owner), leaf, weight)
    whole.set_input_embeddings(merged.get_input_embeddings())
    whole.set_output_embeddings(merged.get_output_embeddings())
    whole.generation_config = merged.generation_config
    whole.config.get_text_config().vocab_size = merged.config.vocab_size
    whole.config.tie_word_embeddings = merged.config.tie_word_embeddings
    whole.all_tied_weights_keys = whole.get_expanded_tied_weights_keys(all_submodels=True)
    return whole

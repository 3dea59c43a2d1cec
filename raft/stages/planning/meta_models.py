"""Build models on the meta device from config.json only. They have all shapes and dtypes, but take no memory."""

import json
import re
from collections.abc import Sequence
from contextlib import nullcontext
from copy import deepcopy
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from tokenizers.pre_tokenizers import ByteLevel
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, GPT2Tokenizer, LlamaConfig
from transformers.utils import is_flash_attn_2_available

from raft.core import hub
from raft.core.config import LoraConfig, ModelConfig
from raft.core.devices import resolve_dtype
from raft.core.errors import UserError
from raft.core.internals.of_transformers import import_remote_code, without_downloaded_kernels
from raft.engine.build import stored_16bit_dtype
from raft.models.adapter_loading import load_merged_config
from raft.models.adapter_settings import is_adapter, needs_merged_copy
from raft.models.auto import has_saved_score_head
from raft.models.classes import freeze_other_modalities, model_class
from raft.models.loading import DTYPES, attention_of, cast, fingerprint, is_stored_in_fp32, reward_model_error
from raft.models.lora import adapt
from raft.models.packed_attention import enable_checkpointing
from raft.models.pretrained import (
    MODEL_FLAG,
    check_model_available,
    check_not_adapter,
    refuse_architecture,
    refuse_attention,
)
from raft.models.quantization import BYTES_PER_WEIGHT, quantizable_layers
from raft.models.scoring import ScoringModel, cast_body, find_value_head, head_modules, output_layer, use_float32_head
from raft.models.shared_base import SharedBase
from raft.models.tokenizer import load_tokenizer
from raft.rewards.models.contract_resolution import require_classifier
from raft.runs.files import write_json
from raft.stages.planning.cache import remembered

_COPIES_TO_QUANTIZE = 4  # quantising holds this many fp32 copies of one layer's weights


def language_model(config: ModelConfig, lora: LoraConfig | None = None) -> Any:
    """A policy as its engine holds it; without ``lora``, a frozen one.

    Raises:
        UserError: for a reward model.
    """
    if has_saved_score_head(config):
        raise reward_model_error(MODEL_FLAG, config.model_name_or_path)
    return remembered(repr(("language model", config, lora)), lambda: _language_model(config, lora))


def _language_model(config: ModelConfig, lora: LoraConfig | None) -> Any:
    model = _prepare(_build(AutoModelForCausalLM, config), config, lora, task="CAUSAL_LM")
    model.raft_loading_bytes = _loading_bytes(model, config, lora or LoraConfig(use_lora=False))
    return model


def _loading_bytes(model: Any, config: ModelConfig, lora: LoraConfig) -> int:
    """Bound the host memory in which ``raft.engine.build`` loads a language model."""
    num_weights = sum(parameter.numel() for parameter in model.parameters())
    quantized_sizes = [layer.weight.numel() for _, layer in quantizable_layers(model)] if lora.bits else []
    # Add the quantised weights on top, because the allocator may not release the original weights' memory.
    quantising_bytes = _COPIES_TO_QUANTIZE * 4 * max(quantized_sizes, default=0) + int(
        BYTES_PER_WEIGHT.get(lora.bits, 0) * sum(quantized_sizes)
    )
    if resolve_dtype(config.dtype) == "bf16":
        loads_in_fp32 = is_adapter(config.model_name_or_path) or is_stored_in_fp32(config)
        return (4 if loads_in_fp32 else 2) * num_weights + quantising_bytes
    return 4 * num_weights - (2 * sum(quantized_sizes) if stored_16bit_dtype(config, lora) else 0) + quantising_bytes


def score_model(
    config: ModelConfig, lora: LoraConfig | None = None, *, base: str | None = None, flag: str = MODEL_FLAG
) -> ScoringModel:
    """A reward model or critic as its engine holds it; without ``lora``, a frozen one.

    Args:
        base: the base model of an adapter. None uses the base that the adapter names.
        flag: the flag that named the model, for error messages.

    Raises:
        UserError: if a frozen model is not a sequence classifier.
    """
    return remembered(repr(("score model", config, lora, base)), lambda: _score_model(config, lora, base, flag))


def _score_model(config: ModelConfig, lora: LoraConfig | None, base: str | None, flag: str) -> ScoringModel:
    name = config.model_name_or_path
    has_new_head = lora is not None or is_adapter(name) or find_value_head(name, flag) is not None
    settings = {"num_labels": 1, "pad_token_id": 0} if has_new_head else {}
    classifier = _build(AutoModelForSequenceClassification, config, base=base, flag=flag, **settings)
    if not has_new_head:
        require_classifier(classifier.config, where=f"{flag}: {config.model_name_or_path}")
    has_own_code = type(classifier).__module__.startswith("transformers_modules")
    if has_own_code and output_layer(classifier)[1] is None and classifier.base_model is not classifier:
        # A custom head may read token values, which meta tensors lack. The body takes nearly all the memory anyway.
        classifier.score = torch.nn.Linear(classifier.config.get_text_config().hidden_size, 1, device="meta")
    if lora is None:
        use_float32_head(classifier)
        cast_body(classifier, DTYPES[resolve_dtype(config.dtype)])
        return ScoringModel(classifier.requires_grad_(False))
    return ScoringModel(_prepare(classifier, config, lora, task="SEQ_CLS", modules_to_save=head_modules(classifier)))


def write_llama(shape: Sequence[str], model: ModelConfig, directory: str) -> None:
    """Write the configuration of a Llama from NAME=VALUE texts, and the tokenizer of ``model`` if that exists."""
    sizes: dict[str, Any] = {"max_position_embeddings": 1 << 20}
    for text in shape:
        name, _, value = text.partition("=")
        if not re.fullmatch(r"[1-9]\d*|true|false", value) or not hasattr(LlamaConfig(), name):
            raise UserError(f"--model_shape: got {text}, expected a size of a Llama, such as hidden_size=2048.")
        sizes[name] = json.loads(value)
    write_json(Path(directory, "config.json"), {"model_type": "llama", **sizes})
    try:
        check_model_available(model.model_name_or_path, MODEL_FLAG)
        tokenizer = load_tokenizer(model)
    except UserError:
        print(f"{model.model_name_or_path} has no tokenizer here: counting one token per byte")
        tokenizer = GPT2Tokenizer(vocab={byte: i for i, byte in enumerate(sorted(ByteLevel.alphabet()))}, merges=[])
    tokenizer.save_pretrained(directory)


def _build(
    auto_class: Any, config: ModelConfig, *, base: str | None = None, flag: str = MODEL_FLAG, **settings: Any
) -> Any:
    name, trust = config.model_name_or_path, config.trust_remote_code
    model_config = load_merged_config(name, auto_class, base=base, flag=flag, trust_remote_code=trust)
    attention = attention_of(config, model_config)
    if attention == "flash_attention_2" and not is_flash_attn_2_available():  # only the planning machine lacks it
        attention = "sdpa"
    model_config.update(settings)
    model_config.get_text_config().output_router_logits = False
    options: dict[str, Any] = {"attn_implementation": attention, "trust_remote_code": trust}
    with torch.device("meta"), without_downloaded_kernels(attention):
        try:
            build = model_class(auto_class, model_config).from_config
            return freeze_other_modalities(
                import_remote_code(lambda: build(model_config, dtype=torch.float32, **options))
            )
        except (ValueError, ImportError) as error:
            refuse_attention(error, attention, name)
            refuse_architecture(error, auto_class, name, flag)
            raise UserError(f"{flag}: could not load {name}: {error}") from error


def _prepare(model: Any, config: ModelConfig, lora: LoraConfig | None, **options: Any) -> Any:
    if lora is None:
        model.requires_grad_(False)
    elif lora.use_lora:
        if not needs_merged_copy(config.model_name_or_path, lora):  # the copy has the shape that is built here
            check_not_adapter(config, lora)
        with torch.device("meta"):
            model = adapt(model, lora, **options)
        for _, layer in quantizable_layers(model) if lora.bits else ():
            bytes_per_weight = DTYPES[resolve_dtype(config.dtype)].itemsize
            layer.weight.stored_numel = int(layer.weight.numel() * BYTES_PER_WEIGHT[lora.bits] / bytes_per_weight)  # type: ignore[attr-defined]
    if lora is not None and config.gradient_checkpointing:
        enable_checkpointing(model)
    return cast(model, DTYPES[resolve_dtype(config.dtype)])


# ----------------------------------------------------------------------------------------------------------------------
# Describe a LoRA policy's base model, so that a plan decides on sharing it by the same rules as a run.


def planned_base(config: ModelConfig, lora: LoraConfig) -> SharedBase:
    """Describe the policy's base. Without its weights on this machine, only its name identifies it."""
    policy, name = language_model(config, lora), config.model_name_or_path
    if lora.use_lora:
        policy.raft_base_bits = lora.bits
        policy.raft_base_fingerprint = remembered(("fingerprint", name), lambda: _stored_fingerprint(config))
    return SharedBase(policy, nullcontext, name, resolve_dtype(config.dtype))


def _stored_fingerprint(config: ModelConfig) -> str | None:
    """Fingerprint the memory-mapped weight files. Return None if a weight is missing from them or is quantised."""
    model: Any = deepcopy(language_model(config))
    try:
        for file in hub.folder_of(config.model_name_or_path).glob("model*.safetensors"):
            weights = load_file(file)
            for part in (model, model.base_model):  # the names in GPT-2's file lack the prefix
                part.load_state_dict(weights, strict=False, assign=True)
        return fingerprint(model)
    except RuntimeError, OSError, SafetensorError:  # a weight is still on the meta device, or is stored quantised
        return None

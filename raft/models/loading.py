"""Load and cast full models, and inspect their context length, attention and fingerprint."""

import hashlib
import re
from collections.abc import Collection
from contextlib import nullcontext
from functools import cache
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from torch import nn
from transformers import (
    AttentionInterface,
    AutoModelForCausalLM,
    GenerationMixin,
    PreTrainedModel,
    PreTrainedTokenizerBase,
)

from raft.core import hub
from raft.core.config import ModelConfig
from raft.core.errors import UserError
from raft.core.internals.of_deepspeed import shard_of
from raft.core.internals.of_transformers import (
    attention_name,
    avoid_quadratic_attention,
    drop_unused_conversions,
    has_attached_adapter,
    keep_grouped_experts,
    loads_sharded,
)
from raft.core.terminal import warn_once
from raft.functional.rounding import NUM_LANDMARKS, evenly_spaced, narrow
from raft.models.classes import freeze_other_modalities, has_lost_head, model_class
from raft.models.config_json import (
    describe_positions,
    trained_positions,
)
from raft.models.model_files import check_weights, main_dtype, shapes, weight_files
from raft.models.on_disk import as_stored, into_memory, is_on_demand, widen_on_demand
from raft.models.pretrained import MODEL_FLAG, load_config, load_pretrained
from raft.models.quantization import keep_4bit_layout
from raft.models.sharding import full_weights

DTYPES = {"bf16": torch.bfloat16, "fp32": torch.float32}
type Tokenizer = PreTrainedTokenizerBase
CONSTANT_BUFFERS = ("inv_freq", "position_ids", "masked_bias", ".attn.bias", ".attention.bias")  # buffers in old files
# The heads of language models, which a classifier on the same body does not use.
OTHER_TASK_HEADS = r"(lm|v|value)_head\.|embed_out\.|^(cls|decoder|vocab_\w+|\w+_predictions)\.|\.pooler\."


def reward_model_error(flag: str, path: str) -> UserError:
    """The error for a reward model in place of a language model."""
    return UserError(f"{flag}: got the reward model {path}, expected a language model. Use it with raft score.")


def load_full_model(
    auto_class: Any, config: ModelConfig, dtype: torch.dtype, *, flag: str = MODEL_FLAG, **options: Any
) -> Any:
    """Load a model that is not an adapter on the CPU; see ``raft.models.auto``.

    Args:
        options: passed to ``from_pretrained``, except for ``on_disk``: leave the weights of an fp32 model in its files,
            as ``raft.models.on_disk`` does. ``on_disk`` is for inference, and has no effect on sharded or quantised
            models. ``base_of`` names an adapter: the model gets the RoPE scaling that the adapter was trained with.
    """
    if Path(config.model_name_or_path).is_dir():
        check_weights(Path(config.model_name_or_path), flag=flag)
    returns_report, options["ignore_mismatched_sizes"] = options.pop("output_loading_info", False), True
    name, stays_on_disk = config.model_name_or_path, options.pop("on_disk", False) and not loads_sharded()
    if not (hub.folder_of(name) / "config.json").is_file() and hub.file_in(name, "adapter_config.json"):
        raise _hub_adapter_error(flag, name)
    needs_downcast = dtype.itemsize == 2 and is_stored_in_fp32(config, flag=flag)  # transformers rounds to nearest
    settings = load_config(config.model_name_or_path, trust_remote_code=config.trust_remote_code, flag=flag)
    adapter = options.pop("base_of", None)
    if positions := trained_positions(settings, adapter) if adapter else {}:
        warn_once(f"{name} gets the settings with which {adapter} was trained: {describe_positions(positions)}")
        options |= positions if settings.get_text_config() is settings else {"text_config": positions}
    is_tied = auto_class is AutoModelForCausalLM and getattr(settings, "tie_word_embeddings", False)
    has_separate_head = is_tied and has_separate_lm_head(name)
    if has_separate_head and not has_lost_head():
        warn_once(f"{name} has tie_word_embeddings, but another lm_head in its files. It keeps both, and is untied.")
        options["tie_word_embeddings"] = False  # ZeRO-3 and other programs would drop the head
    stays_on_disk = stays_on_disk and not getattr(settings, "quantization_config", None)
    with as_stored(name) if stays_on_disk else nullcontext():
        model, report = load_pretrained(
            model_class(auto_class, settings),
            config.model_name_or_path,
            flag,
            dtype=torch.float32 if needs_downcast else dtype,
            attn_implementation=attention_of(config, settings),
            trust_remote_code=config.trust_remote_code,
            use_safetensors=True,
            output_loading_info=True,
            **options,
        )
    if has_separate_head and has_lost_head():  # outside of ZeRO-3, transformers would keep both
        model.get_output_embeddings().weight = model.get_input_embeddings().weight
    if stays_on_disk:
        widen_on_demand(model)
    if has_attached_adapter(model):
        raise _hub_adapter_error(flag, name)
    architectures = getattr(model.config, "architectures", None) or []
    if auto_class is AutoModelForCausalLM and any(
        "SequenceClassification" in architecture for architecture in architectures
    ):
        raise reward_model_error(flag, config.model_name_or_path)  # with tied embeddings, no weight would be missing
    _prepare(model, report, config.model_name_or_path)
    model.raft_has_trained_positions = bool(positions)
    if needs_downcast:
        cast(model, dtype)
    if returns_report:
        return model, report
    _check_shapes(model, report["mismatched_keys"], f"{flag}: {config.model_name_or_path}")
    _check_all_loaded(model, report["missing_keys"], f"{flag}: {config.model_name_or_path}")
    return model


def _hub_adapter_error(flag: str, name: str) -> UserError:
    return UserError(
        f"{flag}: got {name}, an adapter on the hub, expected a local directory. Download it with `hf download` and "
        "pass the directory."
    )


def _prepare(model: Any, report: dict[str, Any], name: str) -> None:
    """Set up a loaded model, and name the tensors in its files that it does not use."""
    freeze_other_modalities(model)
    drop_unused_conversions(model)
    avoid_quadratic_attention()
    keep_grouped_experts(model)
    keep_4bit_layout(model)
    if (attention := attention_name(model.config)).startswith("flash_attention"):
        wrap_flash_attention(attention)
    model.raft_missing = sorted(report["missing_keys"])  # an adapter must supply them
    if getattr(text := model.config.get_text_config(), "output_router_logits", False):
        text.output_router_logits = False  # only training needs router logits: see raft.engine.sums
        model.raft_has_router_loss = True
    unused = {key for key in report["unexpected_keys"] if not key.endswith(CONSTANT_BUFFERS)}
    model.raft_unused = sorted(unused)  # an export copies them
    if not isinstance(model, GenerationMixin):
        unused = {key for key in unused if not re.search(OTHER_TASK_HEADS, key)}
    if unused:
        warn_once(f"{name}: {len(unused)} tensors in its files are not used: {', '.join(sorted(unused)[:4])}")


def is_stored_in_fp32(config: ModelConfig, *, flag: str = MODEL_FLAG) -> bool:
    """Whether most weights of a full model are fp32: by its files, or for a model on the hub by its configuration."""
    name = config.model_name_or_path
    if Path(name).is_dir():
        return main_dtype(Path(name), flag=flag) == "F32"
    return load_config(name, trust_remote_code=config.trust_remote_code, flag=flag).dtype in (torch.float32, None)


def attention_of(config: ModelConfig, settings: Any = None) -> str | None:
    """The attention implementation to request; None: transformers chooses sdpa if the model has it, else eager.

    Args:
        settings: the model's configuration. Older versions of transformers choose sdpa, which ignores soft-capping.
    """
    if config.attn_implementation != "auto":
        return config.attn_implementation
    is_capped = settings is not None and getattr(settings.get_text_config(), "attn_logit_softcapping", None)
    return "eager" if is_capped else None


def _check_shapes(model: PreTrainedModel, mismatched: Collection[tuple[str, Any, Any]], where: str) -> None:
    """Raise UserError if loaded weights do not fit the configuration or the requested number of labels."""
    for key, in_file, in_model in sorted(mismatched):
        if key.startswith(model.base_model_prefix) or isinstance(model, GenerationMixin):
            raise UserError(
                f"{where} does not match its config.json: {key} has shape {tuple(in_file)}, expected {tuple(in_model)}."
            )
    if mismatched:
        num_labels = model.config.num_labels
        expected = "reward model with one output" if num_labels == 1 else f"classifier with {num_labels} outputs"
        raise UserError(
            f"{where} is a classifier with {min(mismatched)[1][0]} outputs, expected a language model or a {expected}."
        )


def _check_all_loaded(model: PreTrainedModel, missing: Collection[str], where: str) -> None:
    """Raise UserError if files lack weights, which would be random; only a classifier's head may be new."""
    body = [key for key in missing if key.startswith(model.base_model_prefix) or isinstance(model, GenerationMixin)]
    if body := [key for key in body if ".pooler." not in key]:  # BERT keeps a part of its head there
        raise UserError(
            f"{where} lacks {len(body)} of the model's weights ({min(body)}, ...), which would be random. Check that "
            "the weights and config.json belong together."
        )


def cast(model: Any, dtype: torch.dtype) -> Any:
    """Cast a model's parameters in place with unbiased rounding, but not its buffers. If sharded, call on all ranks.

    ``model.to(dtype)`` would also round the frequencies of rotary position embeddings: in bfloat16 the angles at token
    500 are off by up to 0.2 radian. transformers keeps them in fp32 on loading.
    """
    if is_on_demand(model):
        into_memory(model, dtype)
    for parameter in model.parameters():
        if parameter.dtype == dtype or not parameter.is_floating_point():
            continue
        if (shard := shard_of(parameter)) is not None:
            with full_weights([parameter], changed=True):
                parameter.data.copy_(narrow(parameter.data, dtype))
            shard.data = shard.data.to(dtype)
        parameter.data = narrow(parameter.data, dtype)
    return model


def fingerprint(model: nn.Module, *, whole: bool = False) -> str:
    """Identify a model's weights, whatever precision they are stored in.

    SHA-256 over the name, shape and 16 evenly spaced values (rounded to bfloat16) of every parameter. LoRA weights
    and heads are excluded, so a base model has the same fingerprint with and without an adapter; ``whole`` includes
    them.
    """
    digest = hashlib.sha256()
    for name, parameter in sorted(model.named_parameters() if whole else _base_parameters(model)):
        with full_weights([parameter]):
            sampled = parameter.detach().reshape(-1)[evenly_spaced(parameter, NUM_LANDMARKS)]
            digest.update(f"{name}{tuple(parameter.shape)}".encode())
            digest.update(sampled.to(torch.bfloat16).view(torch.int16).cpu().numpy().tobytes())
    return digest.hexdigest()[:16]


def unquantised_fingerprint(model: Any) -> str:
    """Identify a model by its embeddings and norms, which quantisation keeps, though perhaps in fp16."""
    norms = [parameter for name, parameter in sorted(_base_parameters(model)) if name.endswith("norm.weight")]
    digest = hashlib.sha256()
    for parameter in (model.get_input_embeddings().weight, *norms):
        with full_weights([parameter]):
            sampled = parameter.detach().reshape(-1)[evenly_spaced(parameter, NUM_LANDMARKS)]
            digest.update(sampled.bfloat16().half().cpu().numpy().tobytes())
    return digest.hexdigest()[:16]


def _base_parameters(model: nn.Module) -> list[tuple[str, nn.Parameter]]:
    """Parameters of the transformer body, by their names without PEFT wrappers."""
    parameters, newly_initialised = [], getattr(model, "raft_missing", ())  # such as an encoder's pooler
    for name, parameter in model.named_parameters():
        plain_name = name.replace("base_model.model.", "").replace(".base_layer", "")
        is_head = plain_name.split(".")[0] in {"score", "classifier", "lm_head"} or "modules_to_save" in plain_name
        if (
            not is_head
            and plain_name not in newly_initialised
            and "lora_" not in plain_name
            and "original_module" not in plain_name
        ):
            parameters.append((plain_name, parameter))
    return parameters


# ----------------------------------------------------------------------------------------------------------------------
# Let a FlashAttention model run in fp32, and on the CPU for checks. The kernels take only fp16 and bf16 on a GPU.


@cache
def wrap_flash_attention(name: str) -> None:
    """Wrap the attention implementation ``name``: compute fp32 inputs in bf16, and use sdpa on the CPU."""
    kernel, sdpa = AttentionInterface()[name], AttentionInterface()["sdpa"]

    def attend(module: Any, query: Any, key: Any, value: Any, *others: Any, **options: Any) -> Any:
        if query.device.type == "cpu":
            return sdpa(module, query, key, value, *others, **options)
        dtype = torch.bfloat16 if query.dtype == torch.float32 else query.dtype
        output, weights = kernel(module, query.to(dtype), key.to(dtype), value.to(dtype), *others, **options)
        return output.to(query.dtype), weights

    AttentionInterface.register(name, attend)


# ----------------------------------------------------------------------------------------------------------------------
# Detect a separate output layer in a model's files, although config.json declares it tied to the embeddings.

_HEAD, _EMBEDDING = re.compile(r"(^|\.)lm_head\.weight$"), re.compile(r"(^|\.)(embed_tokens|wte)\.weight$")
_ROWS_PER_READ = 4096  # rows read at a time


def has_separate_lm_head(name: str) -> bool:
    """Whether a model's files have both ``lm_head`` and the embeddings, with different values."""
    tensors = [(tensor, file, shape) for file in weight_files(name) for tensor, shape in shapes(file).items()]
    heads, embeddings = ([entry for entry in tensors if pattern.search(entry[0])] for pattern in (_HEAD, _EMBEDDING))
    if (len(heads), len(embeddings)) != (1, 1) or heads[0][2] != embeddings[0][2]:
        return False
    (head, head_file, (num_rows, *_)), (embedding, embedding_file, _) = heads[0], embeddings[0]
    with safe_open(head_file, "pt") as head_reader, safe_open(embedding_file, "pt") as embedding_reader:
        head_rows, embedding_rows = head_reader.get_slice(head), embedding_reader.get_slice(embedding)
        parts = (slice(start, min(start + _ROWS_PER_READ, num_rows)) for start in range(0, num_rows, _ROWS_PER_READ))
        return any(_differ(head_rows[part], embedding_rows[part]) for part in parts)


def _differ(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Whether two tensors differ by more than rounding. False for quantised tensors, which cannot be compared."""
    if not all(tensor.is_floating_point() and tensor.itemsize > 1 for tensor in (first, second)):
        return False
    narrower = min(first.dtype, second.dtype, key=lambda dtype: dtype.itemsize)
    return not torch.equal(first.to(narrower), second.to(narrower))


# ----------------------------------------------------------------------------------------------------------------------
# Disable dropout for training methods that compare probabilities of the same tokens before and after a step.


def disable_dropout(model: nn.Module, *, keep_lora: bool = False) -> None:
    """Set every dropout probability of a model to 0, in place, except that of LoRA with ``keep_lora``.

    Eval mode also disables dropout, but transformers then skips gradient checkpointing.
    """
    for path, module in model.named_modules():
        if isinstance(module, nn.Dropout) and not (keep_lora and ".lora_dropout." in path):
            module.p = 0.0
        for name, value in vars(module).items():  # such as LlamaAttention.attention_dropout
            if "dropout" in name and isinstance(value, float):
                setattr(module, name, 0.0)

"""Load a full model and check it against its files; cast it, fingerprint it, and disable its dropout.

``config`` is the toolkit's flags for a model, and ``settings`` is transformers' configuration from config.json.

Loading leaves these facts in attributes of the model, for adapters, training and exports:

* ``raft_missing``: the weights that the files lack, such as a new score head. They are random.
* ``raft_unused``: the tensors in the files that the model does not have.
* ``raft_has_trained_positions``: whether an adapter's RoPE settings have replaced those of config.json.
* ``raft_has_router_loss``: whether config.json asks for the load-balancing loss of a mixture of experts.
"""

import hashlib
import re
from collections.abc import Collection, Iterator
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
from raft.core.internals.of_torch import avoid_cudnn_attention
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
from raft.models.fused_norms import fuse_norms
from raft.models.model_files import check_weights, main_dtype, tensors_of_model
from raft.models.on_disk import as_stored, into_memory, is_on_demand, widen_on_demand
from raft.models.pretrained import MODEL_FLAG, load_config, load_pretrained
from raft.models.quantization import keep_4bit_layout
from raft.models.sharding import full_weights

DTYPES = {"bf16": torch.bfloat16, "fp32": torch.float32}
type Tokenizer = PreTrainedTokenizerBase
# Buffers that old files store, and that the model computes itself.
CONSTANT_BUFFERS = ("inv_freq", "position_ids", "masked_bias", ".attn.bias", ".attention.bias")
_HEAD = re.compile(r"(^|\.)lm_head\.weight$")
_EMBEDDING = re.compile(r"(^|\.)(embed_tokens|wte)\.weight$")
_ROWS_PER_READ = 4096  # limits the memory for comparing two matrices
# The heads for other tasks, which a classifier on the same body does not use: "lm_head.weight", "cls.predictions.bias".
OTHER_TASK_HEADS = r"(lm|v|value)_head\.|embed_out\.|^(cls|decoder|vocab_\w+|\w+_predictions)\.|\.pooler\."


def reward_model_error(flag: str, path: str) -> UserError:
    """Make the error for a reward model in place of a language model."""
    return UserError(f"{flag}: got the reward model {path}, expected a language model. Use it with raft score.")


def load_full_model(
    auto_class: Any,
    config: ModelConfig,
    dtype: torch.dtype,
    *,
    flag: str = MODEL_FLAG,
    on_disk: bool = False,
    base_of: str | None = None,
    output_loading_info: bool = False,
    **options: Any,
) -> Any:
    """Load a model that is not an adapter on the CPU. Most callers use ``raft.models.auto``, which takes adapters too.

    Args:
        on_disk: leave the weights of an fp32 model in its files, as ``raft.models.on_disk`` does. This is for
            inference, and has no effect on sharded or quantised models.
        base_of: an adapter of this model. The model gets the RoPE settings that the adapter was trained with.
        output_loading_info: also return transformers' report, and let the caller check for missing weights.
        options: passed to ``from_pretrained``.
    """
    name = config.model_name_or_path
    if Path(name).is_dir():
        check_weights(Path(name), flag=flag)
    if not (hub.folder_of(name) / "config.json").is_file() and hub.file_in(name, "adapter_config.json"):
        raise _hub_adapter_error(flag, name)
    # transformers would round fp32 to the nearest 16-bit value, which erases small updates of an earlier training.
    needs_downcast = dtype.itemsize == 2 and is_stored_in_fp32(config, flag=flag)
    settings = load_config(name, trust_remote_code=config.trust_remote_code, flag=flag)

    # Override config.json where it does not describe the weights: RoPE settings, and tied embeddings.
    positions = trained_positions(settings, base_of) if base_of else {}
    if positions:
        warn_once(f"{name} gets the settings with which {base_of} was trained: {describe_positions(positions)}")
        # A vision-language model has these settings in its text_config.
        options |= positions if settings.get_text_config() is settings else {"text_config": positions}
    is_tied = auto_class is AutoModelForCausalLM and getattr(settings, "tie_word_embeddings", False)
    has_separate_head = is_tied and has_separate_lm_head(name)  # config.json says tied, but the files are not
    resumes_with_tied_head = has_lost_head()  # the run's checkpoint has no lm_head, so it was trained tied
    if has_separate_head and not resumes_with_tied_head:
        warn_once(f"{name} has tie_word_embeddings, but another lm_head in its files. It keeps both, and is untied.")
        options["tie_word_embeddings"] = False  # ZeRO-3 and other programs would drop the head

    # Load the weights.
    stays_on_disk = on_disk and not loads_sharded() and not getattr(settings, "quantization_config", None)
    with as_stored(name) if stays_on_disk else nullcontext():
        model, report = load_pretrained(
            model_class(auto_class, settings),
            name,
            flag,
            dtype=torch.float32 if needs_downcast else dtype,
            attn_implementation=attention_of(config, settings),
            trust_remote_code=config.trust_remote_code,
            use_safetensors=True,
            output_loading_info=True,
            **options | {"ignore_mismatched_sizes": True},  # _check_shapes gives a clearer error
        )
    if has_separate_head and resumes_with_tied_head:  # tie the weights, as the checkpoint needs
        model.get_output_embeddings().weight = model.get_input_embeddings().weight
    if stays_on_disk:
        widen_on_demand(model)  # each weight is converted to fp32 only while it is used

    # Check the model, and set it up.
    if has_attached_adapter(model):
        raise _hub_adapter_error(flag, name)
    if auto_class is AutoModelForCausalLM and "SequenceClassification" in str(model.config.architectures):
        raise reward_model_error(flag, name)  # with tied embeddings, no weight would be missing
    _prepare(model, report, name)
    model.raft_has_trained_positions = bool(positions)
    if needs_downcast:
        cast(model, dtype)
    if output_loading_info:
        return model, report
    _check_shapes(model, report["mismatched_keys"], f"{flag}: {name}")
    _check_all_loaded(model, report["missing_keys"], f"{flag}: {name}")
    return model


def _hub_adapter_error(flag: str, name: str) -> UserError:
    return UserError(
        f"{flag}: got {name}, an adapter on the hub, expected a local directory. Download it with `hf download` and "
        "pass the directory."
    )


def has_separate_lm_head(name: str) -> bool:
    """Whether a model's files have both ``lm_head`` and the embeddings, with different values."""
    tensors = tensors_of_model(name)
    head_keys, embedding_keys = [*filter(_HEAD.search, tensors)], [*filter(_EMBEDDING.search, tensors)]
    if len(head_keys) != 1 or len(embedding_keys) != 1:
        return False
    head, embedding = tensors[head_keys[0]], tensors[embedding_keys[0]]
    if head.shape != embedding.shape:
        return False
    num_rows = head.shape[0]
    with safe_open(head.file, "pt") as head_file, safe_open(embedding.file, "pt") as embedding_file:
        head_rows, embedding_rows = head_file.get_slice(head_keys[0]), embedding_file.get_slice(embedding_keys[0])
        parts = (slice(start, min(start + _ROWS_PER_READ, num_rows)) for start in range(0, num_rows, _ROWS_PER_READ))
        return any(_differ(head_rows[part], embedding_rows[part]) for part in parts)


def _differ(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Whether two tensors differ by more than rounding. False for quantised tensors, which cannot be compared."""
    if not all(tensor.is_floating_point() and tensor.itemsize > 1 for tensor in (first, second)):
        return False
    narrower = min(first.dtype, second.dtype, key=lambda dtype: dtype.itemsize)
    return not torch.equal(first.to(narrower), second.to(narrower))


def _prepare(model: Any, report: dict[str, Any], name: str) -> None:
    """Set up a loaded model, and warn of tensors in its files that it does not use."""
    freeze_other_modalities(model)  # such as a vision tower
    # Work around problems in transformers and bitsandbytes.
    drop_unused_conversions(model)
    avoid_cudnn_attention()
    avoid_quadratic_attention()
    keep_grouped_experts(model)
    keep_4bit_layout(model)
    if (attention := attention_name(model.config)).startswith("flash_attention"):
        wrap_flash_attention(attention)
    if torch.cuda.is_available():
        fuse_norms(model)

    # Store the facts that the module's docstring lists.
    model.raft_missing = sorted(report["missing_keys"])
    if getattr(text := model.config.get_text_config(), "output_router_logits", False):
        text.output_router_logits = False  # only training needs router logits: see raft.engine.sums
        model.raft_has_router_loss = True
    unused = {key for key in report["unexpected_keys"] if not key.endswith(CONSTANT_BUFFERS)}
    model.raft_unused = sorted(unused)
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
    """Choose the attention implementation. For None, transformers takes sdpa if the model has it, and else eager.

    Args:
        settings: the model's configuration. If it caps attention logits, as Gemma 2 does, sdpa would ignore the cap.
    """
    if config.attn_implementation != "auto":
        return config.attn_implementation
    is_capped = settings is not None and getattr(settings.get_text_config(), "attn_logit_softcapping", None)
    return "eager" if is_capped else None


@cache
def wrap_flash_attention(name: str) -> None:
    """Let the FlashAttention kernel ``name``, which needs 16 bits on a GPU, also run in fp32 and on the CPU.

    fp32 inputs are computed in bf16, and the CPU uses sdpa.
    """
    kernel, sdpa = AttentionInterface()[name], AttentionInterface()["sdpa"]

    def attend(module: Any, query: Any, key: Any, value: Any, *others: Any, **options: Any) -> Any:
        if query.device.type == "cpu":
            return sdpa(module, query, key, value, *others, **options)
        dtype = torch.bfloat16 if query.dtype == torch.float32 else query.dtype
        output, weights = kernel(module, query.to(dtype), key.to(dtype), value.to(dtype), *others, **options)
        return output.to(query.dtype), weights

    AttentionInterface.register(name, attend)


def _is_classifier_head(model: PreTrainedModel, key: str) -> bool:
    """Whether the model is a classifier, and this weight is outside its body, as "score.weight" is."""
    return not (isinstance(model, GenerationMixin) or key.startswith(model.base_model_prefix))


def _check_shapes(model: PreTrainedModel, mismatched: Collection[tuple[str, Any, Any]], where: str) -> None:
    """Raise UserError if loaded weights do not fit the configuration or the requested number of labels."""
    for key, in_file, in_model in sorted(mismatched):
        if not _is_classifier_head(model, key):
            raise UserError(
                f"{where} does not match its config.json: {key} has shape {tuple(in_file)}, expected {tuple(in_model)}."
            )
    if mismatched:  # only the head differs: it has another number of outputs
        num_labels = model.config.num_labels
        kind = "reward model with one output" if num_labels == 1 else f"classifier with {num_labels} outputs"
        expected = f"a language model or a {kind}"
        _, in_file, _ = min(mismatched)
        raise UserError(f"{where} is a classifier with {in_file[0]} outputs, expected {expected}.")


def _check_all_loaded(model: PreTrainedModel, missing: Collection[str], where: str) -> None:
    """Raise UserError if files lack weights, which would be random; only a classifier's head may be new."""
    # BERT's pooler belongs to the head, although it is stored in the body.
    if body := [key for key in missing if not _is_classifier_head(model, key) and ".pooler." not in key]:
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
        if (shard := shard_of(parameter)) is not None:  # ZeRO-3: round the full weight, then change the shard's dtype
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
    """Like :func:`fingerprint`, but equal for a published quantised model and its original.

    It reads only the embeddings and the norms. Quantisation keeps those, though perhaps in fp16.
    """
    norms = [parameter for name, parameter in sorted(_base_parameters(model)) if name.endswith("norm.weight")]
    digest = hashlib.sha256()
    for parameter in (model.get_input_embeddings().weight, *norms):
        with full_weights([parameter]):
            sampled = parameter.detach().reshape(-1)[evenly_spaced(parameter, NUM_LANDMARKS)]
            digest.update(sampled.bfloat16().half().cpu().numpy().tobytes())
    return digest.hexdigest()[:16]


def _base_parameters(model: nn.Module) -> Iterator[tuple[str, nn.Parameter]]:
    """Yield the pretrained parameters of the transformer body, by their names without PEFT wrappers."""
    newly_initialised = getattr(model, "raft_missing", ())  # such as an encoder's pooler
    for name, parameter in model.named_parameters():
        plain_name = name.replace("base_model.model.", "").replace(".base_layer", "")
        is_head = plain_name.split(".")[0] in {"score", "classifier", "lm_head"}
        is_from_peft = any(part in plain_name for part in ("lora_", "modules_to_save", "original_module"))
        if not (is_head or is_from_peft or plain_name in newly_initialised):
            yield plain_name, parameter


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

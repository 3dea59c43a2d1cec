"""Load a language model or a classifier from a path: a full model, or an adapter that is merged into its base.

A reward model is a classifier with a *score head*. Other tools save it as a language model with a *value head*, which
becomes the score head on loading. The *base* of an adapter may itself be an adapter, so loading is recursive.

With the option ``on_disk``, weights stay in their files, and are converted to fp32 only while they are used.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext, suppress
from copy import deepcopy, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, PreTrainedModel

from raft.core.config import ModelConfig
from raft.core.errors import UserError, brief
from raft.core.internals.of_transformers import forget_conversions, without_deepspeed_settings
from raft.core.terminal import warn_once
from raft.data.loading import longest_and_sampled_rows
from raft.data.rows import Row
from raft.models import scoring
from raft.models.adapter_loading import load_adapter, load_merged_config, merge
from raft.models.adapter_settings import adapter_base, adapter_task, is_adapter
from raft.models.classes import as_base_of, freeze_other_modalities, is_classifier, is_multimodal
from raft.models.config_json import check_context_length
from raft.models.loading import DTYPES, cast, load_full_model, reward_model_error
from raft.models.on_disk import is_on_demand
from raft.models.pretrained import MODEL_FLAG, check_model_path, is_encoder, load_config
from raft.models.scoring import detect_custom_forward, output_layer, use_float32_head

_AUTO_DEVICE_MAPS = ("auto", "balanced", "balanced_low_0", "sequential")


def load_causal_lm(
    config: ModelConfig, *, dtype: torch.dtype = torch.float32, flag: str = MODEL_FLAG, **options: Any
) -> PreTrainedModel:
    """Load a language model on the CPU; a LoRA adapter is merged into its base.

    Args:
        options: those of ``load_full_model``.

    Raises:
        UserError: starting with ``flag``, for a reward model, which would load without its score head.
    """
    if is_adapter(config.model_name_or_path) and has_saved_score_head(config):
        raise reward_model_error(flag, config.model_name_or_path)
    if Path(config.model_name_or_path, scoring.VALUE_HEAD_FILE).is_file():
        warn_once(f"{config.model_name_or_path}: {scoring.VALUE_HEAD_FILE} is not used by a language model")
    return _load(AutoModelForCausalLM, config, dtype, flag=flag, **options)


def load_classifier(
    config: ModelConfig,
    *,
    dtype: torch.dtype = torch.float32,
    flag: str = MODEL_FLAG,
    base: str | None = None,
    **options: Any,
) -> PreTrainedModel:
    """Load a sequence classifier on the CPU; a language model gets its saved value head, or a new head.

    Args:
        flag: the flag that set the path, for errors.
        base: the base model of an adapter with a value head; None: the base in the adapter's settings.
        options: those of ``load_full_model``.
    """
    name, auto_class = config.model_name_or_path, AutoModelForSequenceClassification
    check_model_path(name, flag)
    # Without a saved value head, transformers loads the classifier as usual.
    if (head := scoring.find_value_head(name, flag)) is None:
        # Encoders are small, and DeBERTa reads weights outside their layers, where ZeRO-3 does not gather them.
        with without_deepspeed_settings() if is_encoder(config, base=base) else nullcontext():
            loaded = _load(auto_class, config, dtype, flag=flag, **options)
        # With output_loading_info, ``loaded`` is the pair (model, report).
        classifier = loaded[0] if options.get("output_loading_info") else loaded
        detect_custom_forward(classifier)
        return loaded

    # With a value head, load the body as a classifier with one output, and install that head as its score head.
    options = {"num_labels": 1, "on_disk": options.get("on_disk", False)}
    if is_adapter(name):
        classifier = load_merged(config, auto_class, base=base, dtype=dtype, **options)
    else:
        classifier = load_full_model(auto_class, config, dtype, flag=flag, key_mapping=scoring.BODY_NAMES, **options)
        forget_conversions(classifier)  # export it with the usual weight names, not the other tool's
    head.install(classifier, f"{flag}: {name}")
    return classifier


def _load(auto_class: Any, config: ModelConfig, dtype: torch.dtype, *, flag: str = MODEL_FLAG, **options: Any) -> Any:
    if is_adapter(config.model_name_or_path):  # transformers would attach the adapter instead of merging it
        return load_merged(config, auto_class, dtype=dtype, **options)
    return load_full_model(auto_class, config, dtype, flag=flag, **options)


def load_merged(
    config: ModelConfig, auto_class: Any, *, base: str | None = None, dtype: torch.dtype, **options: Any
) -> Any:
    """Load an adapter and its base, merge them in fp32, and return the plain model in ``dtype``.

    Args:
        config: names the adapter.
        base: the adapter's base model; None: the base in the adapter's settings.
        options: those of ``load_full_model``. With ``on_disk``, the result stays on disk in fp32, whatever ``dtype``.
    """
    adapter = config.model_name_or_path
    stays_on_disk = options.get("on_disk", False)
    # For a 16-bit result, leave the base on disk until the cast below, so that memory never holds it all in fp32.
    options["on_disk"] = stays_on_disk or dtype != torch.float32
    options.setdefault("base_of", adapter)  # the base gets the RoPE settings that the adapter was trained with

    base_config = replace(config, model_name_or_path=adapter_base(adapter, base=base))
    base_model = _load_base(adapter, base_config, auto_class, options)
    adapted = load_adapter(base_model, adapter)
    merged = merge(adapted, adapter)

    if auto_class is AutoModelForCausalLM:  # the adapter may cover only the text part of a vision-language model
        load_whole_base = partial(load_causal_lm, on_disk=is_on_demand(merged), base_of=adapter)
        merged = with_other_modalities(merged, base_config, load_whole_base)
    if not stays_on_disk:
        cast(merged, dtype)
    merged.requires_grad_(True)  # peft froze the base
    return freeze_other_modalities(merged)


def _load_base(adapter: str, base_config: ModelConfig, auto_class: Any, options: dict[str, Any]) -> Any:
    """Load an adapter's base in fp32, with the model class that the adapter was trained on."""
    with as_base_of(adapter):
        if auto_class is AutoModelForSequenceClassification and adapter_task(adapter) == "SEQ_CLS":
            return load_classifier(base_config, **options)  # it also accepts a base with a value head
        return _load(auto_class, base_config, torch.float32, **options)


def with_other_modalities(merged: Any, base: ModelConfig, load: Callable[[ModelConfig], Any]) -> Any:
    """Put a merged language model back into its vision-language base, which ``load`` loads.

    An adapter that was trained through ``AutoModelForCausalLM`` covers only the text part, and is merged into only that
    part. Any other model is returned unchanged.
    """
    if is_multimodal(merged.config):  # it already has its vision part
        return merged
    trust = base.trust_remote_code
    if not is_multimodal(load_merged_config(base.model_name_or_path, AutoModelForCausalLM, trust_remote_code=trust)):
        return merged  # the base has no vision part

    # Load the whole base, and replace its text weights and their settings with the merged ones.
    full_model = load(base)
    for name, weight in merged.get_decoder().named_parameters(remove_duplicate=False):
        owner, _, leaf = name.rpartition(".")
        setattr(full_model.get_decoder().get_submodule(owner), leaf, weight)
    full_model.set_input_embeddings(merged.get_input_embeddings())
    full_model.set_output_embeddings(merged.get_output_embeddings())
    full_model.generation_config = merged.generation_config
    full_model.config.get_text_config().vocab_size = merged.config.vocab_size
    full_model.config.tie_word_embeddings = merged.config.tie_word_embeddings
    full_model.all_tied_weights_keys = full_model.get_expanded_tied_weights_keys(all_submodels=True)
    return full_model


def check_fits_context(
    config: ModelConfig, rows: Sequence[Row], lengths: Callable[[Sequence[Row]], Iterable[int]], *, flags: str
) -> None:
    """Tokenise a few rows of a large data set, and raise UserError early if one exceeds the model's context.

    Args:
        lengths: tokenises rows, and returns the lengths of their sequences.
        flags: the flags that limit the length, for the error.
    """
    longest = 0
    with suppress(UserError):  # filters may drop all these rows; real errors recur when all rows are tokenised
        if sample := longest_and_sampled_rows(rows):
            longest = max(lengths(sample))
    if longest:
        name, trust = config.model_name_or_path, config.trust_remote_code
        model_config = load_merged_config(name, AutoModelForCausalLM, trust_remote_code=trust)
        check_context_length(model_config, longest, flags=flags)


def warn_of_lost_head(classifier: Any, config: ModelConfig, flag: str) -> None:
    """Warn if training starts a new score head, although the model has or declares a trained head."""
    name = config.model_name_or_path
    if hasattr(classifier, "raft_value_head"):  # a saved value head has become the score head
        return
    if not has_saved_score_head(config):
        if head := scoring.any_head(name, flag):  # a language model whose files have a head of an unknown form
            warn_once(f"{flag}: {head} cannot be read as a reward model's head. Training starts a new head.")
    elif not is_adapter(name) and (missing := classifier.raft_missing):  # the weights that its files lack
        warn_once(f"{flag}: {name} is a classifier, but lacks {missing[0]}. Training starts a new head.")


def has_saved_score_head(config: ModelConfig) -> bool:
    """Whether a model or adapter already is a reward model or classifier; otherwise its score head will be new."""
    if is_adapter(config.model_name_or_path):
        return adapter_task(config.model_name_or_path) == "SEQ_CLS"
    return is_classifier(load_config(config.model_name_or_path, trust_remote_code=config.trust_remote_code))


def load_in_dtype(config: ModelConfig, dtype: Any, *, is_reward: bool) -> Any:
    """Load a model on the CPU for ``Run.load``, given a torch dtype or its name. A reward model's head stays fp32."""
    short_names = DTYPES | {"fp16": torch.float16}
    torch_dtype: Any = short_names.get(dtype) or getattr(torch, str(dtype).removeprefix("torch."), None)
    if torch_dtype not in (torch.bfloat16, torch.float16, torch.float32):
        raise UserError(f"dtype: got {brief(dtype)}, expected auto, bfloat16, float16 or float32.")
    model: Any
    if not is_reward:
        model = load_causal_lm(config, dtype=torch_dtype)
    elif torch_dtype == torch.float32:
        model = load_classifier(config, num_labels=1)
    else:  # cast a reward model to 16 bits, then put its fp32 head back
        model = load_classifier(config, num_labels=1, on_disk=True)
        name, head = output_layer(model)
        fp32_head = deepcopy(head)
        cast(model, torch_dtype)
        if head is not None:
            model.set_submodule(name, fp32_head)
            use_float32_head(model)
    model.config.dtype = torch_dtype
    return model


def move_to_devices(model: Any, device_map: Any, max_memory: Any, offload_folder: Any) -> Any:
    """Move a model as ``from_pretrained`` does with these options."""
    from accelerate import dispatch_model, infer_auto_device_map
    from accelerate.utils import get_balanced_memory, get_max_memory

    if device_map in _AUTO_DEVICE_MAPS:
        if max_memory is None:  # count the host memory that the model already occupies as available
            max_memory = get_max_memory()
            if "cpu" in max_memory:
                max_memory["cpu"] += model.get_memory_footprint()
        options = {"max_memory": max_memory, "no_split_module_classes": [*(model._no_split_modules or ())]}
        if device_map != "sequential":
            options["max_memory"] = get_balanced_memory(model, low_zero=device_map == "balanced_low_0", **options)
        device_map = infer_auto_device_map(model, **options)
    devices = {*device_map.values()} if isinstance(device_map, dict) else {device_map}
    if devices == {"disk"}:
        raise UserError("device_map: it puts the whole model on disk, expected room for a layer. Raise max_memory.")
    if len(devices) == 1:
        return model.to(*devices)
    return dispatch_model(model, device_map, offload_dir=offload_folder, skip_keys=model._skip_keys_device_placement)

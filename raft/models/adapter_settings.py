"""Read a PEFT adapter's settings and the record of its base model, and reject unsupported kinds of adapter.

Every command merges adapters into their base model. A kind is supported if peft restores it exactly from its files and
the merged model computes the same logits; all other kinds are rejected before anything is loaded. This file has the
only allow list of settings, so a setting that a later peft adds is rejected until it has been tested.
``docs/models.md`` has the table of kinds, and ``tests/models/test_adapter_kinds.py`` compares each kind with peft.
"""

import json
import os
import shlex
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from raft.core import hub, text_files
from raft.core.config import LoraConfig
from raft.core.errors import UserError
from raft.core.model_identity import Reference, is_output, places_of, warn_of_change
from raft.models.model_files import refuse_pickled, shapes

# ----------------------------------------------------------------------------------------------------------------------
# Record and find the local base model of an adapter: see ``raft.core.model_identity``.

RECORD_FILE = "raft_adapter.json"
_BASE_KEY = "base_model"


def record_base(adapter: Path, name: str) -> None:
    """Store a ``Reference`` to the base model in the adapter's ``RECORD_FILE``, unless the base is on the hub."""
    if base := Reference.to(name):
        record = text_files.read_json_object(adapter / RECORD_FILE) | {_BASE_KEY: asdict(base)}
        (adapter / RECORD_FILE).write_text(json.dumps(record, indent=2) + "\n", encoding="utf-8")


def recorded_base(adapter: Path, name: str) -> Reference | None:
    """Read the stored reference to the base. Return None if the adapter's settings now name another base."""
    file = adapter / RECORD_FILE
    base = Reference.read(text_files.read_json_object(file).get(_BASE_KEY), file) if file.is_file() else None
    return base if base and base.path == name else None


def local_base(adapter: Path, name: str) -> str | None:
    """Find the directory of the base that an adapter's settings name, and merge a deleted copy again."""
    base = recorded_base(adapter, name)
    if base and (directory := base.find(adapter, restores=True)):
        return directory
    # Guessing a path is safe only if the adapter records a fingerprint, which loading then checks.
    is_path = bool(base) or is_output(name) or name.startswith((".", "/", "output_models/")) or name.count("/") > 1
    directory = by_path(adapter, name, shortened=is_path and (adapter / RECORD_FILE).is_file())
    if directory and base and not has_other_weights(adapter, name, directory):
        warn_of_change(directory, adapter)
    return directory


def has_other_weights(adapter: Path, name: str, place: str) -> bool:
    """Whether the model in ``place`` lacks the weights that an adapter has recorded for its base."""
    recorded = recorded_base(adapter, name)
    if not recorded or recorded.find(adapter, restores=True):
        return False
    current = Reference.to(place)
    return current is not None and current.weights != recorded.weights


def by_path(adapter: Path, name: str, *, shortened: bool = False) -> str | None:
    """Return the first location from ``places_of`` that holds a full model, whatever its weights are."""
    places = places_of(name, adapter, shortened=shortened)
    return next((str(place) for place in places if os.path.isfile(place / "config.json")), None)


# ----------------------------------------------------------------------------------------------------------------------
# Read and validate adapter_config.json, and read the recorded fingerprint of the base model.

ADAPTER_WEIGHTS = "adapter_model.safetensors"
FINGERPRINT_KEY = "base_model_fingerprint"
BITS_KEY = "base_model_bits"
ORIGINAL_KEY = "unquantised_fingerprint"
PREFIX = "base_model.model."  # of every tensor name in an adapter's file

# Settings that may vary within plain LoRA on linear layers: W + scale * B A.
PLAIN_LORA_SETTINGS = {
    "alpha_pattern", "auto_mapping", "base_model_name_or_path", "exclude_modules", "fan_in_fan_out", "inference_mode",
    "init_lora_weights", "layers_pattern", "layers_to_transform", "lora_alpha", "lora_dropout", "modules_to_save",
    "peft_type", "peft_version", "r", "rank_pattern", "revision", "target_modules", "task_type", "use_rslora",
}  # fmt: skip
# Settings that go beyond plain LoRA, but that peft restores and merges exactly.
MERGEABLE_SETTINGS = {
    "bias",
    "ensure_weight_tying",
    "lora_bias",
    "target_parameters",
    "trainable_token_indices",
    "use_dora",
}
# Sub-options of other settings. Only the parent setting is checked.
SUB_OPTIONS = {
    "astra_config", "corda_config", "eva_config", "lora_ga_config", "loftq_config", "megatron_core",
    "qalora_group_size", "runtime_config",
}  # fmt: skip

# Values of init_lora_weights that leave the base model's weights unchanged.
ADDED = {"true", "false", "gaussian", "orthogonal", "eva"}
# Values that are also exact: peft subtracts the same part from the same base model whenever it loads the adapter
# (pissa, olora), or has its own layer type that computes what LoRA computes (mica).
REPEATED = {"pissa", "olora", "mica"}

MERGE_WITH_PEFT = "merge it into its base model with peft (merge_and_unload) and pass the merged model"
REASONS = {
    "alora_invocation_tokens": "it is active only at the end of a text, so no merged model computes the same",
    "layer_replication": "it repeats layers of the base model, which share weights and cannot be merged separately",
}


def read_settings(adapter: str) -> dict[str, Any]:
    """Read ``adapter_config.json`` from an adapter's directory.

    Raises:
        UserError: if the file is not a JSON object, or the kind of adapter is not supported.
    """
    file = Path(adapter) / "adapter_config.json"
    settings = text_files.read_json_object(file)
    if not (Path(adapter) / ADAPTER_WEIGHTS).is_file():
        refuse_pickled(Path(adapter), flag="adapter")
    if reason := _why_unsupported(settings) or _why_tying_unsupported(settings, Path(adapter) / ADAPTER_WEIGHTS):
        raise UserError(f"{file}: {reason}.")
    config, has_reward_settings = file.with_name("config.json"), file.with_name("reward_model.json").is_file()
    if config.is_file() and not has_reward_settings and "value_head_prefix" in text_files.read_json_object(config):
        raise UserError(
            f"{config}: found value_head_prefix next to an adapter, expected a full reward model of OpenRLHF. Merge "
            "the adapter in OpenRLHF's model class (merge_and_unload), and save it with its head and this config.json."
        )
    return settings


def adapter_base(adapter: str, *, base: str | None = None) -> str:
    """Name or path of an adapter's base model: ``base`` if given, else the one in its settings.

    A local base is found by its weights if it has moved, and a deleted merged copy is made again. A base whose weights
    have changed raises UserError, unless the caller passes it as ``base``.
    """
    name = base or read_settings(adapter).get("base_model_name_or_path")
    if not name or not isinstance(name, str):
        raise UserError(f"{adapter}/adapter_config.json: base_model_name_or_path is not set. {merge_remedy(adapter)}")
    if local := (by_path if base else local_base)(Path(adapter), name):
        if not base and has_other_weights(Path(adapter), name, local):
            raise UserError(
                f"{adapter}: its base model {local} has other weights than when the adapter was trained. "
                f"{merge_remedy(adapter)}"
            )
        return local
    if not base and (revision := read_settings(adapter).get("revision")) not in (None, "main"):  # peft.PeftConfig
        return str(hub.download(name, revision=str(revision), ignored=["*.bin", "*.pt*", "*.h5", "*.gguf", "*.onnx"]))
    return name


def merge_remedy(adapter: str) -> str:
    """Say how to use an adapter whose base model is not where its settings say."""
    command = f"raft merge --adapter {shlex.quote(adapter)} --model_name_or_path BASE --output_dir MERGED"
    return f"Run `{command}` with the path of its base model, and pass MERGED."


def recorded_fingerprint(adapter: str) -> str | None:
    """Fingerprint of the base model that an adapter was trained on, or None without a record."""
    value = read_record(adapter).get(FINGERPRINT_KEY)
    if not isinstance(value, str | None):
        file = Path(adapter) / RECORD_FILE
        raise UserError(f"{file}: {FINGERPRINT_KEY}: got {type(value).__name__}, expected a string.")
    return value


def recorded_bits(adapter: str) -> object:
    """Bits per weight of the base model that an adapter was trained on; 0 if it was not quantised."""
    return read_record(adapter).get(BITS_KEY, 0)


def recorded_unquantised_fingerprint(adapter: str) -> object:
    """Fingerprint of the weights that a published quantised base has in common with its original, or None."""
    return read_record(adapter).get(ORIGINAL_KEY)


def non_plain_setting(settings: Mapping[str, Any]) -> str | None:
    """Name the first setting that goes beyond plain LoRA, such as ``use_dora is True``; or None."""
    extra_keys = [
        key for key, value in settings.items() if key not in PLAIN_LORA_SETTINGS | SUB_OPTIONS and _is_set(value)
    ]
    if not extra_keys and str(settings.get("init_lora_weights", True)).lower() not in ADDED:
        extra_keys = ["init_lora_weights"]
    return f"{extra_keys[0]} is {_shortened(settings[extra_keys[0]])}" if extra_keys else None


def _why_unsupported(settings: Mapping[str, Any]) -> str | None:
    """Say why an adapter with these settings is not supported and what to do, or return None."""
    kind = settings.get("peft_type", "LORA")
    if kind != "LORA":
        return f"peft_type: got {_shortened(kind)}, expected LORA; {MERGE_WITH_PEFT}"
    if not _are_token_ids(tokens := settings.get("trainable_token_indices")):
        return f"trainable_token_indices: got {_shortened(tokens)}, expected a list of token IDs, or one per module"
    init_method = settings.get("init_lora_weights", True)
    if str(init_method).lower() not in ADDED | REPEATED:
        return (
            f"init_lora_weights: got {_shortened(init_method)}, which changed the base model's weights in a way that "
            "cannot be repeated; save the adapter as plain LoRA with peft's save_pretrained(..., "
            "path_initial_model_for_weight_conversion=INITIAL_ADAPTER)"
        )
    for key, value in settings.items():
        if key not in PLAIN_LORA_SETTINGS | MERGEABLE_SETTINGS | SUB_OPTIONS and _is_set(value):
            reason = REASONS.get(key)
            why = f"{reason}; use the adapter with peft itself" if reason else f"not supported; {MERGE_WITH_PEFT}"
            return f"{key}: got {_shortened(value)}: {why}"
    return None


def _why_tying_unsupported(settings: Mapping[str, Any], weights: Path) -> str | None:
    names = shapes(weights) if settings.get("ensure_weight_tying") and weights.is_file() else {}
    if any("lora_embedding_" in name for name in names):
        return (
            "ensure_weight_tying: got true for LoRA matrices of the embeddings, which peft does not restore for all "
            "models; train without it, or with modules_to_save"
        )
    return None


def _are_token_ids(value: Any) -> bool:
    """Whether a value is valid for trainable_token_indices: a list of integers, lists by module name, or null."""
    lists = value.values() if isinstance(value, dict) else [value or []]
    return all(isinstance(tokens, list) and all(type(token) is int for token in tokens) for tokens in lists)


def _is_set(value: Any) -> bool:
    return value not in (None, False, "none", "", {}, [])


def _shortened(value: Any) -> str:
    text = str(value)
    return text if len(text) <= 60 else f"{text[:60]}..."


# ----------------------------------------------------------------------------------------------------------------------
# Build a model so that it fits stored weights: an adapter's, or those of the checkpoint that a run resumes from.
#
# Another program, or another version of the toolkit, may have trained other layers than a new run would. The names of
# the stored weights show which layers. Without stored weights, these functions change nothing.


# ----------------------------------------------------------------------------------------------------------------------
# An adapter's record of how its run has quantised the base.

DTYPE_KEY, UPDATE_KEY = "quantised_from", "base_model_has_update"


def record_quantisation(adapted: Any, directory: Path) -> None:
    """Add the facts of ``quantisation_of`` to the record of a saved adapter."""
    if facts := getattr(adapted, "raft_quantisation", None):
        text = json.dumps(read_record(directory) | facts, indent=2)
        (directory / RECORD_FILE).write_text(f"{text}\n", encoding="utf-8")


def read_record(adapter: Path | str) -> dict[str, Any]:
    """Read what an adapter has recorded about its base; {} if another program wrote the adapter."""
    file = Path(adapter, RECORD_FILE)
    return text_files.read_json_object(file) if file.is_file() else {}


def needs_quantised_base(adapter: Path | str) -> bool:
    """Whether an adapter was trained on a quantised base."""
    return DTYPE_KEY in read_record(adapter) or bool(recorded_bits(str(adapter)))


def bits_for_other_programs(adapter: Path) -> object:
    """Return the bits to which transformers should quantise the base; 0 if its files already have those values."""
    return (
        0
        if recorded_unquantised_fingerprint(str(adapter)) or read_record(adapter).get(UPDATE_KEY)
        else recorded_bits(str(adapter))
    )


def has_rounded_base(adapter: Path) -> bool:
    """Whether loading an adapter must round the base's weights to the quantised values of training."""
    return os.path.isdir(adapter) and needs_quantised_base(adapter) and bool(bits_for_other_programs(adapter))


def needs_merged_copy(name: str, lora: LoraConfig) -> bool:
    """Whether LoRA training starts from a language or reward model's adapter, which must be merged first."""
    return lora.use_lora and is_adapter(name) and adapter_task(name) in ("CAUSAL_LM", "SEQ_CLS")


def adapter_task(adapter: str) -> str | None:
    """An adapter's task type in peft, such as ``"CAUSAL_LM"``; inferred from its weights if not set."""
    task = read_settings(adapter).get("task_type")
    if task is not None and not isinstance(task, str):
        raise UserError(f"{adapter}/adapter_config.json: task_type: got {type(task).__name__}, expected a string.")
    return task or ("SEQ_CLS" if _has_score_head(adapter) else "CAUSAL_LM")


def refuse_headless_adapter(adapter: str, *, flag: str) -> None:
    """Raise UserError if a reward model's adapter has no score head."""
    if not _has_score_head(adapter):
        refuse_pickled(Path(adapter), flag=flag)  # TRL saves the head in pytorch_model.bin
    if not (Path(adapter) / ADAPTER_WEIGHTS).is_file():
        raise UserError(f"{flag}: {adapter} has no {ADAPTER_WEIGHTS}.")
    if not _has_score_head(adapter):
        read_settings(adapter)  # an unsupported kind of adapter may have a head under another name
        raise UserError(
            f"{flag}: {adapter} has no score head: its scores would be random. Save reward adapters with "
            'modules_to_save=["score"].'
        )


def num_labels(adapter: str) -> int:
    """Number of outputs of a reward adapter's score head."""
    for key, shape in shapes(Path(adapter) / ADAPTER_WEIGHTS).items():
        if key.endswith((".score.weight", ".classifier.weight", ".classifier.out_proj.weight")) and shape:
            return shape[0]
    return 1


def _has_score_head(adapter: str) -> bool:
    weights = Path(adapter) / ADAPTER_WEIGHTS
    return weights.is_file() and any(".score." in key or ".classifier." in key for key in shapes(weights))


def write_base_record(directory: Path, fingerprint: str, bits: int, original: str | None = None) -> None:
    """Record the base model's fingerprint, and its bits if it was quantised, in an adapter's directory."""
    record = {FINGERPRINT_KEY: fingerprint} | ({BITS_KEY: bits} if bits else {})
    record |= {ORIGINAL_KEY: original} if original else {}
    (directory / RECORD_FILE).write_text(json.dumps(record, indent=2) + "\n")


def is_adapter(name: str) -> bool:
    """Whether ``name`` is a directory with a PEFT adapter instead of a full model."""
    return (Path(name) / "adapter_config.json").is_file()

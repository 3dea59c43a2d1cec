"""Read a model's context length and RoPE settings, and export a config.json that transformers 4 reads correctly.

*Settings* are the contents of config.json as a dict, and a *config* is the object that transformers makes of them.
``saved`` are the settings of an export, and ``original`` those of the model that it was trained from.

transformers 4 describes rotary position embeddings (RoPE) by ``rope_scaling`` and ``rope_theta``, and version 5 by
``rope_parameters``. Version 4, which many servers use, silently takes its defaults if a file has only the newer keys.
Model authors often describe a longer context by a scaling factor alone, and leave the declared length as it was.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raft.core import hub
from raft.core.errors import UserError
from raft.core.internals.of_transformers import (
    is_stateful,
)
from raft.core.terminal import warn_once
from raft.models.adapter_settings import POSITIONS_KEY, read_record
from raft.models.model_files import write_sorted_json

Settings = Mapping[str, Any]
LENGTH, ORIGINAL, ROPE = "max_position_embeddings", "original_max_position_embeddings", "rope_parameters"
_UNLIMITED = 10**9  # stands for a limit that a config does not have
# Keys that an export does not copy from its original's config.json, because they may be wrong after training.
NOT_INHERITED = {"_name_or_path", "quantization_config", "id2label", "label2id", "num_labels", "value_head_prefix"}
# Keys whose original values replace the saved ones, because version 5 renames the values.
_ALWAYS_INHERITED = {"layer_types", "layers_block_type"}
_GRANITE_LAYERS_IN_V4 = {"linear_attention": "mamba", "full_attention": "attention"}


# Settings of transformers configurations that limit how far back a layer attends.
WINDOW_SETTINGS = (
    "sliding_window", "attention_window", "attention_window_size", "window_size", "keep_window_size",
    "local_attention", "attention_chunk_size", "index_topk",
)  # fmt: skip


def text_part(settings: Settings) -> Any:
    """Return the settings of the language model, which a vision-language model nests."""
    return settings.get("text_config") or settings


def scaling_of(settings: Settings) -> dict[str, Any]:
    """Read the RoPE scaling in either version's form, such as {"factor": 4.0, "rope_type": "yarn"}; {} without one."""
    text = text_part(settings)
    rope = text.get("rope_scaling") or text.get(ROPE) or {}
    rope = rope.get("full_attention") or rope  # some models have other parameters for sliding-window layers
    kind = rope.get("rope_type") or rope.get("type")
    if kind in (None, "default", "mrope"):
        return {}
    other_keys = ("type", "rope_theta", "partial_rotary_factor")
    return {name: value for name, value in rope.items() if name not in other_keys} | {"rope_type": kind}


def context_in(settings: Settings) -> int | None:
    """Return the context length in tokens that settings give; None if they have no length.

    RoPE scaling counts: a length of 32,768 with a YaRN factor of 4 gives 131,072.
    """
    length, scaling = text_part(settings).get(LENGTH), scaling_of(settings)
    if not isinstance(length, int):
        return None
    factor, kind = scaling.get("factor"), scaling.get("rope_type")
    if not isinstance(factor, int | float) or kind not in ("yarn", "linear", "dynamic"):
        return length
    if kind == "linear" and str(settings.get("model_type")).startswith("gemma3"):  # its length is already scaled
        return length
    return max(length, int(factor * (scaling.get(ORIGINAL) or length)))


def max_context_length(config: Any) -> int:
    """Return :func:`context_in` for a config object, or ``_UNLIMITED`` if the config has no length."""
    text = config.get_text_config()
    names = ("model_type", "max_position_embeddings", "rope_parameters")
    return context_in({name: getattr(text, name, None) for name in names}) or _UNLIMITED


def check_context_length(config: Any, longest: int, *, flags: str) -> None:
    """Raise UserError if the ``longest`` sequence, in tokens, exceeds the model's context.

    Args:
        flags: the flags that limit the length, for the error; "" if the user has set none.
    """
    if longest > (context := max_context_length(config)):
        problem = f"sequences can reach {longest} tokens, but the model's context is {context}"
        if flags:
            alternative = ", or drop long prompts with --prompt_max_length" if flags == "--output_max_length" else ""
            raise UserError(f"{flags}: {problem}. Set a lower limit{alternative}.")
        raise UserError(f"{problem}. Drop long prompts with --prompt_max_length, or use a model with a longer context.")


def num_token_ids(config: Any) -> int:
    """Count the token IDs that have an embedding."""
    return getattr(config.get_text_config(), "vocab_size", None) or _UNLIMITED


def has_full_attention(config: Any, length: int | None = None) -> bool:
    """Whether every layer attends to all previous tokens, as far as the transformers configuration shows.

    Args:
        length: the most tokens that a text can have. A sliding window that covers them is full attention.
    """
    if is_stateful(config):
        return False
    text = config.get_text_config()
    layer_types = getattr(text, "layer_types", None) or getattr(text, "attention_layers", None)
    window = getattr(text, "sliding_window", None)
    window_covers_text = length and isinstance(window, int) and length <= window
    if window_covers_text:  # such as a window of 4,096 tokens for texts of 1,000
        has_other_window = any(getattr(text, key, None) for key in WINDOW_SETTINGS if key != "sliding_window")
        return not has_other_window and set(layer_types or ()) <= {"full_attention", "sliding_attention"}
    if window:  # some models apply the window to every layer, even if layer_types says otherwise
        return False
    if layer_types:
        return set(layer_types) <= {"full_attention", "global"}
    return not any(getattr(text, key, None) for key in WINDOW_SETTINGS)


def rope_switch(config: Any) -> int | None:
    """Return the length at which LongRoPE switches from its short to its long factors; None for other models."""
    settings = getattr(config.get_text_config(), "rope_parameters", None) or {}
    by_layer_type = [value for value in settings.values() if isinstance(value, dict)]
    ropes = [rope for rope in (settings, *by_layer_type) if rope.get("rope_type") == "longrope"]
    return min(filter(None, (rope.get("original_max_position_embeddings") for rope in ropes)), default=None)


def crosses_rope_switch(config: Any, length: int) -> bool:
    """Whether sequences of up to ``length`` tokens can outgrow :func:`rope_switch`, which invalidates a KV cache."""
    switch = rope_switch(config)
    return length > switch if switch else False


def warn_of_ignored_scaling(settings: Settings, name: str) -> None:
    """Warn if config.json has RoPE scaling settings that have no effect."""
    text = text_part(settings)
    v4_rope = text["rope_scaling"] if isinstance(text.get("rope_scaling"), dict) else {}
    v5_rope = text[ROPE] if isinstance(text.get(ROPE), dict) else {}
    used, v5_scaling = scaling_of({ROPE: v4_rope or v5_rope}), scaling_of({ROPE: v5_rope})
    if v4_rope and v5_scaling.get("factor") not in (None, used.get("factor")):
        warn_once(f"{name}: config.json has different factors in rope_scaling and {ROPE}. Only rope_scaling counts.")
    kind, factor = used.get("rope_type", ""), used.get("factor")
    if isinstance(factor, str) or str(kind) != str(kind).lower().strip():
        expected = "a type in small letters, and a number without quotes"
        warn_once(f"{name}: config.json has the RoPE scaling {kind!r} by {factor!r}, expected {expected}.")


def positions_of(config: Any) -> dict[str, Any]:
    """Return a configuration's position settings, the context length and RoPE parameters; {} without RoPE."""
    text = vars(config.get_text_config())
    return {name: text.get(name) for name in (LENGTH, ROPE)} if text.get(ROPE) else {}


def recorded_positions(adapter: Path) -> dict[str, Any]:
    """Read the :func:`positions_of` the base model from an adapter's record; {} if it has none."""
    positions = read_record(adapter).get(POSITIONS_KEY)
    return positions if isinstance(positions, dict) else {}


def trained_positions(config: Any, adapter: str) -> dict[str, Any]:
    """Return the position settings that an adapter was trained with; {} if its base already has them.

    A base with a longer context keeps its own settings, since users also extend a context after training.
    """
    current, trained = positions_of(config), recorded_positions(Path(adapter))
    if not (current and trained) or trained == current:
        return {}
    model_type = {"model_type": config.model_type}
    base_has_longer_context = (context_in(current | model_type) or 0) > (context_in(trained | model_type) or 0)
    if not base_has_longer_context:
        return trained
    if trained.get(ROPE) != current[ROPE]:
        before, now = describe_positions(trained), describe_positions(current)
        warn_once(f"{adapter} was trained with {before}. Its base now has {now}, and keeps them.")
    return {}


def describe_positions(settings: Settings) -> str:
    """Describe position settings: "no RoPE scaling, rope_theta 10000 and max_position_embeddings 2048"."""
    scaling, rope = scaling_of(settings), settings.get(ROPE) or {}
    kind = f"RoPE scaling {scaling['rope_type']} by {scaling.get('factor')}" if scaling else "no RoPE scaling"
    theta = f", rope_theta {rope['rope_theta']:g}" if "rope_theta" in rope else ""
    return f"{kind}{theta} and {LENGTH} {settings.get(LENGTH)}"


def complete_config(model: Any, directory: Path) -> None:
    """Add the keys of transformers 4 to a saved config.json. Copy them from the original file, or derive them."""
    saved = _read_config_json(directory)
    original = _read_config_json(hub.folder_of(model.name_or_path or str(directory)))
    # If loading took the RoPE settings from an adapter, the original's are wrong, and must not be copied.
    if getattr(model, "raft_has_trained_positions", False):
        text_part(original).update({"rope_scaling": None} | _rope_as_v4(text_part(saved)))
    is_same_type = original.get("model_type") == saved.get("model_type")
    _add_v4_keys(saved, original if is_same_type else {}, model.config)
    if getattr(model, "raft_has_router_loss", False):  # loading has turned this setting off, so restore it
        saved.get("text_config", saved)["output_router_logits"] = True
    write_sorted_json(directory / "config.json", saved)


def _read_config_json(folder: Path) -> dict[str, Any]:
    """Read a folder's config.json, or return {}. Version 5 writes an infinite number as ``{"__float__": ...}``."""

    def decode_float(value: dict[str, Any]) -> Any:
        return float(value["__float__"]) if "__float__" in value else value

    file = folder / "config.json"
    return json.loads(file.read_bytes(), object_hook=decode_float) if file.is_file() else {}


def _add_v4_keys(saved: dict[str, Any], original: dict[str, Any], config: Any) -> None:
    """Add the keys of transformers 4 to ``saved`` in place, also in nested configurations."""
    for name in config.sub_configs:
        if isinstance(saved.get(name), dict):
            _add_v4_keys(saved[name], original.get(name) or {}, getattr(config, name))

    _copy_missing_keys(saved, original, config)
    _adjust_for_other_programs(saved)


def _copy_missing_keys(saved: dict[str, Any], original: dict[str, Any], config: Any) -> None:
    """Add the original's keys to ``saved``, the derived RoPE keys, and the number of experts under its old name."""
    # attribute_map lists aliases of keys, such as {"num_experts": "num_local_experts"}.
    expert_keys = {old: saved[new] for old, new in config.attribute_map.items() if new in saved and "experts" in old}
    if not _may_copy_rope_scaling(saved, original):
        original = {key: value for key, value in original.items() if key != "rope_scaling"}
    candidates = expert_keys | _rope_as_v4(saved) | original  # the original's values win
    for key, value in candidates.items():
        is_missing = key not in saved and key not in NOT_INHERITED
        if is_missing or key in _ALWAYS_INHERITED:
            saved[key] = value


def _may_copy_rope_scaling(saved: Settings, original: Settings) -> bool:
    """Whether the original's ``rope_scaling`` is safe in the saved config.json."""
    if not scaling_of(saved):
        return True
    if saved.get("text_config"):  # version 5 rejects the key next to text_config
        return False
    return bool(original.get("rope_scaling"))  # copying "rope_scaling": null would hide the scaling from version 4


def _adjust_for_other_programs(saved: dict[str, Any]) -> None:
    """Change the settings that other programs read differently, in place."""
    if "tie_word_embeddings" in saved and saved.get("text_config"):
        saved["text_config"]["tie_word_embeddings"] = saved["tie_word_embeddings"]
    if saved.get("model_type") == "granitemoehybrid" and saved.get("layer_types"):
        saved["layer_types"] = [_GRANITE_LAYERS_IN_V4.get(name, name) for name in saved["layer_types"]]
    is_yarn = scaling_of(saved).get("rope_type") == "yarn" and ORIGINAL in (saved.get(ROPE) or ())
    if is_yarn and context_in(saved) != saved.get(LENGTH):
        _declare_extended_context(saved)
    if "dtype" in saved:
        saved["torch_dtype"] = saved["dtype"]


def _declare_extended_context(saved: dict[str, Any]) -> None:
    """Set the length to YaRN's extended context, since llama.cpp and Ollama stop there. Outputs do not change."""
    if saved.get("rope_scaling"):
        saved["rope_scaling"] = {ORIGINAL: saved[ROPE][ORIGINAL]} | saved["rope_scaling"]
    saved[LENGTH] = context_in(saved)


def _rope_as_v4(saved: dict[str, Any]) -> dict[str, Any]:
    """Translate ``rope_parameters``, which may differ by layer type, to the keys of transformers 4.

    {"rope_theta": 1e6, "rope_type": "yarn", "factor": 4} becomes
    {"rope_theta": 1e6, "rope_scaling": {"rope_type": "yarn", "factor": 4}}.
    """
    parameters = saved.get("rope_parameters") or {}
    rope = dict(parameters.get("full_attention") or parameters)
    if "rope_theta" not in rope:
        return {}
    v4_keys = {name: rope.pop(name) for name in ("rope_theta", "partial_rotary_factor") if name in rope}
    if sliding := parameters.get("sliding_attention"):
        if saved.get("model_type") == "modernbert-decoder":
            return {"global_rope_theta": v4_keys["rope_theta"], "local_rope_theta": sliding["rope_theta"]}
        if saved.get("model_type") not in ("gemma3_text", "gemma3n_text", "olmo3"):
            return {}  # version 4 lacks the other model types with RoPE per layer type
        v4_keys["rope_local_base_freq"] = sliding["rope_theta"]
    if rope.get("rope_type", "default") != "default" or "mrope_section" in rope:
        v4_keys["rope_scaling"] = rope
    if saved.get("model_type", "").startswith("gpt_neox"):
        v4_keys |= {"rotary_emb_base": v4_keys["rope_theta"], "rotary_pct": v4_keys.get("partial_rotary_factor", 1.0)}
    return v4_keys

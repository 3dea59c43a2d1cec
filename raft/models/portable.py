"""Make a saved config.json readable by transformers 4 too, which silently takes defaults for the keys of version 5."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from raft.core import hub
from raft.models._positions import LENGTH, ORIGINAL, ROPE, context_in, scaling_of, text_part

NOT_INHERITED = {"_name_or_path", "quantization_config", "id2label", "label2id", "num_labels", "value_head_prefix"}
GRANITE_LAYERS = {"linear_attention": "mamba", "full_attention": "attention"}
AS_PUBLISHED = {"layer_types", "layers_block_type"}  # version 5 renames their values


def complete_config(model: Any, directory: Path) -> None:
    """Add the keys of version 4 to the config.json of a model: those of its original file, else derived ones."""
    file, source = directory / "config.json", hub.folder_of(model.name_or_path or str(directory)) / "config.json"
    saved: Any
    original: Any
    saved, original = (
        json.loads(one.read_bytes(), object_hook=_number) if one.is_file() else {} for one in (file, source)
    )
    if getattr(model, "raft_has_trained_positions", False):  # they replace those of the original
        text_part(original).update({"rope_scaling": None} | _rope(text_part(saved)))
    _complete(saved, original if original.get("model_type") == saved.get("model_type") else {}, model.config)
    if getattr(model, "raft_has_router_loss", False):
        saved.get("text_config", saved)["output_router_logits"] = True
    file.write_text(json.dumps(saved, indent=2, sort_keys=True) + "\n")


def _number(value: dict[str, Any]) -> Any:
    """Read an infinite number, which version 5 writes as an object."""
    return float(value["__float__"]) if "__float__" in value else value


def _complete(saved: dict[str, Any], original: dict[str, Any], config: Any) -> None:
    for name in config.sub_configs:
        if isinstance(saved.get(name), dict):
            _complete(saved[name], original.get(name) or {}, getattr(config, name))
    aliases = {old: saved[new] for old, new in config.attribute_map.items() if new in saved and "experts" in old}
    if scaling_of(saved) and (saved.get("text_config") or not original.get("rope_scaling")):
        # Version 5 fails on a scaling beside text_config, and version 4 would obey a null.
        original = {key: value for key, value in original.items() if key != "rope_scaling"}
    for key, value in (aliases | _rope(saved) | original).items():
        if key in AS_PUBLISHED or (key not in saved and key not in NOT_INHERITED):
            saved[key] = value
    if "tie_word_embeddings" in saved and saved.get("text_config"):
        saved["text_config"]["tie_word_embeddings"] = saved["tie_word_embeddings"]
    if saved.get("model_type") == "granitemoehybrid" and saved.get("layer_types"):
        saved["layer_types"] = [GRANITE_LAYERS.get(name, name) for name in saved["layer_types"]]
    is_yarn = scaling_of(saved).get("rope_type") == "yarn" and ORIGINAL in (saved.get(ROPE) or ())
    if is_yarn and context_in(saved) != saved.get(LENGTH):
        _declare_extended_context(saved)
    if "dtype" in saved:
        saved["torch_dtype"] = saved["dtype"]


def _declare_extended_context(saved: dict[str, Any]) -> None:
    """Raise the length to what YaRN reaches, because llama.cpp and Ollama read no further. It changes no output."""
    if saved.get("rope_scaling"):
        saved["rope_scaling"] = {ORIGINAL: saved[ROPE][ORIGINAL]} | saved["rope_scaling"]
    saved[LENGTH] = context_in(saved)


def _rope(saved: dict[str, Any]) -> dict[str, Any]:
    """Translate ``rope_parameters``, which may differ by the type of layer."""
    parameters = saved.get("rope_parameters") or {}
    rope = dict(parameters.get("full_attention") or parameters)
    if "rope_theta" not in rope:
        return {}
    keys = {name: rope.pop(name) for name in ("rope_theta", "partial_rotary_factor") if name in rope}
    if local := parameters.get("sliding_attention"):
        if saved.get("model_type") == "modernbert-decoder":
            return {"global_rope_theta": keys["rope_theta"], "local_rope_theta": local["rope_theta"]}
        if saved.get("model_type") not in ("gemma3_text", "gemma3n_text", "olmo3"):
            return {}  # version 4 does not have the others
        keys["rope_local_base_freq"] = local["rope_theta"]
    if rope.get("rope_type", "default") != "default" or "mrope_section" in rope:
        keys["rope_scaling"] = rope
    if saved.get("model_type", "").startswith("gpt_neox"):
        keys |= {"rotary_emb_base": keys["rope_theta"], "rotary_pct": keys.get("partial_rotary_factor", 1.0)}
    return keys

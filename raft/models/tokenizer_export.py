"""Save a tokenizer next to a model, so that every program reads texts as training did. Does not import torch."""

from __future__ import annotations

from copy import copy
from pathlib import Path
from typing import Any

from raft.core import json_file
from raft.core.terminal import warn_once
from raft.data.chat._served_tools import TOOL_FORM
from raft.data.chat.turns import SAMPLING
from raft.models._task import TASK
from raft.models.tokenizer_files import PROBES, SETTINGS, save_tokenizer
from raft.runs.files import write_json

GENERIC = "PreTrainedTokenizerFast"
"""The class that follows tokenizer.json as it is, in transformers 4 and 5."""


def export_tokenizer(tokenizer: Any, directory: Path) -> None:
    """Add a tokenizer to the directory of a saved model, with the template, stop strings and task of its training."""
    tokenizer = copy(tokenizer)
    tokenizer.chat_template = getattr(tokenizer, "raft_chat_template", tokenizer.chat_template)
    save_tokenizer(tokenizer, directory)
    settings = _with_usage(json_file.read_object(directory / SETTINGS), tokenizer)
    if "auto_map" in settings or not hasattr(tokenizer, "backend_tokenizer"):  # its own code may run only on request
        _write_settings(directory, settings)
        return
    # AutoTokenizer takes the class, and with it the special tokens, from config.json, which an adapter lacks.
    name = type(tokenizer).__name__.replace("TokenizersBackend", GENERIC)
    complete = tokenizer.special_tokens_map | settings | {"tokenizer_class": name}
    for attempt in (settings, complete) if settings.get("tokenizer_class") else (complete,):
        _write_settings(directory, attempt)
        if _loads_alike(tokenizer, directory):
            return
    tokenizer.backend_tokenizer.save(str(directory / "tokenizer.json"))
    _write_settings(directory, complete | {"tokenizer_class": GENERIC})
    if not _loads_alike(tokenizer, directory):
        warn_once(
            f"transformers builds the tokenizer of {tokenizer.name_or_path} in its own way, so some texts get other "
            f"tokens than in training. In other programs, load it with {GENERIC} instead of AutoTokenizer."
        )


def _with_usage(settings: dict[str, Any], tokenizer: Any) -> dict[str, Any]:
    """Replace the original's chat template, stop strings, system message and task in tokenizer_config.json."""
    keys = (*SAMPLING, TASK, TOOL_FORM)
    settings = {key: value for key, value in settings.items() if key not in keys}
    if "chat_template" in settings and isinstance(tokenizer.chat_template, str):  # older programs read only this one
        settings["chat_template"] = tokenizer.chat_template
    return settings | {key: value for key, value in getattr(tokenizer, "init_kwargs", {}).items() if key in keys}


def _write_settings(directory: Path, settings: dict[str, Any]) -> None:
    if settings != json_file.read_object(directory / SETTINGS):
        write_json(directory / SETTINGS, settings)


def _loads_alike(tokenizer: Any, directory: Path) -> bool:
    """Whether ``AutoTokenizer`` finds the same special tokens in the directory, and splits some texts alike."""
    from transformers import AutoTokenizer

    def behaviour(one: Any) -> tuple[object, ...]:
        texts = [*PROBES, f"a{tokenizer.eos_token or ''}b"]
        return one.special_tokens_map, one(texts, split_special_tokens=False).input_ids

    try:
        return behaviour(AutoTokenizer.from_pretrained(directory, trust_remote_code=False)) == behaviour(tokenizer)
    except MemoryError:
        raise
    except Exception:  # libraries raise unrelated types for a class that does not fit the files
        return False

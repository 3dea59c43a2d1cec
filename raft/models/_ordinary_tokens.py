"""Turn a user's special tokens into ordinary added tokens, with the same IDs. Does not import torch.

A special token is markup: a message cannot contain it, and decoding removes it, also in servers. A token that the
responses of the training data contain must survive both.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from raft.core import hub, json_file
from raft.core.config import ModelConfig
from raft.data.chat._own_tokens import own_tokens, spelled_in
from raft.data.rows import Row
from raft.models.pretrained import PAD_TOKENS, load_tokenizer
from raft.models.tokenizer_export import export_tokenizer
from raft.models.tokenizer_files import SETTINGS, SPECIAL_TOKENS, TURN_TOKENS
from raft.runs.files import write_json


def special_in_messages(
    tokenizer: Any, model: ModelConfig, rows: Iterable[Row], named: Collection[str] = ()
) -> list[str]:
    """List the user's own special tokens that the rows spell. The raw template reads them as they are."""
    if model.template == "raw":
        return []
    own, added = own_tokens(tokenizer, named), tokenizer.added_tokens_decoder
    special = {text for text, token in own.items() if added[token].special} - {*PAD_TOKENS, *TURN_TOKENS}
    if not (found := spelled_in(rows, special, named)):
        return []
    reserved = [*_with_roles(model.model_name_or_path)]
    return sorted(text for text in found if own[text] not in reserved)


def _with_roles(model: str) -> Iterator[object]:
    """Yield the IDs that a model's settings name, such as those of its end tokens and of images."""
    for file in filter(None, (hub.file_in(model, name) for name in ("config.json", "generation_config.json"))):
        for key, value in json_file.read_object(file).items():
            if key.endswith(("_token_id", "_token_index")):
                yield from value if isinstance(value, list) else [value]


def with_ordinary(tokenizer: Any, model: ModelConfig, tokens: Collection[str]) -> Any:
    """Return a tokenizer in which these tokens are not special. Only its files offer a way to change that."""
    if not tokens:
        return tokenizer
    with TemporaryDirectory() as folder:
        export_tokenizer(tokenizer, Path(folder))
        for file in filter(Path.is_file, (Path(folder, name) for name in ("tokenizer.json", SETTINGS, SPECIAL_TOKENS))):
            write_json(file, _without_marks(json_file.read_object(file), tokens))
        changed = load_tokenizer(replace(model, model_name_or_path=folder, template="raw", chat_template_kwargs=None))
    changed.name_or_path = tokenizer.name_or_path
    return changed


def _without_marks(settings: dict[str, Any], tokens: Collection[str]) -> dict[str, Any]:
    for token in (*settings.get("added_tokens", ()), *settings.get("added_tokens_decoder", {}).values()):
        if token["content"] in tokens:
            token["special"] = False
    for key in ("additional_special_tokens", "extra_special_tokens"):
        if isinstance(listed := settings.get(key), list):
            settings[key] = [one for one in listed if (one["content"] if isinstance(one, dict) else one) not in tokens]
    return settings

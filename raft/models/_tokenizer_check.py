"""Check that each file of a saved tokenizer gives the tokens of training, without transformers."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from raft.core import json_file
from raft.models._original_files import kept_vocabularies
from raft.models.tokenizer_files import ADDED, PROBES, SETTINGS


def tokenizer_faults(tokenizer: Any, directory: Path) -> Iterator[str]:
    """Yield a phrase for each file that is missing, or that would give a program other tokens."""
    original = getattr(tokenizer, "raft_original", None)
    vocabularies = kept_vocabularies(tokenizer)
    for name, content in vocabularies.items():
        if not (directory / name).is_file():
            yield f"it lacks the base's {name}"
        elif (directory / name).read_bytes() != content:
            yield f"its {name} is not the base's"
    new = {text: i for text, i in tokenizer.get_added_vocab().items() if original and i >= original.size}
    if vocabularies and (unlisted := sorted(new.items() - _listed(directory).items())):
        yield f"programs that read {min(vocabularies)} cannot find the added token {unlisted[0][0]}"
    if hasattr(tokenizer, "backend_tokenizer") and (directory / "tokenizer.json").is_file():
        yield from _split_otherwise(tokenizer, directory / "tokenizer.json", [*new])


def _listed(directory: Path) -> dict[str, int]:
    """Read the added tokens as llama.cpp's converter does."""
    added, settings = (
        json_file.read_object(file) if file.is_file() else {} for file in (directory / ADDED, directory / SETTINGS)
    )
    return added | {token["content"]: int(i) for i, token in settings.get("added_tokens_decoder", {}).items()}


def _split_otherwise(tokenizer: Any, file: Path, new: list[str]) -> Iterator[str]:
    from tokenizers import Tokenizer

    saved = Tokenizer.from_file(str(file))
    saved.no_padding()
    saved.no_truncation()
    for text in (*PROBES, *(f"a{token}b" for token in new)):
        trained = tokenizer(text, add_special_tokens=False, split_special_tokens=False).input_ids
        if saved.encode(text, add_special_tokens=False).ids != trained:
            yield f"its tokenizer.json splits {text!r} otherwise than training did"
            return

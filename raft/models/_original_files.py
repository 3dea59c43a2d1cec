"""The vocabulary files of a tokenizer's base, which stay valid when tokens are added. Does not import torch."""

from __future__ import annotations

from dataclasses import replace
from fnmatch import fnmatch
from typing import Any

_WITHOUT_ADDED_TOKENS = ("*.model", "*.spm", "vocab.*", "merges.txt", "*.tiktoken")


def kept_vocabularies(tokenizer: Any) -> dict[str, bytes]:
    """Return those files by name, as they were when the tokenizer was loaded."""
    files = tokenizer.raft_original.files if hasattr(tokenizer, "raft_original") else {}
    return {name: files[name] for name in files if any(fnmatch(name, kind) for kind in _WITHOUT_ADDED_TOKENS)}


def adopt_files(tokenizer: Any, base: Any) -> None:
    """Have a tokenizer saved with the files of its base that it has lost."""
    if kept_vocabularies(base).keys() - kept_vocabularies(tokenizer).keys():
        tokenizer.raft_original = replace(base.raft_original, is_mended=True)
    else:  # such as the processors of images
        lost = {name: content for name, content in base.raft_original.files.items() if "processor" in name}
        tokenizer.raft_original = replace(tokenizer.raft_original, files=lost | tokenizer.raft_original.files)

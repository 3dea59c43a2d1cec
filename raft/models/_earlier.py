"""The rules for models that runs of format 9 or earlier lack."""

from __future__ import annotations

from raft.core.versions import Since


def reaches_named_weights() -> bool:
    """Whether names are looked up in the model. Up to format 9, only those of transformers 4 reached experts."""
    return Since.NAMED_WEIGHTS.applies()


def merges_whole() -> bool:
    """Whether a merged adapter of the text part gets the other modalities back. Up to format 9, it did not."""
    return Since.WHOLE_MERGE.applies()


def samples_windows_fast() -> bool:
    """Whether windows and hybrids have the faster ways of sampling. Up to format 9, a journal has other batches."""
    return Since.SAMPLED_WINDOWS.applies()


def keeps_rows_apart() -> bool:
    """Whether trained rows of tokens get their own product. Up to format 9, peft ran them, which rounds otherwise."""
    return Since.ROWS_APART.applies()

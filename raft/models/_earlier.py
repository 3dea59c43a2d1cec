"""The rules for models that runs of format 10 or earlier lack."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raft.core.versions import Since
from raft.data.chat._served_tools import TAGS, TOOL_FORM
from raft.data.chat.markup import markup_of
from raft.data.tokens._token_limit import measuring_groups
from raft.models._tool_form import card_shows_tools, run_shows_tools
from raft.runs._moved import environment_of
from raft.runs._stored_run import run_of
from raft.runs.formats import rules_of

if TYPE_CHECKING:  # they import torch
    from raft.data.tokens.batching import Batching
    from raft.data.tokens.encoding import TokenRow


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


def recognise_tags(tokenizer: Any, model: str) -> None:
    """Add the form of tools to the tokenizer of a model that was saved before models recorded it."""
    if TOOL_FORM in tokenizer.init_kwargs:
        return
    if run := run_of(model):
        environment = environment_of(run)
        is_earlier = not Since.SERVED_CALLS.applies(rules_of(environment, environment.get("format", 1)))
        had_tags = is_earlier and run_shows_tools(run)
    else:
        had_tags = card_shows_tools(Path(model))
    if had_tags and not (tokenizer.chat_template and markup_of(tokenizer).call_syntax):
        tokenizer.init_kwargs[TOOL_FORM] = TAGS


def probe_groups(rows: Sequence[TokenRow], batching: Batching) -> Sequence[Sequence[int]]:
    """Group the rows on which a step is measured. Up to format 10, a checkpoint's record has them unsorted."""
    if Since.SHARED_BEGINNINGS.applies():
        return measuring_groups(rows, batching, len(rows))
    size = _rows_per_pass(rows)
    return [range(len(rows))[start : start + size] for start in range(0, len(rows), size)]


def anchor_groups(rows: Sequence[TokenRow], batching: Batching, max_rows: int) -> Sequence[Sequence[int]]:
    """Group the rows that the anchor's reference reads. Up to format 10, all counted as long as the longest."""
    if Since.SHARED_BEGINNINGS.applies():
        return measuring_groups(rows, batching, max_rows)
    return batching.groups(rows, min(_rows_per_pass(rows), max_rows))


def _rows_per_pass(rows: Sequence[TokenRow]) -> int:
    return max(1, 1024 // max(len(row.tokens) for row in rows))


def unties_own_head() -> bool:
    """Whether a head that differs from its tied embeddings is kept. Up to format 10, ZeRO-3 trained only those."""
    return Since.OWN_HEAD.applies()


def reads_scaled_context() -> bool:
    """Whether a factor of RoPE scaling extends the context. Up to format 10, only its stated length counted."""
    return Since.SCALED_CONTEXT.applies()

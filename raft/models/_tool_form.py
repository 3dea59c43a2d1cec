"""The form of tools that a saved model takes along. Does not import torch."""

from __future__ import annotations

import re
from contextlib import suppress
from copy import copy
from pathlib import Path
from typing import Any

from raft.core.errors import UserError
from raft.core.folders import entries
from raft.data.chat._served_tools import HERMES, OWN_SYNTAX, TAGS, TOOL_FORM, with_preamble
from raft.data.chat.markup import markup_of
from raft.runs._moved import relocated
from raft.runs._stored_run import settings_of

_IN_EARLIER_CARDS = b"The results were measured with tools, an environment or replies"
_KEYS_OF_TOOLS = re.compile(rb'"(tools|functions|tool_calls)"\s*:\s*("?\[)\s*[^\s\]]')
_NUM_BYTES = 1 << 18  # of a file's start


def record_tool_form(tokenizer: Any, form: str | None) -> None:
    """Give a run's exports the form of its tools. A run without tools, whose ``form`` is None, keeps the model's.

    Any form but ``TAGS`` means the exported template's own syntax if it has one, and else the preamble.
    """
    form = form or tokenizer.init_kwargs.get(TOOL_FORM)
    exported = copy(tokenizer)
    exported.chat_template = getattr(tokenizer, "raft_chat_template", tokenizer.chat_template)
    if not (form and exported.chat_template):
        return
    markup = markup_of(exported)
    if syntax := markup.call_syntax:
        is_hermes = re.search(r'<tool_call>\s*\{"name": "\Z', syntax.opening)
        form = HERMES if is_hermes else OWN_SYNTAX
    elif form != TAGS:
        form, has_system = HERMES, markup.system_messages == "rendered"
        tokenizer.raft_chat_template = with_preamble(exported.chat_template, has_system=has_system)
    tokenizer.init_kwargs[TOOL_FORM] = form


def run_shows_tools(run: Path) -> bool:
    """Whether a run that has no record of it had tools: by its flags, its first samples, or the start of its data."""
    with suppress(UserError):  # a damaged run must not keep its model from loading
        settings = settings_of(run)
        if settings.get("tools") or settings.get("environment"):
            return True
        data = relocated({"dataset_path": settings.get("dataset_path") or ""}, run)["dataset_path"]
        files = [*entries(run, "iterations/*/samples.jsonl")[:1], *(Path(name.strip()) for name in data.split(","))]
        return any(_KEYS_OF_TOOLS.search(_start_of(file)) for file in files)
    return False


def card_shows_tools(model: Path) -> bool:
    """Whether a model has the card that 1.4.0 and earlier wrote after a run with ``--tools``."""
    return _IN_EARLIER_CARDS in _start_of(model / "README.md")


def _start_of(file: Path) -> bytes:
    with suppress(OSError):
        if file.is_file():  # reading a pipe would wait
            with file.open("rb") as opened:
                return opened.read(_NUM_BYTES)
    return b""

"""The part of a language model's card that answers a message with transformers alone. Does not import torch."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raft.core import json_file
from raft.core.folders import entries
from raft.data.chat.turns import STOP_STRINGS, SYSTEM
from raft.models.tokenizer_files import SETTINGS

GENERATION = "generation_config.json"


def usage_card(directory: Path, place: Path) -> str:
    """Format the card of a model without results, which is written in ``directory`` and used at ``place``."""
    return f"# {place.name}\n\n{answering_example(directory, public(str(place)))}\n"


def answering_example(directory: Path, name: str, *, system: str | None = None) -> str:
    """Format a Python snippet for the saved model or adapter in ``directory``, which readers find as ``name``."""

    def setting(file: str, key: str) -> Any:
        return json_file.read_object(directory / file).get(key) if (directory / file).is_file() else None

    is_adapter = (directory / "adapter_config.json").is_file()
    ends, stop = setting(GENERATION, "eos_token_id"), setting(SETTINGS, STOP_STRINGS) or ()
    chats = any(entries(directory, "*chat_template*")) or bool(setting(SETTINGS, "chat_template"))
    system = system or setting(SETTINGS, SYSTEM)
    return example(name, is_adapter=is_adapter, system=system, ends=ends, stop=stop, chats=chats)


def example(
    published_as: str,
    *,
    is_adapter: bool,
    system: str | None = None,
    ends: int | list[int] | None = None,
    stop: Sequence[str] = (),
    chats: bool = True,
) -> str:
    """Format a Python snippet that answers a message; transformers loads adapters too if peft is installed.

    Args:
        chats: whether the model has a chat template; otherwise it continues a text.
    """
    name, loading, options = _literal(published_as), ")", "max_new_tokens=64"
    if is_adapter:  # transformers would take tokenizer and end tokens from its base
        loading = f', tokenizer={name}, dtype="float32")  # with peft installed'
        options += f", eos_token_id={ends}" if ends is not None else ""
    options += ", stop_strings=stop, tokenizer=chat.tokenizer" if stop else ""
    messages = [
        "messages = [",
        system and f'    {{"role": "system", "content": {_literal(system)}}},  # as in training',
        '    {"role": "user", "content": "How do I get over jet lag?"},\n]',
    ]
    asking = f'chat(messages, {options})[0]["generated_text"][-1]["content"]'
    continuing = f'chat("The sea is", return_full_text=False, {options})[0]["generated_text"]'
    lines = [
        "from transformers import pipeline\n",
        f'chat = pipeline("text-generation", {name}{loading}',
        *(messages if chats else []),
        f"stop = {_literal([*stop])}  # as in training" if stop else None,
        f"answer = {asking if chats else continuing}",
        "answer = min((answer.split(text)[0] for text in stop), key=len)" if stop else None,
        "print(answer.strip())",
    ]
    return "\n".join(["```python", *filter(None, lines), "```"])


def _literal(value: object) -> str:
    """Format texts as Python source on one line, without backticks, which would end the snippet."""
    return json.dumps(value, ensure_ascii=False).replace("`", "\\x60")


def public(text: str) -> str:
    """Shorten an absolute path to its last two parts, since cards are published."""
    return "/".join(Path(text).parts[-2:]) if text.startswith("/") else text

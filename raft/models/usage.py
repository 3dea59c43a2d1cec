"""The part of a language model's card that answers a message with transformers alone. Does not import torch."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from raft.core import json_file
from raft.core.folders import entries
from raft.data.chat.turns import STOP_STRINGS, SYSTEM
from raft.data.columns import CHOICES, plain_name
from raft.models._task import ModelTask
from raft.models.tokenizer_files import SETTINGS

GENERATION = "generation_config.json"
_MESSAGE = "How do I get over jet lag?"
_SCHEMA = "CREATE TABLE flights (origin TEXT, hours INTEGER);"
_LOADING = 'chat = pipeline("text-generation", '


def usage_card(directory: Path, place: Path) -> str:
    """Format the card of a model without results, which is written in ``directory`` and used at ``place``."""
    return f"# {place.name}\n\n{answering_example(directory, public(str(place)))}\n"


def answering_example(directory: Path, name: str, *, system: str | None = None, task: ModelTask | None = None) -> str:
    """Format a Python snippet for the saved model or adapter in ``directory``, which readers find as ``name``.

    Args:
        system, task: for a model of an earlier release, whose files lack them.
    """

    def read(file: str) -> dict[str, Any]:
        return json_file.read_object(directory / file) if (directory / file).is_file() else {}

    settings = read(SETTINGS)
    return example(
        name,
        is_adapter=(directory / "adapter_config.json").is_file(),
        system=settings.get(SYSTEM) or system,
        ends=read(GENERATION).get("eos_token_id"),
        stop=settings.get(STOP_STRINGS) or (),
        chats=any(entries(directory, "*chat_template*")) or bool(settings.get("chat_template")),
        task=ModelTask.read(settings, directory) or task,
    )


def example(
    published_as: str,
    *,
    is_adapter: bool,
    system: str | None = None,
    ends: int | list[int] | None = None,
    stop: Sequence[str] = (),
    chats: bool = True,
    task: ModelTask | None = None,
) -> str:
    """Format a Python snippet that answers a message; transformers loads adapters too if peft is installed.

    Args:
        chats: whether the model has a chat template; otherwise it continues a text.
    """
    task, name = task or ModelTask(), _literal(published_as)
    imports, loading, lines = "pipeline", [name], []
    if is_adapter:  # transformers would take the tokenizer and the generation settings from its base
        loading += [f"tokenizer={name}", 'dtype="float32"']
    if is_adapter and ends is not None:
        imports = "GenerationConfig, pipeline"
        lines.append(f'own = {{"generation_config": GenerationConfig(eos_token_id={ends})}}  # not that of the base')
        loading.append("model_kwargs=own")
    if task.generate_options:
        decoding = ", ".join(f'"{key}": {value}' for key, value in task.generate_options.items())
        lines.append(f"decoding = {{{decoding}}}  # as measured")
        loading.append("**decoding")
    lines.append(f"{_LOADING}{', '.join(loading)}){'  # with peft installed' if is_adapter else ''}")

    options = f"max_new_tokens={task.max_new_tokens or 64}"
    if stop:
        lines.append(f"stop = {_literal([*stop])}  # as in training")
        options += ", stop_strings=stop, tokenizer=chat.tokenizer"
    if chats:
        lines += [*_messages(task, system), *_answering(task, options)]
    else:
        lines.append(f'answer = chat("The sea is", return_full_text=False, {options})[0]["generated_text"]')
    if stop:
        lines.append("answer = min((answer.split(text)[0] for text in stop), key=len)")
    code = ["```python", f"from transformers import {imports}\n", *lines, "print(answer.strip())", "```"]
    return "\n".join(code) + _for_clients(task, system, stop)


def _messages(task: ModelTask, system: str | None) -> Iterator[str]:
    """Yield the code that builds the conversation as training did."""
    template, content = task.template, _literal(_MESSAGE)
    if template:
        yield "row = {  # as texts: a list of texts has one on each line, and other lists and objects are JSON"
        for path in dict.fromkeys(template.paths):
            yield f"    {_literal(path)}: {_literal(_sample_value(path))},"
        yield "}"
        parts = [_literal(template.texts[0])]
        for path, text in zip(template.paths, template.texts[1:], strict=True):
            parts += [f"row[{_literal(path)}]", _literal(text)]
        joined = " + ".join(part for part in parts if part != '""')
        yield f"prompt = ({joined}).strip()  # as in training"
        content = "prompt"
    if task.puts_schema_first:
        yield f"schema = {_literal(_SCHEMA)}  # of your database, each statement on a new line"
        content = f'schema + "\\n\\n" + {content}'
    yield "messages = ["
    if system:
        yield f'    {{"role": "system", "content": {_literal(system)}}},  # as in training'
    yield f'    {{"role": "user", "content": {content}}},'
    yield "]"


def _sample_value(path: str) -> str:
    """Return a text that shows the form of a column."""
    if plain_name(path) in CHOICES:
        return "A. Sleep\nB. Walk"
    return _SCHEMA if plain_name(path) == "schema" else _MESSAGE


def _answering(task: ModelTask, options: str) -> Iterator[str]:
    """Yield the code that answers ``messages``."""
    if not (task.prefill or task.has_own_prefills):
        yield f'answer = chat(messages, {options})[0]["generated_text"][-1]["content"]'
        return
    remark = "as in training" if task.prefill else "write your own: in training, it differed between prompts"
    yield f"start = {_literal(task.rendered_prefill)}  # the start of the answer; {remark}"
    yield "text = chat.tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False) + start"
    yield f'answer = chat(text, add_special_tokens=False, return_full_text=False, {options})[0]["generated_text"]'


def _for_clients(task: ModelTask, system: str | None, stop: Sequence[str]) -> str:
    """Format the paragraph on the parts of the task that a server does not apply by itself."""
    parts = {
        "the system message": system,
        "the filled prompt template": task.prompt_template,
        "the schema": task.sql_schema,
        "the start of the answer": task.prefill or task.has_own_prefills,
        "the stop strings": stop,
        f"`max_tokens` {task.max_new_tokens}": task.max_new_tokens,
        "`temperature` 0": task.temperature == 0,
    }
    needed = ", ".join(part for part, is_needed in parts.items() if is_needed)
    return f"\n\nIf you serve the model, send these with each request: {needed}." if needed else ""


def _renamed(card: str, name: str) -> str:
    """Make the code of a card load the model from another place."""
    line = re.search(rf'(?m)^{re.escape(_LOADING)}(".*?")[,)].*', card)
    return card.replace(line[0], line[0].replace(line[1], _literal(name), 2), 1) if line else card


def _literal(value: object) -> str:
    """Format texts as Python source on one line, without backticks, which would end the snippet."""
    return json.dumps(value, ensure_ascii=False).replace("`", "\\x60")


def public(text: str) -> str:
    """Shorten an absolute path to its last two parts, since cards are published."""
    parts = Path(text).parts
    return "/".join(parts[-2:]) if text.startswith("/") and len(parts) > 2 else text

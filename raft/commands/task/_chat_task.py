"""Ask a model in `raft chat` as its run did."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

from raft.core.errors import UserError
from raft.core.origins import is_given
from raft.core.terminal import warn_once
from raft.data.chat.turns import SYSTEM
from raft.data.dialogues import PREFILL, Message
from raft.data.schemas import schema_of
from raft.models._task import ModelTask
from raft.rollout.answering_config import AnswerConfig
from raft.rollout.parameters import SamplingParams
from raft.rollout.samplers.responder import Answer, Responder


class ChatTask:
    """The parts of a model's task that the user's flags leave open. A model without a task gets messages unchanged.

    Attributes:
        system: the system message of training, until the user gives another or none.
        decoding: the settings of the held-out evaluation, by flag.
    """

    def __init__(self, responder: Responder, flags: AnswerConfig) -> None:
        tokenizer: Any = getattr(getattr(responder, "template", None), "tokenizer", None)
        task = ModelTask.of_tokenizer(tokenizer)
        self.name, self.task, self.tokenizer = responder.name, task or ModelTask(), tokenizer
        self.system: str | None = tokenizer.init_kwargs.get(SYSTEM) if task and not is_given(flags, "system") else None
        measured = ("temperature", "top_p", "top_k", "max_new_tokens") if self.task.generate_options else ()
        self.decoding = {flag: getattr(task, flag) for flag in measured if not is_given(flags, flag)}

    def describe(self) -> Iterator[str]:
        """Yield a line for each part of the task that applies."""
        task = self.task
        texts = {
            "system message": self.system,
            "prompt template": task.prompt_template,
            "schema of": task.sql_schema,
            "answers continue": task.prefill,
        }
        for part, text in texts.items():
            if text:
                yield f"{self.name}, as in training: {part} {json.dumps(text, ensure_ascii=False)}"
        if self.decoding:
            yield f"{self.name}, as measured: {' '.join(f'--{flag} {value}' for flag, value in self.decoding.items())}"
        if task.has_own_prefills:
            yield f"{self.name}: its prompts had their own starts of the answer, which a chat cannot give"

    def sampling(self, flags: SamplingParams) -> SamplingParams:
        """Complete the user's settings with those of the held-out evaluation."""
        decoding = {flag.replace("max_new_tokens", "max_tokens"): value for flag, value in self.decoding.items()}
        params = replace(flags, **decoding)
        return replace(params, min_tokens=min(self.task.min_new_tokens, params.max_tokens))

    def prompt(self, message: str, *, is_first: bool) -> str:
        """Build the user's turn from a message: a text, or a JSON object with the columns of a row."""
        task, template = self.task, self.task.template
        if not (template or task.sql_schema):
            return message
        columns = [path for path in dict.fromkeys(template.paths) if path != "schema"] if template else ["prompt"]
        row = _as_row(message, columns)
        if row is None and (len(columns) != 1 or self._is_filled(message)):
            if len(columns) > 1:
                example = json.dumps(dict.fromkeys(columns, "..."), ensure_ascii=False)
                warn_once(f"{self.name} gets this text without its prompt template. To fill that, send {example}")
            return message
        row = row or {columns[0]: message}
        if task.sql_schema and "schema" not in row:
            row["schema"] = self._schema(row, columns)
        text = template.filled(row, self.name) if template else str(row["prompt"])
        if task.puts_schema_first and is_first and row["schema"] not in text:
            return f"{row['schema']}\n\n{text}"
        return text

    def _is_filled(self, message: str) -> bool:
        """Whether a message already starts and ends with the words of the template."""
        if self.task.template is None:
            return False
        start, end = self.task.template.texts[0].strip(), self.task.template.texts[-1].strip()
        return bool(start or end) and message.startswith(start) and message.endswith(end)

    def _schema(self, row: dict[str, Any], columns: list[str]) -> str:
        try:
            return schema_of(str(self.task.sql_schema), row, self.name)
        except UserError as error:
            example = json.dumps(dict.fromkeys([*columns, "schema"], "..."), ensure_ascii=False)
            warn_once(f"{error}. The prompt has no schema. To give one, send {example}")
            return ""

    def started(self, messages: list[Message]) -> list[Message]:
        """Add the start of the answer to a conversation."""
        return [*messages[:-1], messages[-1] | {PREFILL: self.task.prefill}] if self.task.prefill else messages

    def completed(self, answer: Answer) -> str | None:
        """Return an answer with its start, as later turns see it; None if the task has no start."""
        if not self.task.prefill:
            return None
        sampled = self.tokenizer.decode(answer.tokens)
        space = sampled.removesuffix(sampled.lstrip())  # the answer's text is stripped
        return f"{self.task.prefill}{space}{answer.text}"


def _as_row(message: str, columns: list[str]) -> dict[str, Any] | None:
    """Read a JSON object that names one of the columns; any other message is text."""
    with suppress(ValueError, RecursionError):
        row = json.loads(message)
        if isinstance(row, dict) and any(path in row or path.partition(".")[0] in row for path in columns):
            return row
    return None

"""Render messages with a tokenizer's chat template, and define the built-in templates for models without one."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from raft.core.config import Template
from raft.core.errors import UserError
from raft.data.chat.jinja_template import apply_template
from raft.data.chat.served_tools import as_served, without_preamble
from raft.data.chat.thought_layout import ThoughtLayout
from raft.data.chat.tokenizing import TextEncoder
from raft.data.chat.tool_calls import Call, schemas_of, split_calls, uses_tools, with_calls, with_tools
from raft.data.messages import Message


@dataclass(frozen=True)
class ChatRenderer:
    """A tokenizer's chat template, with the changes that messages need for it.

    Attributes:
        texts: escapes the control tokens in message contents, so that they are encoded as plain text.
        thoughts: moves thoughts into the template's fields; None: they are ordinary text.
        merges_system: whether the system message joins the first user message.
        calls_as_text, time: see ``apply_template``.
        call_tags: the control tokens that stay tokens in the text of an answer.
        serves_tools: whether the template gets only the fields of a tool that a server would pass.
    """

    tokenizer: Any
    texts: TextEncoder
    thoughts: ThoughtLayout | None
    merges_system: bool
    calls_as_text: bool
    time: datetime | None
    call_tags: frozenset[str] = frozenset()
    serves_tools: bool = False

    def render(self, messages: Sequence[Message], *, add_generation_prompt: bool = False) -> str:
        """Render messages; raise UserError if the template rejects them."""
        from jinja2.exceptions import TemplateError

        prepared = self._prepared(messages)
        try:
            return apply_template(
                self.tokenizer,
                prepared,
                add_generation_prompt=add_generation_prompt,
                time=self.time,
                calls_as_text=self.calls_as_text,
            )
        except (TemplateError, ValueError, TypeError) as error:
            # Many templates require the user to start. The assistant's greeting is only context.
            shorter = _without_greetings(messages)
            if len(shorter) < len(messages):
                return self.render(shorter, add_generation_prompt=add_generation_prompt)
            roles = ", ".join(message["role"] for message in messages[:8]) or "no messages"
            reason = " ".join(str(error).split())[:200]
            raise UserError(f"the chat template rejects a conversation of {roles}: {reason}") from error

    def _prepared(self, messages: Sequence[Message]) -> list[Message]:
        has_tools = uses_tools(messages)
        if self.merges_system:
            messages = _with_system_merged(messages)
        prepared = []
        for message in map(_with_served_tools, messages) if self.serves_tools else messages:
            if self.thoughts and has_tools and message["role"] == "assistant":
                content = self._protect_around_calls(message["content"])
            else:
                content = self.texts.protect(
                    message["content"], self.call_tags if message["role"] == "assistant" else ()
                )
            protected = message | {"content": content}
            prepared.append(self.thoughts.in_fields(protected) if self.thoughts else protected)
        return prepared

    def _protect_around_calls(self, content: str) -> str:
        """Protect an answer's text and arguments, but not the tags around its calls, which are tokens of Qwen."""
        text, calls = split_calls(content)
        protected = [Call(self._protect_value(call.name), self._protect_value(call.arguments)) for call in calls]
        return with_calls(self.texts.protect(text, self.call_tags), protected)

    def _protect_value(self, value: Any) -> Any:
        """Protect every string in a JSON value."""
        if isinstance(value, dict):
            return {self._protect_value(key): self._protect_value(item) for key, item in value.items()}
        if isinstance(value, list):
            return [self._protect_value(item) for item in value]
        if isinstance(value, str):
            return self.texts.protect(value)
        return value


def num_before_user(messages: Sequence[Message]) -> int:
    """Count the messages before the first user message; 0 if there is none."""
    return next((i for i, message in enumerate(messages) if message["role"] == "user"), 0)


def _with_served_tools(message: Message) -> Message:
    if "tools" not in message:
        return message
    return with_tools([message], [as_served(schema) for schema in schemas_of([message])])[0]


def _without_greetings(messages: Sequence[Message]) -> list[Message]:
    """Remove the assistant's messages before the first user message."""
    first_user = num_before_user(messages)
    return [message for i, message in enumerate(messages) if i >= first_user or message["role"] != "assistant"]


def _with_system_merged(messages: Sequence[Message]) -> Sequence[Message]:
    """Merge a leading system message into the first user message."""
    if len(messages) < 2 or messages[0]["role"] != "system" or messages[1]["role"] != "user":
        return messages
    system, first_user, *others = messages
    return [{**system, **first_user, "content": f"{system['content']}\n\n{first_user['content']}"}, *others]


# ----------------------------------------------------------------------------------------------------------------------
# The templates for models without a chat template, written in Jinja so that exports work in other programs.

BOS = "{{ bos_token }}"
MARKUP_TEMPLATE = (
    "{% for message in messages %}{% set text = message['content'] %}"
    "{% if message['role'] == 'system' %}{{ text + '\\n' }}"
    "{% elif message['role'] == 'user' %}{{ '###Human: ' + text + '\\n' }}"
    "{% else %}{{ '###Assistant:' + ('' if text[:1] in (' ', '\\n') else ' ') + text + eos_token + '\\n' }}{% endif %}"
    "{% endfor %}{% if add_generation_prompt %}{{ '###Assistant:' }}{% endif %}"
)
"""``--template human_assistant`` as a chat template."""
LMFLOW_TEMPLATE = (
    "{% for m in messages %}{{ {'user': '###Human: ', 'assistant': '###Assistant: '}.get(m.role, '') + m.content }}"
    "{% endfor %}{% if add_generation_prompt %}###Assistant:{% endif %}"
)
"""``--template lmflow`` makes this the tokenizer's chat template: nothing stands between turns."""
RAW_TEMPLATE = (
    "{% for message in messages %}{{ message['content'] }}"
    "{% if message['role'] == 'assistant' %}{{ eos_token }}{% endif %}{% endfor %}"
)
AS_CHAT_TEMPLATES: dict[Template, str] = {"human_assistant": MARKUP_TEMPLATE, "raw": RAW_TEMPLATE}


def automatic_template(tokenizer: Any) -> Template:
    """Resolve ``--template auto``: chat if the tokenizer has a chat template, else human_assistant.

    A model that was trained with a built-in template is exported with its Jinja version. That version resolves to the
    built-in template again, because ``chat`` could tokenise the same text differently from training.
    """
    if not tokenizer.chat_template:
        return "human_assistant"
    source = str(without_preamble(tokenizer.chat_template)).removeprefix(BOS)
    for name, text in AS_CHAT_TEMPLATES.items():
        if source == text:
            return name
    return "chat"

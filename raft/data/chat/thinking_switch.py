"""Find the setting with which a chat template turns thinking on and off, such as ``enable_thinking``."""

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from raft.data.chat.jinja_template import apply_template
from raft.data.chat.probes import QUESTION
from raft.data.chat.template_settings import SETTINGS_KEY, settings_of
from raft.data.messages import Message

_PUBLISHED: tuple[tuple[str, Any, Any], ...] = (  # the setting, and its values for on and for off
    ("enable_thinking", True, False),  # Qwen3, SmolLM3, GLM, Gemma 4, Nemotron
    ("thinking", True, False),  # DeepSeek, Granite 3.3, Kimi
    ("thinking_mode", "enabled", "disabled"),  # MiniMax
    ("thinking_budget", -1, 0),  # Seed
    ("disable_reasoning", False, True),  # Muse
    ("reasoning_effort", "high", "no_think"),  # Hunyuan
    ("reasoning_effort", "high", "none"),  # Command, Inkling
    ("reasoning_effort", "high", "minimal"),  # Solar
)


@dataclass(frozen=True)
class ThinkingSwitch:
    """A template's setting for thinking: its name, and its values for on and for off."""

    name: str
    on: Any
    off: Any
    is_on_by_default: bool

    def is_set_by(self, messages: Sequence[Message]) -> bool:
        """Whether a conversation has its own value for the setting."""
        return self.name in settings_of(messages)

    def is_on(self, messages: Sequence[Message]) -> bool:
        """Whether the template lets the model think in this conversation."""
        if self.is_set_by(messages):
            return bool(settings_of(messages)[self.name] != self.off)
        return self.is_on_by_default

    def turned_off(self, messages: Sequence[Message]) -> tuple[Message, ...]:
        """Return the conversation with thinking turned off."""
        return _with_setting(messages, self.name, self.off)


def find_thinking_switch(tokenizer: Any) -> ThinkingSwitch | None:
    """Return the first published setting that changes the template's prompt, or None."""

    def prompt(messages: Sequence[Message]) -> str:
        return apply_template(tokenizer, messages, add_generation_prompt=True)

    source = str(tokenizer.chat_template)
    for name, on, off in _PUBLISHED:
        # A template that does not know a word may still copy it into the prompt, as gpt-oss does with any effort.
        knows_value = not isinstance(off, str) or re.search(f"['\"]{off}['\"]", source)
        if not (re.search(rf"\b{name}\b", source) and knows_value):
            continue
        with suppress(Exception):  # templates raise anything for what they do not support
            prompt_when_off = prompt(_with_setting(QUESTION, name, off))
            if prompt_when_off != prompt(_with_setting(QUESTION, name, on)):
                return ThinkingSwitch(name, on, off, is_on_by_default=prompt(QUESTION) != prompt_when_off)
    return None


def _with_setting(messages: Sequence[Message], name: str, value: Any) -> tuple[Message, ...]:
    settings = json.dumps(settings_of(messages) | {name: value})
    return (messages[0] | {SETTINGS_KEY: settings}, *messages[1:])

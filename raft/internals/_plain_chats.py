"""Render many plain chats without the conversions of ``apply_chat_template``, which take most of its time.

It depends on transformers' private ``_compile_jinja_template``. Templates run in the same sandbox as there.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

_NUM_CHECKED = 20
_templates: ContextVar[dict[tuple[int, str], _Direct] | None] = ContextVar("chat templates", default=None)


@contextmanager
def rendering_many() -> Iterator[None]:
    """Take the short way within this context, in which no tokenizer may change its special tokens."""
    token = _templates.set({})
    try:
        yield
    finally:
        _templates.reset(token)


def rendered(tokenizer: Any, messages: Sequence[dict[str, Any]], add_generation_prompt: bool) -> str | None:
    """Render messages that have only a role and a text. None: call ``apply_chat_template``."""
    templates, source = _templates.get(), tokenizer.chat_template
    if templates is None or not isinstance(source, str) or not messages:
        return None
    if any(len(message) != 2 or type(message["content"]) is not str for message in messages):
        return None
    if (key := (id(tokenizer), source)) not in templates:
        templates[key] = _Direct(tokenizer)
    try:
        return templates[key].render(messages, add_generation_prompt)
    except Exception:  # the long way reports it
        return None


class _Direct:
    """A compiled template. It is given up if one of its first texts differs from that of transformers."""

    def __init__(self, tokenizer: Any) -> None:
        from transformers import PreTrainedTokenizerBase

        self.tokenizer, self.num_checked = tokenizer, 0
        self.template: Any = None
        self.is_usable = type(tokenizer).apply_chat_template is PreTrainedTokenizerBase.apply_chat_template

    def render(self, messages: Sequence[dict[str, Any]], add_generation_prompt: bool) -> str | None:
        if not self.is_usable:
            return None
        if self.template is None:
            from transformers.utils.chat_template_utils import _compile_jinja_template

            self.template = _compile_jinja_template(self.tokenizer.chat_template)
            self.names = {**self.template.globals, **self.tokenizer.special_tokens_map}
        given = {"tools": None, "documents": None, "add_generation_prompt": add_generation_prompt}
        context = self.template.new_context({**self.names, **given, "messages": messages}, shared=True)
        text = "".join(self.template.root_render_func(context))
        if self.num_checked < _NUM_CHECKED:
            self.is_usable = text == self.tokenizer.apply_chat_template(messages, tokenize=False, **given)
            self.num_checked += 1
        return text if self.is_usable else None

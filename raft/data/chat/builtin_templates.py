"""The templates for models without a chat template, written in Jinja so that exports work in other programs."""

from __future__ import annotations

from typing import Any

from raft.core.config import Template
from raft.data.chat._served_tools import without_preamble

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

    An export of a model that was trained with a built-in template gets that template again. As a chat template, the
    same text could have other tokens than in training.
    """
    if not tokenizer.chat_template:
        return "human_assistant"
    source = str(without_preamble(tokenizer.chat_template)).removeprefix(BOS)
    for name, text in AS_CHAT_TEMPLATES.items():
        if source == text:
            return name
    return "chat"

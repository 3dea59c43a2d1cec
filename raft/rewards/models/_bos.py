"""Restores the BOS of a reward model whose tokenizer adds one, while its chat template does not."""

from __future__ import annotations

from typing import Any

from raft.data.chat.builtin_templates import BOS
from raft.data.chat.templates import ConversationTemplate
from raft.rewards.models.contract_tokenizer import HELLO

ADDED_BOS = BOS + "{# which the tokenizer adds +#}"


def template_with_bos(tokenizer: Any) -> str | None:
    """Return such a model's chat template after BOS; None for any other model.

    The cards of the first Skywork-Reward models pass the rendered text to the tokenizer, as pipelines do.
    """
    bos = tokenizer.bos_token_id
    if tokenizer("a").input_ids[:1] != [bos]:
        return None
    if bos in ConversationTemplate(tokenizer, "chat").encode_prompt(HELLO[0])[:3]:  # white space may come first
        return None
    return ADDED_BOS + str(tokenizer.get_chat_template())

"""The choice between the form of tools that servers parse and the tags of earlier formats."""

from __future__ import annotations

from raft.data.chat._served_tools import TAGS, TOOL_FORM
from raft.data.chat.markup import Markup


def writes_tags(markup: Markup) -> bool:
    """Whether a template without tools gets the tags of earlier formats, for a stored run or for one of its models."""
    form = getattr(markup.tokenizer, "init_kwargs", {}).get(TOOL_FORM)
    return form == TAGS or not markup.options.serves_calls

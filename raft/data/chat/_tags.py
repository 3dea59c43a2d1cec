"""The choice between the form of tools that servers parse and the tags that some stored models have learned."""

from __future__ import annotations

from raft.data.chat._served_tools import TAGS, TOOL_FORM
from raft.data.chat.markup import Markup


def writes_tags(markup: Markup) -> bool:
    """Whether a template without tools writes calls as tags, because the model or its contract says so."""
    form = getattr(markup.tokenizer, "init_kwargs", {}).get(TOOL_FORM)
    return form == TAGS or not markup.rendering.serves_calls

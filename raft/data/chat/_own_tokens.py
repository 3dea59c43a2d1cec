"""Tell the tokens that were added to a tokenizer for a task from those that lay out conversations."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import Any

from raft.core.terminal import note
from raft.data.chat._call_tokens import is_known_call_tag
from raft.data.chat.jinja_template import apply_template
from raft.data.chat.markup import CALL_ENDS
from raft.data.rows import Row

_CHATS = ("user assistant user", "system user", "user assistant tool")


def own_tokens(tokenizer: Any, named: Collection[str] = ()) -> dict[str, int]:
    """Find the tokens beyond the trained vocabulary, and the ``named`` ones, except for markup. Returns their IDs."""
    size, added = tokenizer.vocab_size, tokenizer.get_added_vocab()
    found = {text: token for text, token in added.items() if (token >= size and text.strip()) or text in named}
    if not found:
        return {}
    roles = [text for text in tokenizer.special_tokens_map.values() if isinstance(text, str)]
    written = "\n".join([*roles, *CALL_ENDS, *_written_by_template(tokenizer)])
    return {text: token for text, token in found.items() if text not in written and not is_known_call_tag(text)}


def _written_by_template(tokenizer: Any) -> Iterator[str]:
    """Yield the template and some of its outputs, because it may put a token together from the name of a role."""
    if tokenizer.chat_template:
        yield str(tokenizer.chat_template)
        for chat in _CHATS:
            with suppress(Exception):  # a template may reject a role in any way
                messages = [{"role": role, "content": "."} for role in chat.split()]
                yield apply_template(tokenizer, messages, add_generation_prompt=True)


def spelled_in(rows: Iterable[Row], tokens: Collection[str], named: Collection[str] = ()) -> set[str]:
    """Find the tokens that the data uses: in responses, or in a tenth of its prompts. A few prompts only quote them."""
    pattern = re.compile("|".join(map(re.escape, sorted(tokens, key=len, reverse=True))))
    written, read, num_rows = set[str](), Counter[str](), 0
    for row in rows if tokens else ():
        turns = [turn for turns in (row.messages, *row.branches) for turn in turns]
        answers = [turn["content"] for turn in turns if turn["role"] == "assistant"]
        written.update(pattern.findall("\n".join([*answers, row.chosen or "", row.rejected or ""])))
        read.update({*pattern.findall("\n".join(one["content"] for one in turns if one["role"] != "assistant"))})
        num_rows += 1
    used = written | {text for text, count in read.items() if 10 * count >= num_rows or text in named}
    if rare := sorted(read.keys() - used):
        note(f"rare special tokens in prompts stay text, unless raft sft --add_tokens names them: {' '.join(rare[:5])}")
    return used

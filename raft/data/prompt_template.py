"""Build a prompt from the columns of a row: ``--prompt_template``."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from raft.core.config import require
from raft.core.errors import UserError, brief, nearest
from raft.data.columns import CHOICES, plain_name
from raft.data.dialects import structured
from raft.data.nested_fields import MAX_NAMED, _as_spelled_in, _is_null, describe_missing, field_at
from raft.data.other_columns import _cell_text

FLAG = "--prompt_template"
_PLACE = r"\{\s*([^\W\d][\w .-]*(?:\[\d+\][\w.-]*)*|\d+[^\W\d][\w .-]*)\s*\}"
_OF_LATEX = (  # the commands that start with \n
    "abla|cong|e|earrow|eg|eq|equiv|ewcommand|ewline|ewpage|geq?|gtr|i|leq?|mid|oindent|onumber|orm|ot|otin|"
    "rightarrow|sim|su[bp]seteq|u"
)
_LINE_BREAK = re.compile(rf"\\n(?!(?:{_OF_LATEX})(?![a-zA-Z]))")  # as typed in a shell


@dataclass(frozen=True)
class PromptTemplate:
    """A text with places for columns: ``texts[i]`` stands before ``paths[i]``, and one more text at the end."""

    texts: tuple[str, ...]
    paths: tuple[str, ...]

    def reads(self, column: str) -> bool:
        """Whether the prompt shows a column, or a field in it."""
        return any(f"{plain_name(path)}.".startswith(f"{plain_name(column)}.") for path in self.paths)

    def filled(self, row: Mapping[str, Any], source: str) -> str:
        """Return the prompt of a row; raise UserError if it lacks a column. A null is an empty text."""
        values = [_text_of(row, path, source) for path in self.paths]
        return "".join(text + value for text, value in zip(self.texts, [*values, ""], strict=True)).strip()

    def _is_blank(self, row: Mapping[str, Any], source: str) -> bool:
        """Whether a row has nothing for any place."""
        return not any(_text_of(row, path, source).strip() for path in self.paths)

    def _contents_of(self, prompt: str) -> list[str]:
        """Return a prompt without the template's first and last text, and without all of its texts.

        The list is empty if the template has not built this prompt.
        """
        start, *between, end = map(str.strip, self.texts)
        prompt = prompt.strip()
        if start not in prompt or not prompt.endswith(end):
            return []
        schema, _, rest = prompt.partition(start) if start else ("", "", prompt)  # of --sql_schema
        rest = rest.removesuffix(end)
        inner, values = f"{schema} {rest}", [schema]
        for text in filter(None, between):
            value, found, rest = rest.partition(text)
            if not found:
                return []
            values.append(value)
        return [inner, " ".join([*values, rest])]


@lru_cache(maxsize=16)
def parse_template(text: str) -> PromptTemplate:
    """Find the places such as ``{question}`` or ``{tests.0}``; raise UserError if there is none.

    Other braces are text, so JSON and ``\\boxed{}`` need no escape. With ``{{`` in it, a doubled brace is a single one.
    """
    pattern = _PLACE + r"|(\{)\{|(\})\}" * ("{{" in text)
    texts, paths, end = [""], list[str](), 0
    for match in re.finditer(pattern, text := _LINE_BREAK.sub("\n", text)):
        texts[-1] += text[end : match.start()]
        end = match.end()
        if match[1]:
            paths.append(re.sub(r"\[(\d+)\]", r".\1", match[1].strip()))
            texts.append("")
        else:
            texts[-1] += match[0][0]
    texts[-1] += text[end:]
    require(bool(paths), f"{FLAG}: got {brief(text)}, expected a column between single braces, such as {{question}}.")
    return PromptTemplate(tuple(texts), tuple(paths))


def _text_of(row: Mapping[str, Any], path: str, source: str) -> str:
    path = _as_spelled_in(row, path)
    value = field_at(row, path)
    if value is None and not _is_null(row, path):
        found, known = describe_missing(row, path) or ("", [*map(str, row)])
        found = found or f"found the columns {', '.join(known[:MAX_NAMED])}"
        remedy = nearest(path, known) or f" If the braces are text, double them: {{{{{path}}}}}."
        raise UserError(f"{source}: {FLAG} needs {{{path}}}, but {found}.{remedy}")
    items = structured(value)  # a table has a list as text
    has_lines = isinstance(items, list) and bool(items) and all(isinstance(one, str) for one in items)
    if has_lines and plain_name(path) not in CHOICES:
        return "\n".join(items)
    return _cell_text(path, value)

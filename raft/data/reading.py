"""Flags that adapt data to the known formats: column renaming, references, invalid rows and prompt templates."""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Literal

from raft.core.argument import argument
from raft.core.config import require
from raft.core.errors import UserError, brief, did_you_mean
from raft.data.messages import PROMPT_PLACEHOLDER, user
from raft.data.nested_values import AS_JSON, MAX_NAMED, as_spelled_in, describe_missing, field_at, is_null, parse_nested
from raft.data.other_columns import cell_text
from raft.data.rows import ASKING, CHOICE_COLUMNS, KNOWN_COLUMNS, REPLY_COLUMNS, plain_name

_WITH_RESPONSES = ("solution", "messages", "conversations", "conversation", "chosen", "rejected")
"""Columns with responses, which never leak into the prompt and so need not be hidden as references."""


def data_argument(contents: str) -> Any:
    """Declare the required ``dataset_path`` of a command, whose rows are ``contents``."""
    help = f"{contents}: file, directory or hub name, in any format of docs/data.md."
    return argument("", help, required=True, reads="data")


def encoding_argument() -> Any:
    """Declare the flag ``encoding``; :func:`check_encoding` checks it."""
    return argument(None, "Encoding of data files that are not UTF-8, such as gbk or windows-1252.")


def check_encoding(name: str | None) -> None:
    """Raise UserError unless Python knows this text encoding."""
    try:
        "a".encode(name or "utf-8")
    except LookupError, UnicodeError:
        raise UserError(f"--encoding: got {name}, expected an encoding such as gbk or windows-1252.") from None


@dataclass(frozen=True)
class ReadingConfig:
    """Reading data"""

    columns: list[str] = argument(
        [],
        "Columns that have another name in the data, such as prompt=question_text answer=gold. "
        "prompt=context+question joins columns, and answer=reward_model.ground_truth reads a field of one.",
        metavar="NAME=COLUMN",
    )
    invalid_rows: Literal["refuse", "skip"] = argument(
        "refuse", "Rows in an unknown or unsupported format, such as those with images. skip: count them."
    )
    encoding: str | None = encoding_argument()
    prompt_template: str | None = argument(
        None,
        'Build each prompt from columns, such as "{text} It must pass {test_list.0}". No other column is added.',
        metavar="TEXT",
    )
    reference_columns: list[str] = argument(
        [],
        "Columns that a reward checks against, which stay out of the prompt. Those that rules and rubrics name are "
        "added. answer:json says that the column holds JSON values, and not messages.",
        metavar="COLUMN",
        on_resume="free",  # the digest of the prompts shows a change
    )
    sql_schema: str | None = argument(
        None,
        "Put the CREATE statements of a database before each prompt. It is named as in rule:sql, such as shop.db or "
        "database/{db_id}.",
        metavar="DATABASE",
    )

    def __post_init__(self) -> None:
        check_encoding(self.encoding)
        _ = self.template
        for text in self.columns:
            require(all(text.partition("=")), f"--columns: got {text}, expected NAME=COLUMN, such as prompt=question.")

    @property
    def template(self) -> PromptTemplate | None:
        return None if self.prompt_template is None else parse_template(self.prompt_template)

    @property
    def system_message(self) -> str | None:
        """The system message for conversations that have none: see :class:`ReadingWithSystem`."""
        return None

    def posed(self, row: object) -> object:
        """Return the row unchanged. :class:`ForEnvironments` overrides this to add a placeholder prompt."""
        return row

    def names(self, *columns: str) -> bool:
        """Whether ``--columns`` renames a column to one of these names."""
        return any(name in columns for name, _ in self._names())

    @property
    def reference_paths(self) -> list[str]:
        """The columns and fields in ``reference_columns``, without the mark for JSON."""
        return [text.removesuffix(AS_JSON) for text in self.reference_columns]

    def holds_json(self, name: str) -> bool:
        """Whether ``reference_columns`` marks a column as JSON, by any name that ``columns`` gives to it."""
        if not self.reference_columns:
            return False
        sources = dict(self._names())
        in_file = sources.get(name, name)
        names = {name, in_file, *(other for other, source in sources.items() if source == in_file)}
        return not {plain_name(alias + AS_JSON) for alias in names}.isdisjoint(map(plain_name, self.reference_columns))

    def references(self, row: Mapping[str, Any]) -> list[str]:
        """List the reference columns of a row that could be taken for a part of its prompt."""
        starts = [f"{plain_name(path)}." for path in self.reference_paths]
        named = (name for name in map(str, row) if any(path.startswith(f"{plain_name(name)}.") for path in starts))
        return [name for name in named if plain_name(name) not in (*REPLY_COLUMNS, *_WITH_RESPONSES)]

    def renamed(self, row: object) -> object:
        """Apply ``--columns`` to a row. A renamed column replaces an existing column of the same name."""
        if not (self.columns and isinstance(row, dict)):
            return row
        values = self._values(row)
        parts_of = {name: self._parts(text, row) for name, text in self._names()}
        sources = {name: [part for part in parts if part in values] for name, parts in parts_of.items()}
        sources = {name: parts for name, parts in sources.items() if parts}
        taken = {*sources, *(part for parts in sources.values() for part in parts if len(parts) == 1)}
        kept = {column: value for column, value in row.items() if column not in taken}
        for name, parts in sources.items():
            texts = (cell_text(part if part in row else part.rpartition(".")[2], values[part]) for part in parts)
            kept[name] = "\n\n".join(filter(str.strip, texts)) if parts[1:] else values[parts[0]]
        return kept

    def found_in(self, row: Mapping[str, Any]) -> set[str]:
        """List the columns of a row, and the fields in them that ``columns`` names."""
        return {*row, *self._values(row)}

    def named_replies(self, row: Mapping[str, Any]) -> list[str]:
        """List the columns of a renamed row that ``columns`` has named as the response."""
        return [name for name, _ in self._names() if name in REPLY_COLUMNS and name != "answer" and name in row]

    def outranked(self, row: Mapping[str, Any]) -> list[str]:
        """List the reply columns that are overridden, because ``--columns`` names another column as the response."""
        named = self.named_replies(row)
        return [name for name in REPLY_COLUMNS if named and name not in named and row.get(name) is not None]

    @property
    def header_names(self) -> frozenset[str]:
        """The names by which the header of a table is recognised."""
        parts = {part for _, text in self._names() for part in (text, *text.split("+"))}
        parts |= {*(self.template.paths if self.template else ()), *self.reference_paths}
        return KNOWN_COLUMNS | {plain_name(name) for part in parts for name in (part, re.split(r"[.\[]", part)[0])}

    @property
    def joined(self) -> set[str]:
        """The columns that ``--columns`` concatenates, as in ``prompt=context+question``."""
        return {part for _, text in self._names() if "+" in text for part in text.split("+")}

    def check_found(self, columns: Iterable[str], path: str, examples: Mapping[str, Any] | None = None) -> None:
        """Raise UserError if no row has one of the columns or fields to rename.

        Args:
            examples: a value of each column, to name the fields that it has.
        """
        present = set(columns)
        for column in (part for _, text in self._names() for part in self._parts(text, present)):
            if column in present:
                continue
            if missing := describe_missing(examples or {}, column):
                detail, paths = missing
                raise UserError(
                    f"--columns: no row of {path} has the field {column}; {detail}.{did_you_mean(column, paths)}"
                )
            names = sorted(map(str, present))
            detail = f"; found the columns {', '.join(names[:MAX_NAMED])}" if "." in column else ""
            raise UserError(
                f"--columns: no row of {path} has the column {column}{detail}.{did_you_mean(column, names)}"
            )

    def _values(self, row: Mapping[str, Any]) -> dict[str, Any]:
        """Return the columns and fields that ``columns`` names, unless they are null."""
        parts = (part for _, text in self._names() for part in self._parts(text, row))
        return {part: value for part in parts if (value := field_at(row, part)) is not None}

    @staticmethod
    def _parts(text: str, columns: Collection[str]) -> list[str]:
        """Split ``a+b``, unless a column has this name, and spell the parts as the data does."""
        if (column := as_spelled_in(columns, text)) in columns:
            return [column]
        return [as_spelled_in(columns, part) for part in text.split("+")]

    def _names(self) -> list[tuple[str, str]]:
        """Pairs of new and old names."""
        return [(name, column) for name, _, column in (text.partition("=") for text in self.columns)]


@dataclass(frozen=True)
class ReadingWithSystem(ReadingConfig):
    """Reading data"""

    system: str | None = argument(None, "System message of all conversations that have none.")

    @property
    def system_message(self) -> str | None:
        """The value of ``--system``. Commands that sample declare that flag in their sampling options instead."""
        return self.system


class ForEnvironments(ReadingConfig):
    """Reading for an environment, whose ``reset`` gives the prompt of a row that has none."""

    def posed(self, row: object) -> object:
        """Insert the placeholder ``PROMPT_PLACEHOLDER`` if a row's prompt is missing or empty."""
        if not isinstance(row, dict) or row.get("instances"):
            return row
        prompt = row.get("prompt")
        if isinstance(prompt, list) and prompt and isinstance(last := prompt[-1], dict):
            if last.get("role") == "system":
                return row | {"prompt": [*prompt, user(PROMPT_PLACEHOLDER)]}
            return row | {"prompt": [*prompt[:-1], last | {"content": PROMPT_PLACEHOLDER}]} if last == user("") else row
        has_other = any(plain_name(name) in ASKING and value for name, value in row.items())
        return row if prompt or has_other else row | {"prompt": PROMPT_PLACEHOLDER}


def reason(error: UserError, source: str) -> str:
    """Return why a row is invalid, without its location and contents, so that equal reasons are counted together."""
    text = str(error).removeprefix(f"{source}: ")
    field = re.match(r'field "([^"]*)"', text)
    return "invalid " + re.sub(r"\[\d+\]", "[]", field[1]) if field else text.partition(", expected")[0][:80]


# ----------------------------------------------------------------------------------------------------------------------
# Build a prompt from the columns of a row: ``--prompt_template``.

TEMPLATE_FLAG = "--prompt_template"
_PLACEHOLDER = r"\{\s*([^\W\d][\w .-]*(?:\[\d+\][\w.-]*)*|\d+[^\W\d][\w .-]*)\s*\}"
_LATEX_AFTER_N = (  # LaTeX commands such as \nabla, without their leading \n
    "abla|cong|e|earrow|eg|eq|equiv|ewcommand|ewline|ewpage|geq?|gtr|i|leq?|mid|oindent|onumber|orm|ot|otin|"
    "rightarrow|sim|su[bp]seteq|u"
)
_LINE_BREAK = re.compile(rf"\\n(?!(?:{_LATEX_AFTER_N})(?![a-zA-Z]))")  # as typed in a shell


@dataclass(frozen=True)
class PromptTemplate:
    """A prompt with column placeholders: ``texts[0] + {paths[0]} + texts[1] + ... + texts[-1]``."""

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
        """Whether a row leaves every placeholder empty."""
        return not any(_text_of(row, path, source).strip() for path in self.paths)

    def column_texts_in(self, prompt: str) -> list[str]:
        """Recover the column values from a prompt that this template built; [] for any other prompt.

        Returns two strings: the prompt without the template's first and last text, and without any of its texts.
        """
        start, *between, end = map(str.strip, self.texts)
        prompt = prompt.strip()
        if start not in prompt or not prompt.endswith(end):
            return []
        schema, _, rest = prompt.partition(start) if start else ("", "", prompt)  # --sql_schema comes first
        rest = rest.removesuffix(end)
        inner, values = f"{schema} {rest}", [schema]
        for text in filter(None, between):
            value, separator, rest = rest.partition(text)
            if not separator:
                return []
            values.append(value)
        return [inner, " ".join([*values, rest])]


@lru_cache(maxsize=16)
def parse_template(text: str) -> PromptTemplate:
    """Find the placeholders such as ``{question}`` or ``{tests.0}``; raise UserError if there is none.

    Other braces are literal, so JSON and ``\\boxed{}`` need no escaping. If the template contains ``{{``, each doubled
    brace stands for a single literal brace.
    """
    pattern = _PLACEHOLDER + r"|(\{)\{|(\})\}" * ("{{" in text)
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
    require(
        bool(paths),
        f"{TEMPLATE_FLAG}: got {brief(text)}, expected a column between single braces, such as {{question}}.",
    )
    return PromptTemplate(tuple(texts), tuple(paths))


def _text_of(row: Mapping[str, Any], path: str, source: str) -> str:
    path = as_spelled_in(row, path)
    value = field_at(row, path)
    if value is None and not is_null(row, path):
        detail, known_paths = describe_missing(row, path) or ("", [*map(str, row)])
        detail = detail or f"found the columns {', '.join(known_paths[:MAX_NAMED])}"
        remedy = did_you_mean(path, known_paths) or f" If the braces are text, double them: {{{{{path}}}}}."
        raise UserError(f"{source}: {TEMPLATE_FLAG} needs {{{path}}}, but {detail}.{remedy}")
    items = parse_nested(value)  # a table has a list as text
    has_lines = isinstance(items, list) and bool(items) and all(isinstance(item, str) for item in items)
    if has_lines and plain_name(path) not in CHOICE_COLUMNS:
        return "\n".join(items)
    return cell_text(path, value)

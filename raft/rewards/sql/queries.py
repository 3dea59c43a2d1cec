"""Helpers of ``rule:sql``: read the expected rows, allow for ties in ORDER BY, and extract the query from an answer."""

import re
from dataclasses import dataclass
from difflib import get_close_matches

from raft.data.nested_values import parse_nested
from raft.rewards.answers.extraction import after_retraction
from raft.rewards.code.programs import fenced_blocks, inside_tags

_LIKE_SQL = re.compile(
    r"\A\s*(?:--|/\*)|```|<sql>|\b(?:FROM|WHERE|JOIN)\s.*[a-z]|[a-z*].*\s(?:FROM|WHERE|JOIN)\s"
    r"|(?i:\bselect[\s*(]|\bas\s*\(|\A\s*(?:values\s*\(|pragma\s)|\bfrom\s+\S+\s*(?:;|\b(?:where|join|\w+ by)\s))",
    re.DOTALL,
)


def is_query(reference: object) -> bool:
    """Whether a reference is meant as a query. A mistyped query counts, so it fails rather than becoming a value."""
    if not isinstance(reference, str) or parse_nested(reference) is not reference:
        return False
    words = reference.lower().split()
    is_mistyped = "from" in words[2:] and get_close_matches(words[0], ["select"], cutoff=0.65)
    return bool(is_mistyped or not words or _LIKE_SQL.search(reference))


_LIMIT = re.compile(r"\bLIMIT\b(.*)", re.IGNORECASE | re.DOTALL)


_LIMIT_ARGUMENTS = re.compile(r"\s*(\d+)\s*(?:(,|OFFSET)\s*(\d+)\s*)?", re.IGNORECASE)


@dataclass(frozen=True)
class TieBreaks:
    """A sorted query without its LIMIT, with ties broken in both directions.

    Attributes:
        offset: the number of rows that the query skips.
    """

    ascending: str
    descending: str
    offset: int


def tie_breaks(query: str, num_columns: int) -> TieBreaks | None:
    """Add all columns to a query's ORDER BY; None if its LIMIT is not a plain number."""
    outer = outer_text(query).rstrip().rstrip(";")
    end, offset = len(outer), 0
    if limit := _LIMIT.search(outer):
        if not (numbers := _LIMIT_ARGUMENTS.fullmatch(limit[1])):
            return None
        end = limit.start()
        if numbers[2]:
            offset = int(numbers[1] if numbers[2] == "," else numbers[3])

    def sorted_by_all(direction: str) -> str:  # a new line ends a comment
        return query[:end] + "\n" + "".join(f", {i} COLLATE BINARY {direction}" for i in range(1, num_columns + 1))

    return TieBreaks(sorted_by_all("ASC"), sorted_by_all("DESC"), offset)


_SELECT = r"SELECT\b(?! (?:statement|query|clause)\b(?!\s*(?:,|FROM\b|from\b)))"  # not "the SELECT statement"


_QUERY = _SELECT + r"|WITH\s+(?:RECURSIVE\s+)?\S{1,99}\s*(?:\([^()]{1,999}\)\s*)?AS\b"


_WRITE_STATEMENT = r"(?:INSERT|REPLACE)\s+INTO\b|DELETE\s+FROM\b|UPDATE\s+\S+\s+SET\b|(?:ATTACH|PRAGMA|VACUUM)\b"


_STATEMENT = rf"(?:{_QUERY}|{_WRITE_STATEMENT}|(?:DROP|ALTER|CREATE)\s+(?:TABLE|VIEW|INDEX)\b)"


# In a sentence, "select" is a word; in capitals, or first after a colon, a backtick or a line break, it starts a query.
_START = re.compile(rf"\b{_STATEMENT}|(?:^|(?<=[:`]))[ \t]{{0,99}}(?i:{_STATEMENT})", re.MULTILINE)


_ANY_START = re.compile(rf"\b{_STATEMENT}", re.IGNORECASE)


_NEXT_STATEMENT = re.compile(rf"\s*{_STATEMENT}", re.IGNORECASE)


_QUOTED = r"""'[^']*'?|"[^"]*"?|(?<![\w'")*;`])`[^`\n]+`|\[[^\]]*\]?|--[^\n]*|/\*.*?(?:\*/|\Z)"""


_QUERY_BOUNDARY = re.compile(rf"{_QUOTED}|[;`]|\.(?= [A-Z][a-z]|\s*\Z)|\*\*|\n\s*", re.DOTALL)


_CONTINUATION = re.compile(
    r"(?:select|from|where|and|or|on|join|inner|left|right|full|cross|natural|group by|order by|having|limit|offset"
    r"|union|intersect|except|case|when|then|else|end|window)\b|[(),]|--|/\*",
    re.IGNORECASE,
)


_CLAUSE = r"(?:where|and|or|on|join|inner|left|cross|group by|order by|having|limit|union|intersect|except)\b"


_MORE_SQL = re.compile(
    rf"[ \t]*(?i:{_CONTINUATION.pattern})|\s*(?:[A-Z]{{2,}}\b(?!:)|[-+*/<>=.]+ ?\d)"
    rf"|[ \t\r]*\n[ \t]*(?i:{_CLAUSE})(?!.*[.:!?]\s*$)",  # on the next line, unless that is a sentence
    re.MULTILINE,
)


_SQL_BEFORE = re.compile(r"\b(?:union(?:\s+all)?|intersect|except)\s+\Z", re.IGNORECASE)


_AGGREGATE = re.compile(r"\b(?:count|sum|total|avg|min|max|group_concat|string_agg|exists)\s*\(", re.IGNORECASE)


def query_in(answer: str) -> str:
    """Return the last query in a code block, or else the text from the first statement to the prose after it."""
    answer = inside_tags(re.sub(r"(?i)[<\[](/?)sql[>\]]", r"<\1sql>", answer), "answer", "solution", "sql")
    if blocks := [block for block in fenced_blocks(answer, ("sql", "sqlite")) if _ANY_START.search(block)]:
        return blocks[-1].strip()
    answer = after_retraction(answer)
    for start in _START.finditer(answer):
        is_comment = "--" in answer[max(0, start.start() - 200) : start.start()].rpartition("\n")[2]
        if not (is_comment or _line_at(answer, start.start()).endswith(":")):  # "Select all the names:"
            return answer[start.start() : _end_of_query(answer, start.start())].strip()
    return ""


def reference_in(text: str) -> str:
    """Return a reference query as it is written, without a code block or tags around it."""
    return query_in(text) if re.search("```|<answer>|<sql>", text) else text.strip()


def contains_query(text: str, query: str) -> bool:
    """Whether a text contains the query itself, rather than a longer query that starts or ends with it."""
    matches = re.finditer(rf"{re.escape(query.rstrip(';'))}(?!\w)", text) if query.rstrip(";") in text else ()
    return any(
        not (_MORE_SQL.match(text, match.end()) or _SQL_BEFORE.search(text, max(0, match.start() - 99), match.start()))
        for match in matches
    )


def is_aggregate(query: str) -> bool:
    """Whether a query aggregates rows for its result, rather than only in WHERE, HAVING or ORDER BY."""
    filter_clause = re.search(r"\b(?:WHERE|HAVING|ORDER\s+BY)\b", outer_text(query), re.IGNORECASE)
    return bool(_AGGREGATE.search(query[: filter_clause.start()] if filter_clause else query))


def selects_aggregate(query: str) -> bool:
    """Like ``is_aggregate``, but ignore MIN and MAX outside the select list, which may only locate a row."""
    outer = outer_text(query)

    def position(keywords: str) -> int:
        match = re.search(rf"\b(?:{keywords})\b", outer, re.IGNORECASE)
        return match.start() if match else len(query)

    select_list = range(position("SELECT"), position("FROM"))
    calls = _AGGREGATE.finditer(query[: position(r"WHERE|HAVING|ORDER\s+BY")])
    return any(call.start() in select_list or call[0][:3].lower() not in ("min", "max") for call in calls)


def _line_at(text: str, start: int) -> str:
    return text[start : start + 1000].partition("\n")[0].strip()


def _end_of_query(text: str, start: int) -> int:
    """Return where a query ends: at its last semicolon, at the end of inline code or a sentence, or before prose."""
    for part in _QUERY_BOUNDARY.finditer(text, start):
        if part[0] in ("`", ".", "**") or (part[0] == ";" and not _NEXT_STATEMENT.match(text, part.end())):
            return part.start()
        if part[0][0] == "\n" and not _CONTINUATION.match(line := _line_at(text, part.end())):
            is_sentence = line.endswith((".", ":", "!", "?")) or line.startswith(("**", "#"))
            if is_sentence or part[0].count("\n") > 1:
                return part.start()
    return len(text)


def outer_text(query: str) -> str:
    """Mask a query's comments, quoted strings and parenthesised parts, keeping all positions."""

    def masked(part: re.Match[str]) -> str:
        return (" " if part[0].startswith(("--", "/*")) else ".") * len(part[0])

    depth, outer = 0, list[str]()
    for part in re.split(r"([()])", re.sub(_QUOTED, masked, query, flags=re.DOTALL)):
        depth += (part == "(") - (part == ")")
        outer.append("." * len(part) if depth else part)
    return "".join(outer)


def is_ordered(query: str) -> bool:
    """Whether a query orders its result, and not only a subquery or a window."""
    return re.search(r"\bORDER\s+BY\b", outer_text(query), re.IGNORECASE) is not None

"""Read the text of SQL queries for ``rule:sql``: find the query in an answer, and how it aggregates and sorts.

Regular expressions do this instead of a parser, because the text may be invalid SQL with prose around it.

The *answer* is the model's response without its thoughts. The *reference* is the data's correct query, or its expected
rows. The quoted texts next to a pattern are examples that it matches.
"""

import re
from dataclasses import dataclass
from difflib import get_close_matches

from raft.data.nested_values import parse_nested
from raft.rewards.answers.extraction import after_retraction
from raft.rewards.code.programs import fenced_blocks, inside_tags

# A reference that looks like SQL, even if broken: "-- note", "select(a)", "name FROM pet", "values (1)"
_LIKE_SQL = re.compile(
    r"\A\s*(?:--|/\*)|```|<sql>|\b(?:FROM|WHERE|JOIN)\s.*[a-z]|[a-z*].*\s(?:FROM|WHERE|JOIN)\s"
    r"|(?i:\bselect[\s*(]|\bas\s*\(|\A\s*(?:values\s*\(|pragma\s)|\bfrom\s+\S+\s*(?:;|\b(?:where|join|\w+ by)\s))",
    re.DOTALL,
)


_LIMIT = re.compile(r"\bLIMIT\b(.*)", re.IGNORECASE | re.DOTALL)  # "LIMIT 5"
_LIMIT_ARGUMENTS = re.compile(r"\s*(\d+)\s*(?:(,|OFFSET)\s*(\d+)\s*)?", re.IGNORECASE)  # " 5", " 5 OFFSET 2", " 2, 5"
# "SELECT name", but not prose such as "the SELECT statement is"
_SELECT = r"SELECT\b(?! (?:statement|query|clause)\b(?!\s*(?:,|FROM\b|from\b)))"
_QUERY = _SELECT + r"|WITH\s+(?:RECURSIVE\s+)?\S{1,99}\s*(?:\([^()]{1,999}\)\s*)?AS\b"  # "WITH t(a) AS"
# "UPDATE pet SET"
_WRITE_STATEMENT = r"(?:INSERT|REPLACE)\s+INTO\b|DELETE\s+FROM\b|UPDATE\s+\S+\s+SET\b|(?:ATTACH|PRAGMA|VACUUM)\b"
# the start of any statement: "DROP TABLE"
_STATEMENT = rf"(?:{_QUERY}|{_WRITE_STATEMENT}|(?:DROP|ALTER|CREATE)\s+(?:TABLE|VIEW|INDEX)\b)"
# In a sentence, select is a word. It starts a query in capitals, or after a colon, a backtick or a line break: "Use
# SELECT", "Query: select"
_STATEMENT_START = re.compile(rf"\b{_STATEMENT}|(?:^|(?<=[:`]))[ \t]{{0,99}}(?i:{_STATEMENT})", re.MULTILINE)
_ANY_STATEMENT = re.compile(rf"\b{_STATEMENT}", re.IGNORECASE)  # "use select"
_NEXT_STATEMENT = re.compile(rf"\s*{_STATEMENT}", re.IGNORECASE)  # after a semicolon: " select"
# Strings, quoted names and comments, also unclosed: "'a'", "[a b]", "-- a"
_QUOTED = r"""'[^']*'?|"[^"]*"?|(?<![\w'")*;`])`[^`\n]+`|\[[^\]]*\]?|--[^\n]*|/\*.*?(?:\*/|\Z)"""
# Where a query may end: ";", "`", ". Then", "**", a line break. A quoted part matches only to be skipped.
_QUERY_BOUNDARY = re.compile(rf"{_QUOTED}|[;`]|\.(?= [A-Z][a-z]|\s*\Z)|\*\*|\n\s*", re.DOTALL)
# The start of a line that continues a query: "from", "group by", ")"
_CONTINUATION = re.compile(
    r"(?:select|from|where|and|or|on|join|inner|left|right|full|cross|natural|group by|order by|having|limit|offset"
    r"|union|intersect|except|case|when|then|else|end|window)\b|[(),]|--|/\*",
    re.IGNORECASE,
)
# The start of a later clause: "where", "order by". Unlike _CONTINUATION, it has no "select", "from" or "case".
_CLAUSE = r"(?:where|and|or|on|join|inner|left|cross|group by|order by|having|limit|union|intersect|except)\b"
# Text after a query that shows it to be only the start of a longer query: " where", " DESC", " + 1"
_MORE_SQL = re.compile(
    rf"[ \t]*(?i:{_CONTINUATION.pattern})|\s*(?:[A-Z]{{2,}}\b(?!:)|[-+*/<>=.]+ ?\d)"
    rf"|[ \t\r]*\n[ \t]*(?i:{_CLAUSE})(?!.*[.:!?]\s*$)",  # on the next line, unless that is a sentence
    re.MULTILINE,
)
_SET_OPERATOR_BEFORE = re.compile(r"\b(?:union(?:\s+all)?|intersect|except)\s+\Z", re.IGNORECASE)  # "UNION ALL "
# "count("
_AGGREGATE = re.compile(r"\b(?:count|sum|total|avg|min|max|group_concat|string_agg|exists)\s*\(", re.IGNORECASE)
_SELECT_KEYWORD = re.compile(r"\bSELECT\b", re.IGNORECASE)
_FROM_KEYWORD = re.compile(r"\bFROM\b", re.IGNORECASE)
_ORDER_BY = re.compile(r"\bORDER\s+BY\b", re.IGNORECASE)
_FILTER_OR_ORDER = re.compile(r"\b(?:WHERE|HAVING|ORDER\s+BY)\b", re.IGNORECASE)
_SQL_TAG = re.compile(r"(?i)[<\[](/?)sql[>\]]")  # "<SQL>", "[/sql]"


def is_query(reference: object) -> bool:
    """Whether a reference is meant as a query. A mistyped query counts, so it fails rather than becoming a value."""
    if not isinstance(reference, str) or parse_nested(reference) is not reference:  # such as the text of a JSON list
        return False
    words = reference.lower().split()
    # "SELCT name FROM pet" is mistyped: it has a FROM, and its first word resembles SELECT.
    is_mistyped = "from" in words[2:] and get_close_matches(words[0], ["select"], cutoff=0.65)
    return bool(is_mistyped or not words or _LIKE_SQL.search(reference))


def query_in(answer: str) -> str:
    """Return the last query in a code block, or else the text from the first statement to the prose after it."""
    # Rewrite tags such as [SQL] as <sql>, and then keep only the text inside the tags, if there are any.
    answer = inside_tags(_SQL_TAG.sub(r"<\1sql>", answer), "answer", "solution", "sql")
    if blocks := [block for block in fenced_blocks(answer, ("sql", "sqlite")) if _ANY_STATEMENT.search(block)]:
        return blocks[-1].strip()
    answer = after_retraction(answer)  # only what follows a phrase such as "Wait, that is wrong"
    for start in _STATEMENT_START.finditer(answer):
        is_comment = "--" in answer[max(0, start.start() - 200) : start.start()].rpartition("\n")[2]
        # Skip a keyword in a comment, or in an introduction such as "Select all the names:".
        if not (is_comment or _line_at(answer, start.start()).endswith(":")):
            return answer[start.start() : _end_of_query(answer, start.start())].strip()
    return ""


def reference_in(text: str) -> str:
    """Return a reference query as it is written, without a code block or tags around it."""
    is_wrapped = any(opening in text for opening in ("```", "<answer>", "<sql>"))
    return query_in(text) if is_wrapped else text.strip()


def contains_query(text: str, query: str) -> bool:
    """Whether a text contains the query itself, rather than a longer query that starts or ends with it.

    "Run SELECT a FROM t." contains "SELECT a FROM t", but "SELECT a FROM t WHERE b" does not.
    """
    query = query.rstrip(";")
    if query not in text:  # saves compiling a pattern
        return False
    for match in re.finditer(rf"{re.escape(query)}(?!\w)", text):
        follows_sql = _SET_OPERATOR_BEFORE.search(text, max(0, match.start() - 99), match.start())
        if not (follows_sql or _MORE_SQL.match(text, match.end())):
            return True
    return False


def is_aggregate(query: str) -> bool:
    """Whether a query calls an aggregate, such as COUNT, anywhere before its WHERE, HAVING or ORDER BY."""
    return bool(_AGGREGATE.search(query[: _position(_FILTER_OR_ORDER, query)]))


def selects_aggregate(query: str) -> bool:
    """As ``is_aggregate``, but ignore MIN and MAX outside the select list, where they may only locate a row.

    The two functions differ for "SELECT age FROM pet JOIN (SELECT MAX(id) AS id FROM pet) USING (id)", which returns a
    stored value. Only ``is_aggregate`` is true for it.
    """
    select_list = range(_position(_SELECT_KEYWORD, query), _position(_FROM_KEYWORD, query))
    calls = _AGGREGATE.finditer(query[: _position(_FILTER_OR_ORDER, query)])
    return any(call.start() in select_list or not call[0].lower().startswith(("min", "max")) for call in calls)


def _position(keyword: re.Pattern[str], query: str) -> int:
    """Return where a keyword first occurs outside subqueries and strings; the query's length if it does not."""
    match = keyword.search(_outer_query(query))
    return match.start() if match else len(query)


def _line_at(text: str, start: int) -> str:
    """Return the rest of the line from a position, up to a length that keeps long texts fast."""
    return text[start : start + 1000].partition("\n")[0].strip()


def _end_of_query(text: str, start: int) -> int:
    """Return where a query ends: at its last semicolon, at the end of inline code or a sentence, or before prose."""
    for match in _QUERY_BOUNDARY.finditer(text, start):
        boundary = match[0]
        if boundary in ("`", ".", "**") or (boundary == ";" and not _NEXT_STATEMENT.match(text, match.end())):
            return match.start()
        if boundary.startswith("\n"):
            line = _line_at(text, match.end())
            is_prose = line.endswith((".", ":", "!", "?")) or line.startswith(("**", "#"))
            follows_empty_line = boundary.count("\n") > 1
            if (is_prose or follows_empty_line) and not _CONTINUATION.match(line):
                return match.start()
    return len(text)


def _outer_query(query: str) -> str:
    """Replace a query's comments by spaces, and its strings and parenthesised parts by dots. Positions stay.

    "SELECT max(a), 'b' FROM t" becomes "SELECT max..), ... FROM t".
    """

    def mask(quoted: re.Match[str]) -> str:
        is_comment = quoted[0].startswith(("--", "/*"))
        return (" " if is_comment else ".") * len(quoted[0])

    depth, parts = 0, []
    for part in re.split(r"([()])", re.sub(_QUOTED, mask, query, flags=re.DOTALL)):
        depth += {"(": 1, ")": -1}.get(part, 0)
        parts.append("." * len(part) if depth else part)
    return "".join(parts)


def is_ordered(query: str) -> bool:
    """Whether a query orders its result, and not only a subquery or a window."""
    return _ORDER_BY.search(_outer_query(query)) is not None


@dataclass(frozen=True)
class TieBreaks:
    """Two versions of a sorted query without its LIMIT. They list rows with equal sort keys in opposite orders.

    Attributes:
        offset: the number of rows that the original query skips.
    """

    ascending: str
    descending: str
    offset: int


def tie_breaks(query: str, num_columns: int) -> TieBreaks | None:
    """Build two versions of a sorted query that break ties by all columns; None if its LIMIT is not a plain number.

    For one column, "... ORDER BY age LIMIT 3" becomes "... ORDER BY age, 1 COLLATE BINARY ASC", and the same with DESC.
    Comparing their results shows which rows are tied, and so may come in any order.
    """
    outer = _outer_query(query).rstrip().rstrip(";")
    end, offset = len(outer), 0
    if limit := _LIMIT.search(outer):
        if not (arguments := _LIMIT_ARGUMENTS.fullmatch(limit[1])):
            return None
        end = limit.start()
        first_number, separator, second_number = arguments.groups()
        if separator:  # "LIMIT offset, count" or "LIMIT count OFFSET offset"
            offset = int(first_number if separator == "," else second_number)

    def sorted_by_all(direction: str) -> str:
        """Append all columns to the ORDER BY. They start a new line, in case the query ends with a comment."""
        return query[:end] + "\n" + "".join(f", {i} COLLATE BINARY {direction}" for i in range(1, num_columns + 1))

    return TieBreaks(sorted_by_all("ASC"), sorted_by_all("DESC"), offset)

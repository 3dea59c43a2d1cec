"""Read the calls of OLMo's conversations: one line of Python for each. Only constants are evaluated."""

from __future__ import annotations

import ast
import io
import json
import keyword
import re
import tokenize
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Any

from raft.data.chat.call_reading import read_calls
from raft.data.chat.tool_calls import UNREADABLE, Schema

_MARK = "_is_a_keyword"
_OF_JSON = {"true": "True", "false": "False", "null": "None"}
_FAILURES = (SyntaxError, ValueError, TypeError, RecursionError, MemoryError, tokenize.TokenError)


def calls_in_lines(text: str, tools: Sequence[Schema]) -> list[dict[str, Any]] | None:
    """Return the name and the arguments of each call; None unless all can be read."""
    with suppress(*_FAILURES):
        return [*map(_call_in, ast.parse(_as_python(text.strip())).body)]
    listed = re.sub(r"\)\s*\n\s*", "),", text.strip())  # not Python, as with a tool named get-time: the schemas help
    calls = read_calls(f"<|python_tag|>[{listed}]", tools, None)[1]
    return [*map(vars, calls)] if calls and all(call.name != UNREADABLE for call in calls) else None


def _call_in(line: ast.stmt) -> dict[str, Any]:
    call = line.value if isinstance(line, ast.Expr) else None
    if not isinstance(call, ast.Call) or call.args or not all(one.arg for one in call.keywords):
        raise ValueError("not a call with named arguments")
    arguments = {str(one.arg).removesuffix(_MARK): ast.literal_eval(one.value) for one in call.keywords}
    return {"name": ast.unparse(call.func), "arguments": json.loads(json.dumps(arguments))}


def _as_python(text: str) -> str:
    """Rename arguments such as ``from``, and constants such as ``true``."""
    tokens = [(one.type, one.string) for one in tokenize.generate_tokens(io.StringIO(text).readline)]
    renamed = [
        (kind, word + _MARK * keyword.iskeyword(word) if following == "=" else _OF_JSON.get(word, word))
        for (kind, word), (_, following) in pairwise(tokens)
    ]
    return str(tokenize.untokenize(renamed))

"""The value of a tool's argument that a model wrote as text, in the type that the tool's schema declares."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

_KINDS = {bool: "boolean", int: "integer", float: "number", list: "array", dict: "object", type(None): "null"}
_ELEMENT = re.compile(r"<([\w.-]+)>", re.DOTALL)


def typed(text: str, schema: Mapping[str, Any]) -> Any:
    """Read JSON, a constant of Python, or nested elements; the text stays if the schema allows only a string."""
    if cdata := re.fullmatch(r"(?s)\s*<!\[CDATA\[(.*)\]\]>\s*", text):
        text = cdata[1]
    kinds = _kinds(schema)
    if kinds == {"string"}:
        return text
    for parse in (json.loads, ast.literal_eval):
        with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            value = json.loads(json.dumps(parse(text.strip())))
            kind = _KINDS.get(type(value))
            return (
                value if "string" not in kinds or kind in kinds or (kind == "integer" and "number" in kinds) else text
            )
    if kinds == {"integer"} and re.fullmatch(r"\s*-?\d{1,99}\s*", text):  # with leading zeros
        return int(text)
    if kinds in ({"array"}, {"object"}) and not text.strip():
        return [] if "array" in kinds else {}
    if kinds & {"array", "object"} and (elements := _elements(text)):
        if "array" in kinds:
            return [typed(inner, _within(schema, "items")) for _, inner in elements]
        return {key: typed(inner, _within(_within(schema, "properties"), key)) for key, inner in elements}
    return text


def _within(schema: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    return inner if isinstance(inner := schema.get(key), dict) else {}


def _kinds(schema: Mapping[str, Any]) -> set[str]:
    own = schema.get("type") or []
    kinds = {str(kind) for kind in (own if isinstance(own, list) else [own])}
    for key in ("anyOf", "oneOf"):
        choices = schema[key] if isinstance(schema.get(key), list) else []
        kinds = kinds.union(*(_kinds(one) for one in choices if isinstance(one, dict)))
    return kinds | ({"null"} if schema.get("nullable") and kinds else set())


def _elements(text: str) -> list[tuple[str, str]]:
    """Split ``<a>1</a><b>2</b>`` into names and contents; [] if the text has anything else."""
    elements, rest = [], text.strip()
    while opened := _ELEMENT.match(rest):
        depth = 0
        for tag in re.finditer(f"<(/?){re.escape(opened[1])}>", rest):
            depth += -1 if tag[1] else 1
            if not depth:
                elements.append((opened[1], rest[opened.end() : tag.start()]))
                rest = rest[tag.end() :].lstrip()
                break
        else:
            return []
    return [] if rest else elements

"""Find the types of a table's columns that their Python values do not show: narrow floats, and classes."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import Any

Types = dict[str, Any]
"""A column or a field -> "float16" or "float32", the list of its class names, or the Types of its fields.

A list has the type of its items.
"""


class TypedRow(dict[str, Any]):
    """A raw row that knows the types of its table."""

    types: Types


def typed(row: Any, types: Types) -> Any:
    """Attach types to a row, if there are any."""
    if types and isinstance(row, dict):
        row = TypedRow(row)
        row.types = types
    return row


def types_of(table: Any) -> Types:
    """Read the types of a Dataset, a frame, or a table or batch of pyarrow; nothing for other collections."""
    schema: Any = getattr(getattr(table, "features", None), "arrow_schema", None) or getattr(table, "schema", None)
    if hasattr(schema, "field") and hasattr(schema, "metadata"):
        features = {}
        with suppress(LookupError, TypeError, ValueError):  # only the library datasets writes them
            features = json.loads(schema.metadata[b"huggingface"])["info"]["features"]
        return _of_fields(schema, features)
    if hasattr(table, "dtypes") and hasattr(table, "columns"):
        floats = (re.fullmatch(r"(?:list\()*(float(?:16|32))\)*", str(kind).lower()) for kind in table.dtypes)
        return {name: match[1] for name, match in zip(table.columns, floats, strict=True) if match}
    return {}


def _of_fields(fields: Any, features: Any) -> Types:
    features = features if isinstance(features, dict) else {}
    return {field.name: kind for field in fields if (kind := _of_arrow(field.type, features.get(field.name)))}


def _of_arrow(kind: Any, feature: Any) -> Any:
    feature = feature if isinstance(feature, dict) else {}
    if hasattr(kind, "value_type"):
        return _of_arrow(kind.value_type, feature.get("feature"))
    if feature.get("_type") == "ClassLabel" and isinstance(feature.get("names"), list):
        return feature["names"]
    if str(kind).startswith("struct"):
        return _of_fields(kind, feature)
    return {"float": "float32", "halffloat": "float16"}.get(str(kind))

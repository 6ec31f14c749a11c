"""The JSON types that a tool's schema allows for an argument.

A schema comes from a client. References stay within it, and may be circular.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import unquote

_NAMES: Final = {
    int: "integer",
    float: "number",
    bool: "boolean",
    type(None): "null",
    dict: "object",
    list: "array",
    str: "string",
}
"""In the order in which a raw value is tried: `1` is a number before it is true."""
_IMPLIED: Final = {"properties": "object", "items": "array", "prefixItems": "array"}


def argument_types(parameters: Any, name: str) -> list[str]:
    """Return nothing if the schema does not say."""
    parts = list(_parts([parameters], parameters))
    declared = [_child(part.get("properties"), name) for part in parts]
    others = [part.get("additionalProperties") for part in parts]
    schemas = [schema for schema in declared if schema is not None] or others
    types = [each for part in _parts(schemas, parameters) for each in _own_types(part)]
    return [each for each in _NAMES.values() if each in types]


def lossless_types(types: list[str], raw: object) -> list[str]:
    """Keep `00731` or `3.10` a string where that is allowed: as a number, it would lose digits."""
    if "string" not in types or not isinstance(raw, str):
        return types
    for parse in int, float:
        try:
            number = parse(raw)
        except ValueError:
            continue
        is_exact = str(number) == raw.strip() and abs(number) < math.inf
        return types if is_exact else ["string"]
    return types


def _parts(schemas: list[Any], root: Any) -> Iterator[dict[str, Any]]:
    """Yield the schemas, and those that they combine or refer to, each once."""
    pending = list(schemas)
    seen = set()
    while pending:
        schema = pending.pop()
        if not isinstance(schema, dict) or id(schema) in seen:
            continue
        seen.add(id(schema))
        yield schema
        pending.append(_target(schema.get("$ref"), root))
        for keyword in "allOf", "anyOf", "oneOf", "then", "else":
            pending += _as_list(schema.get(keyword))


def _own_types(schema: dict[str, Any]) -> Iterator[Any]:
    yield from _as_list(schema.get("type"))
    yield from (kind for keyword, kind in _IMPLIED.items() if keyword in schema)
    yield from (_NAMES[type(value)] for value in _as_list(schema.get("enum", [])))
    if "const" in schema:
        yield _NAMES[type(schema["const"])]
    if schema.get("nullable"):
        yield "null"


def _target(reference: Any, root: Any) -> Any:
    """Follow a JSON pointer (RFC 6901)."""
    if not isinstance(reference, str):
        return None
    start, *keys = unquote(reference).split("/")
    found = root if start == "#" else None
    for key in keys:
        found = _child(found, key.replace("~1", "/").replace("~0", "~"))
    return found


def _child(parent: Any, key: str) -> Any:
    if isinstance(parent, list) and key.isdecimal() and len(key) < 10 and int(key) < len(parent):
        return parent[int(key)]
    return parent.get(key) if isinstance(parent, dict) else None


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]

"""The notations other than JSON in which templates write tool definitions and arguments.

Each function takes parsed JSON. A value of an unexpected shape raises one of `MALFORMED`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any, Final

MALFORMED: Final = (ValueError, TypeError, KeyError, AttributeError, RecursionError)
_QUOTE: Final = '<|"|>'
_SCHEMA_KEYS: Final = ("description", "type", "properties", "required", "nullable")


def json_text(value: Any, indent: int = 0) -> str:
    """Write JSON as a template's `tojson` filter does."""
    return json.dumps(value, ensure_ascii=False, indent=indent or None)


def gemma_value(value: Any, *, quote_keys: bool = False, null: str = "null") -> str:
    """Gemma 4: sorted keys, and strings between special tokens instead of escapes."""

    def write(item: Any) -> str:
        return gemma_value(item, quote_keys=quote_keys, null=null)

    match value:
        case str():
            return _QUOTE + value + _QUOTE
        case dict():
            return _braces({write(k) if quote_keys else k: write(v) for k, v in _sorted(value)})
        case list():
            return f"[{','.join(map(write, value))}]"
    return null if value is None else json.dumps(value)


def gemma_definition(function: Mapping[str, Any]) -> str:
    fields = {"description": gemma_value(function.get("description", ""))}
    if schema := function.get("parameters"):
        present = {
            "properties": schema.get("properties") and _gemma_properties(schema["properties"]),
            "required": schema.get("required") and gemma_value(schema["required"]),
            "type": gemma_value(schema["type"].upper()),
        }
        fields["parameters"] = _braces(present)
    return str(function["name"] + _braces(fields))


def _gemma_properties(properties: Mapping[str, Any]) -> str:
    return _braces({name: _gemma_property(schema) for name, schema in _sorted(properties)})


def _gemma_property(schema: Mapping[str, Any]) -> str:
    kind = str(schema.get("type", "")).upper()
    fields = {"description": schema.get("description") and gemma_value(schema["description"])}
    if kind == "STRING" and schema.get("enum"):
        fields["enum"] = gemma_value(schema["enum"], quote_keys=True)
    if kind == "ARRAY" and isinstance(items := schema.get("items"), dict) and items:
        fields["items"] = _braces(
            {k: _gemma_item(k, v) for k, v in _sorted(items) if v is not None}
        )
    fields["nullable"] = schema.get("nullable") and "true"
    if kind == "OBJECT":
        others = {key: value for key, value in schema.items() if key not in _SCHEMA_KEYS}
        fields["properties"] = _gemma_properties(schema.get("properties", others))
        fields["required"] = schema.get("required") and gemma_value(schema["required"])
    return _braces(fields | {"type": gemma_value(kind)})


def _gemma_item(key: str, value: Any) -> str:
    if key == "properties":
        return _gemma_properties(value)
    if key == "type":
        value = value.upper() if isinstance(value, str) else [each.upper() for each in value]
    return gemma_value(value, quote_keys=True)


def _sorted(mapping: Mapping[str, Any]) -> list[tuple[str, Any]]:
    return sorted(mapping.items(), key=lambda item: item[0].lower())


def _braces(fields: Mapping[str, Any]) -> str:
    return "{" + ",".join(f"{key}:{text}" for key, text in fields.items() if text) + "}"


def typescript_definition(function: Mapping[str, Any]) -> str:
    """gpt-oss: a function type, with descriptions and defaults as comments."""
    schema = function.get("parameters") or {}
    lines = []
    for name, member in (schema.get("properties") or {}).items():
        comment = f"// {member['description']}\n" if member.get("description") else ""
        default = member.get("default")
        default = default if member.get("enum") else json_text(default)
        note = f", // default: {default}" if "default" in member else ""
        lines.append(f"{comment}{_label(name, schema)}: {_typescript_type(member)}{note},\n")
    parameter = f"_: {{\n{''.join(lines)}}}" if lines else ""
    return f"{function['description']}\ntype {function['name']} = ({parameter}"


def _label(name: str, parent: Mapping[str, Any]) -> str:
    return name if name in (parent.get("required") or ()) else f"{name}?"


def _typescript_type(schema: Mapping[str, Any]) -> str:
    nullable = " | null" if schema.get("nullable") else ""
    match schema.get("type"):
        case "array":
            items = schema.get("items") or {}
            item = "string" if items.get("type") == "string" else _typescript_type(items)
            return (
                ("any" if len(item) > 50 or item == "object | object" else item) + "[]" + nullable
            )
        case [_, *_] as kinds:
            return " | ".join(kinds)
        case "string" if schema.get("enum"):
            return " | ".join(f'"{each}"' for each in schema["enum"])
        case "string":
            return "string" + nullable
        case "number" | "integer":
            return "number"
        case "object" if schema.get("properties"):
            members = (  # the published template leaks its own indentation
                f"{_label(name, schema)}: \n{' ' * 16}{_typescript_type(member)}"
                for name, member in schema["properties"].items()
            )
            return "{\n" + ", ".join(members) + "}"
        case "boolean" | "object" as kind:
            return str(kind)
    return "any"


def xml_definition(function: Mapping[str, Any]) -> str:
    """Qwen3-Coder and Nemotron: one element per key."""
    schema = function.get("parameters") or {}
    lines = [*_described(function), "<parameters>"]
    for name, member in schema.get("properties", {}).items():
        kind = [_element("type", str(member["type"]))] if "type" in member else []
        rest = _others(member, "name", "type", "description")
        lines += [
            "<parameter>",
            _element("name", name),
            *kind,
            *_described(member),
            *rest,
            "</parameter>",
        ]
    lines += [*_others(schema, "type", "properties"), "</parameters>"]
    lines += _others(function, "type", "name", "description", "parameters")
    return "\n".join([f"{function['name']}</name>", *lines])


def _described(item: Mapping[str, Any]) -> list[str]:
    return [_element("description", item["description"].strip())] if "description" in item else []


def _others(item: Mapping[str, Any], *known: str) -> Iterator[str]:
    return (_element(key, value) for key, value in item.items() if key not in known)


def _element(name: str, value: Any) -> str:
    return f"<{name}>{json_text(value) if isinstance(value, dict | list) else value}</{name}>"

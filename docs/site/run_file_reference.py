"""The run-file reference, from the annotations, defaults and docstrings of the schema's dataclasses."""

from __future__ import annotations

import dataclasses
import inspect
import json
from collections.abc import Iterator
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

from sphinx.pycode import ModuleAnalyzer

from murmura.protocols.collective.exclusions import EXCLUSIONS, FEATURES
from murmura.protocols.run.spec import _Common
from murmura.protocols.run.tables import TABLES
from murmura.protocols.schema import Range, Size, default_of

_TYPES = {bool: "boolean", int: "integer", float: "number", str: "string", bytes: "bytes"}


def page() -> Iterator[str]:
    yield "# Run-file keys"
    yield (
        "`make reference` generates this page from the schema that validates run files. The"
        " defaults apply to omitted keys; `murmura new` writes tuned values."
        " [The run file](run.md) has examples."
    )
    seen: set[type] = set()
    for path, shape in {"": _Common, **TABLES}.items():
        yield from table(path, shape, seen)
    yield from exclusions()


def exclusions() -> Iterator[str]:
    """Yield the matrix of a collective run's features, with a number for each reason."""
    reasons = list(dict.fromkeys(EXCLUSIONS.values()))
    columns = ("recipe", "verified", "one_byte", "lean")
    same = [{"one_byte", "method"}, *({name} for name in columns)]

    def cell(one: str, other: str) -> str:
        reason = EXCLUSIONS.get((one, other)) or EXCLUSIONS.get((other, one))
        return (
            f"no ({reasons.index(reason) + 1})" if reason else "" if {one, other} in same else "yes"
        )

    assert all(set(pair) & set(columns) for pair in EXCLUSIONS)
    rows = [["", *(FEATURES[name] for name in columns)], ["---"] * (1 + len(columns))]
    rows += [[label, *(cell(name, other) for other in columns)] for name, label in FEATURES.items()]
    yield "## Features that exclude each other"
    yield "In a `collective` run, these features can be combined, except as follows."
    yield "\n".join(f"| {' | '.join(row)} |" for row in rows)
    yield "\n".join(
        f"{number}. {text[0].upper()}{text[1:]}." for number, text in enumerate(reasons, 1)
    )


def table(path: str, shape: type, seen: set[type]) -> Iterator[str]:
    """Yield Markdown for a table and its subtables."""
    if shape in seen:
        return
    seen.add(shape)
    hints = get_type_hints(shape, include_extras=True)
    yield _heading(path, hints.get("kind"))
    yield inspect.cleandoc(shape.__doc__ or "")
    subtables = []
    entries = []
    for field in dataclasses.fields(shape):
        hint = hints[field.name]
        key = f"{path}.{field.name}".lstrip(".")
        if field.name == "kind" and get_origin(hint) is Literal:
            continue
        shapes = [item for item in _alternatives(hint) if dataclasses.is_dataclass(item)]
        subtables += [(key, item) for item in shapes]
        facts = f"- `{key}` ({_type(hint)}; {_default(field)})"
        entries.append(f"{facts}. {_description(shape, field.name)}".rstrip())
    yield "\n".join(entries)
    for key, item in subtables:
        yield from table(key, item, seen)


def _heading(path: str, kind: Any) -> str:
    if not path:
        return "## Top level"
    heading = f"{'###' if '.' in path else '##'} `[{path}]`"
    if kind is None:
        return heading
    return f"{heading} of kind {_type(kind) if get_origin(kind) is Literal else 'NAME'}"


def _description(shape: type, name: str) -> str:
    for base in filter(dataclasses.is_dataclass, shape.__mro__):
        docs = ModuleAnalyzer.for_module(base.__module__).find_attr_docs()
        if lines := docs.get((base.__qualname__, name)):
            return " ".join(lines).strip()
    return ""


def _alternatives(hint: Any) -> list[Any]:
    is_union = get_origin(hint) in (Union, UnionType)
    return [item for item in get_args(hint) if item is not NoneType] if is_union else [hint]


def _type(hint: Any) -> str:
    origin = get_origin(hint)
    arguments = get_args(hint)
    if origin is Annotated:
        return ", ".join([_type(arguments[0]), *map(_bounds, arguments[1:])])
    if origin is Literal:
        *others, last = map(_value, arguments)
        return f"{', '.join(others)} or {last}" if others else last
    if origin is tuple:
        return f"list of ({_type(arguments[0])})"
    if origin is dict:
        return f"table of ({_type(arguments[1])})"
    if origin is not None:
        return " or ".join(dict.fromkeys(map(_type, _alternatives(hint))))
    return "table" if dataclasses.is_dataclass(hint) else _TYPES[hint]


def _bounds(bound: Range | Size) -> str:
    text = f"at least {bound.low:,}" if bound.high >= 2**62 else f"{bound.low:,} to {bound.high:,}"
    if bound.low == bound.high:
        text = f"{bound.low:,}"
    return f"length {text}" if isinstance(bound, Size) else text


def _default(field: dataclasses.Field[Any]) -> str:
    value = default_of(field)
    if value is dataclasses.MISSING:
        return "required"
    if hasattr(value, "kind"):
        return f"default kind {_value(value.kind)}"
    is_derived = isinstance(value, float) and not value >= 0
    if value is None or is_derived or dataclasses.is_dataclass(value):
        return "optional"
    return f"default {_value(value)}"


def _value(value: Any) -> str:
    return f"`{json.dumps(value)}`"

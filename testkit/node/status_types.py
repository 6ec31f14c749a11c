"""Compares plain data with the types of `protocols.status`."""

from __future__ import annotations

from collections.abc import Iterator
from types import NoneType, UnionType
from typing import Any, Literal, get_args, get_origin, get_type_hints, is_typeddict


class TypeCheck:
    """Checks any number of values, and remembers which of the declared keys they had."""

    def __init__(self) -> None:
        self._declared: set[str] = set()
        self._seen: set[str] = set()

    @property
    def unseen(self) -> set[str]:
        """The optional keys that no value had, as `Type.key`."""
        return self._declared - self._seen

    def mismatches(self, value: Any, declared: Any, path: str = "") -> Iterator[str]:
        """Describe each undeclared key, missing required key and value of another type."""
        origin = get_origin(declared)
        arguments = get_args(declared)
        if origin is UnionType:
            (other,) = set(arguments) - {NoneType}
            if value is not None:
                yield from self.mismatches(value, other, path)
        elif not _is_instance(value, declared):
            yield f"{path}: {value!r} is not {declared}"
        elif is_typeddict(declared):
            yield from self._key_mismatches(value, declared, path)
        elif origin is list:
            for index, item in enumerate(value):
                yield from self.mismatches(item, arguments[0], f"{path}[{index}]")
        elif origin is dict:
            for key, item in value.items():
                yield from self.mismatches(key, arguments[0], path)
                yield from self.mismatches(item, arguments[1], f"{path}.{key}")

    def _key_mismatches(self, value: dict[str, Any], declared: Any, path: str) -> Iterator[str]:
        types = get_type_hints(declared)
        self._declared |= {f"{declared.__name__}.{key}" for key in types}
        self._seen |= {f"{declared.__name__}.{key}" for key in value}
        for key in sorted(declared.__required_keys__ - value.keys()):
            yield f"{path}.{key} is missing"
        for key, item in value.items():
            if key in types:
                yield from self.mismatches(item, types[key], f"{path}.{key}")
            else:
                yield f"{path}.{key} is not declared"


def _is_instance(value: Any, declared: Any) -> bool:
    if get_origin(declared) is Literal:
        return value in get_args(declared)
    if isinstance(value, bool):  # JSON tells it from a number
        return declared in (bool, object)
    if declared is float:
        return isinstance(value, int | float)
    return isinstance(value, dict if is_typeddict(declared) else get_origin(declared) or declared)

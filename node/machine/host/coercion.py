"""Coerces unambiguous user-written values to a setting's type: 200.0 to 200, INFO to info.

The schema stays strict because it also validates network input. This module reacts to its errors.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Callable
from typing import Any, Final, TypeVar

from murmura.node.machine.host.toml_mistakes import correction
from murmura.protocols.schema import SchemaError

T = TypeVar("T")
_ANSWERS_MAX: Final = 100
"""The most values coerced in one file."""


def coerced(data: dict[str, Any], check: Callable[[dict[str, Any]], T]) -> T:
    """Return `check(data)`, coercing unambiguous values as needed. Raises SchemaError."""
    for _ in range(_ANSWERS_MAX):
        try:
            return check(data)
        except SchemaError as error:
            value = value_at(data, error.path)
            answer = _only_meaning(value, error.problem)
            if answer is None or (answer == value and type(answer) is type(value)):
                raise
            data = _replaced(data, error.path, answer)
    return check(data)


def value_at(data: Any, path: str) -> Any:
    """Return the value at a path such as `model.layers` or `listen[0]`, or None."""
    for step in _steps(path):
        try:
            data = data[step]
        except (KeyError, IndexError, TypeError):
            return None
    return data


def corrected(path: str, value: Any, problem: str) -> str:
    """Return the corrected line for a value with wrong or missing quotes; empty if unknown."""
    key = path.rpartition(".")[2]
    if not re.fullmatch(r"\w+", key):
        return ""
    if isinstance(value, str) and re.match(r"must be (a (whole )?number|true or false)", problem):
        line = f"{key} = {value.strip()}"
        _, lines = correction(line)
        found = lines or [line]
        is_text = any(each.endswith(('"', "'")) for each in found)
        return "" if is_text or not value.strip() else " or ".join(found)
    if isinstance(value, int | float) and problem.startswith("must be text"):
        return f'{key} = "{value}"'
    if isinstance(value, str) and problem.startswith("must be a list"):
        return f'{key} = ["{value}"]' if value.isprintable() and not {*value} & {*'"\\'} else ""
    return ""


def _only_meaning(value: Any, problem: str) -> Any:
    if isinstance(value, float) and value.is_integer() and "must be a whole number" in problem:
        return int(value)
    if isinstance(value, str) and re.match(r"must be ('|one of )", problem):
        return value.strip().lower()
    return None


def _replaced(data: dict[str, Any], path: str, value: Any) -> dict[str, Any]:
    data = copy.deepcopy(data)
    *above, last = _steps(path)
    place: Any = data
    for step in above:
        place = place[step]
    place[last] = value
    return data


def _steps(path: str) -> list[str | int]:
    return [
        int(number) if number else name
        for name, number in re.findall(r"([^.\[\]]+)|\[(\d+)\]", path)
    ]

"""Values as people write them, turned into what a setting wants where they can mean only one thing: 200.0 for 200, INFO for info.

The schema says what it wants and stays strict, since it reads what the network sends, too. Here its complaints are answered.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Callable
from typing import Any, Final, TypeVar

from murmura.node.host.toml_mistakes import correction
from murmura.protocols.schema import SchemaError

T = TypeVar("T")
_ANSWERS_MAX: Final = 100
"""Values in one file that are written in another way than they are kept."""


def coerced(data: dict[str, Any], check: Callable[[dict[str, Any]], T]) -> T:
    """Return what `check` makes of plain data, with values replaced that can only mean one thing. Raises SchemaError."""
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
    """Return what stands at a path like `model.layers` or `listen[0]`; None when nothing does."""
    for step in _steps(path):
        try:
            data = data[step]
        except (KeyError, IndexError, TypeError):
            return None
    return data


def corrected(path: str, value: Any, problem: str) -> str:
    """Return the line to write where a value has the wrong quotes, or none; empty when it cannot be told."""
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

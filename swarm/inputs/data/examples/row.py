"""A row of a table in any format, and the values in its cells."""

from __future__ import annotations

import ast
import json
import math
import re
import warnings
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

_LITERAL_MAX: Final = 1 << 20
"""Characters in a Python literal. Its syntax tree is far larger."""
_NUMBER: Final = re.compile(r"[-+]?\d{1,30}([.,]\d{1,30})?([eE][-+]?\d{1,3})?")


@dataclass(frozen=True, slots=True)
class Row:
    cells: dict[str, Any]
    position: str
    """Such as `line 3`."""
    section: str = ""
    """The sheet or the JSON key that holds the row."""
    note: str = ""
    """For the report: how the cells were changed."""
    problem: str = ""
    """For the report: why it has no cells."""


class RowError(Exception):
    """A row is unusable. The message is the reason under which the report counts it."""


def is_missing(value: Any) -> bool:
    """Tell whether this is null, or the NaN that pandas writes for it."""
    return value is None or (isinstance(value, float) and math.isnan(value))


def is_number(text: str) -> bool:
    return _NUMBER.fullmatch(text) is not None


def is_false(value: Any) -> bool:
    """Tell whether this is false or zero, as a value or as text."""
    return text_of(value).lower() in ("false", "0", "0.0")


def text_of(value: Any) -> str:
    """Return a string unchanged, nothing for a missing value, and other values as JSON."""
    if isinstance(value, str):
        return value
    return "" if is_missing(value) else json.dumps(value, ensure_ascii=False)


def structured(value: Any) -> Any:
    """Parse a list or object that is stored as JSON or Python text; return other values as they are."""
    if isinstance(value, str) and value.lstrip().startswith(("[", "{")):
        with suppress(ValueError, RecursionError):
            return json.loads(value)
        if len(value) <= _LITERAL_MAX:
            with (
                suppress(ValueError, TypeError, SyntaxError, MemoryError, RecursionError),
                warnings.catch_warnings(action="ignore"),
            ):
                return json.loads(json.dumps(ast.literal_eval(value.strip())))
    return value


def items_of(value: Any) -> list[Any]:
    """Return a cell as a list: a single value is one item, an empty cell none."""
    value = structured(value)
    if isinstance(value, list):
        return value
    return [] if is_missing(value) or not value or value == "null" else [value]

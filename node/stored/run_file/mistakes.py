"""Explains errors in a run file, with the line and a suggested fix."""

from __future__ import annotations

import dataclasses
import types
import typing
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, cast

from murmura.node.errors import ConfigError
from murmura.node.machine.host.coercion import corrected, value_at
from murmura.protocols.run import DataSpec, RunSpec
from murmura.protocols.run.tables import TABLES
from murmura.protocols.schema import SchemaError, decode
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.places import beside

_PRINTS_TABLE: Final = "`murmura config data PATH --kind examples` prints the table"
_SEE_HELP: Final = "see `murmura help run-file`"
_MISSING: Final = "is required but missing"


def explained(
    error: SchemaError, data: dict[str, Any], where: Callable[[str], str], folder: Path | None
) -> ConfigError:
    """Convert a run file's schema error into an actionable one.

    Args:
      data: the file's parsed content.
      where: returns the file name, with a key's line if known.
      folder: the file's directory; None if there is no file.
    """
    table, _, key = error.path.rpartition(".")
    if error.problem == _MISSING and not table:
        below = next(
            (name for name, item in data.items() if isinstance(item, dict) and key in item), ""
        )
        if below:
            return _misplaced(f"{below}.{key}", where, data)
    if error.problem == "unknown key":
        if table and key in _top_level():
            return _misplaced(error.path, where, data)
        homes = [f"[{name}]" for name in _homes(key, data) if name != table]
        if homes:
            reason = f"{where(error.path)}: {error.path}: unknown key"
            return ConfigError(reason, f"{key} belongs below {' or '.join(homes)}")
    if error.problem == _MISSING and error.path == "data.sha256":
        return ConfigError(f"{where('data')}: {error}", _hash_line(data["data"], folder))
    if error.problem == _MISSING and error.path == "data":
        return ConfigError(f"{where('')}: {error}", _PRINTS_TABLE)
    line = corrected(error.path, value_at(data, error.path), error.problem)
    hint = f"write {line}" if line else error.hint or _SEE_HELP
    return ConfigError(f"{where(error.path)}: {error}", hint)


def _misplaced(path: str, where: Callable[[str], str], data: dict[str, Any]) -> ConfigError:
    table, _, key = path.rpartition(".")
    first = next(name for name, item in data.items() if isinstance(item, dict))
    return ConfigError(
        f"{where(path)}: {key}: follows [{table}], so it belongs to that table",
        f"move this line up, above [{first}]: top-level keys come first",
    )


def _top_level() -> tuple[str, ...]:
    return tuple(name for name, shapes in _tables().items() if not shapes)


def _homes(key: str, data: dict[str, Any]) -> list[str]:
    """Return the tables that accept this key in the file's mode."""
    mode = data.get("mode", "pipeline")
    tables = dict(_tables())
    if isinstance(mode, str) and mode in TABLES:
        tables[mode] = (TABLES[mode],)
    return [
        name
        for name, shapes in tables.items()
        if any(key == item.name for shape in shapes for item in dataclasses.fields(shape))
    ]


def _tables() -> dict[str, tuple[Any, ...]]:
    """Return a run's top-level keys, each with its table's schemas; none for other values."""
    hints = typing.get_type_hints(RunSpec)
    found = {}
    for name, hint in hints.items():
        choices = typing.get_args(hint) if isinstance(hint, types.UnionType) else (hint,)
        found[name] = tuple(item for item in choices if dataclasses.is_dataclass(item))
    del found["table"]
    return found


def _hash_line(table: dict[str, Any], folder: Path | None) -> str:
    """Read the data that a table names, and return the lines that the table lacks."""
    from murmura.swarm.inputs.kinds.data.registry import data_kind  # loads numpy

    pattern = table.get("pattern")
    if not isinstance(pattern, str):
        return _PRINTS_TABLE
    kind = table.get("kind") or ("text" if pattern.startswith("{stdlib}") else "examples")
    if kind not in ("text", "documents", "examples"):
        return "`murmura new PATH --model MODEL` writes the whole table"
    try:
        spec = decode(cast("Any", DataSpec), table | {"kind": kind, "sha256": "0" * 64})
        sha256 = data_kind(spec).survey(beside(pattern, folder) or pattern)
    except (SchemaError, DataError):
        return _PRINTS_TABLE
    lines = [] if "kind" in table or kind == "text" else [f'kind = "{kind}"']
    return "\n  ".join(
        ["to use the current data, write below [data]:", *lines, f'sha256 = "{sha256}"']
    )

"""A run file as tables of values with comments, and the only code that writes it as TOML."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from murmura.node.errors import ConfigError
from murmura.node.stored.run_file.reading import run_from_plain
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import default_of, encode
from murmura.protocols.shown import shown
from murmura.swarm.runtime.planning.tables import (
    Commented,
    Suggested,
    Table,
    plain_values,
    split_comment,
)

_HEADING: Final = "# Settings shared by all peers; their hash is the run ID. See `murmura help run-file` for the keys."
_COMMENT_COLUMN: Final = 22
_ESCAPES: Final = {"\n": "\\n", '"': '\\"', "\\": "\\\\"}
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
"""Stands for a byte of an argument or a path that is not UTF-8. TOML cannot express it."""


@dataclass(frozen=True, slots=True)
class Draft:
    tables: Table

    def with_keys(self, table: str, keys: Table) -> Draft:
        """Return a draft in which a table has these keys set or, with None, removed."""
        old, comment = split_comment(self.tables.get(table, {}))
        return Draft(self.tables | {table: Commented(old | keys, comment)})

    def values(self) -> dict[str, Any]:
        """Return what parsing the text would give. Raises ConfigError."""
        values = dict(plain_values(self.tables))
        _check_encoding(values)
        return values

    def run(self) -> RunSpec:
        """Validate the values. Raises ConfigError."""
        return run_from_plain(self.values(), source="the new run")

    def text(self) -> str:
        return "\n".join((_HEADING, *_lines(self.tables, ""), ""))


def without_defaults(settings: Any) -> Any:
    """Return the table for a dataclass of settings."""
    if not dataclasses.is_dataclass(settings):
        return encode(settings)
    return {
        item.name: without_defaults(getattr(settings, item.name))
        for item in dataclasses.fields(settings)
        if getattr(settings, item.name) != default_of(item)
    }


def toml(value: Any) -> str:
    """Format a value as TOML. Unprintable characters are escaped, so a terminal can show it."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(toml(item) for item in value) + "]"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {toml(item)}" for key, item in value.items()) + "}"
    if not isinstance(value, str):
        return str(value)
    plain = (_ESCAPES.get(c, c if c.isprintable() else f"\\U{ord(c):08X}") for c in value)
    return f'"{"".join(plain)}"'


def _check_encoding(value: Any) -> None:
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            _check_encoding(item)
    elif isinstance(value, str) and _SURROGATE.search(value):
        raise ConfigError(f"a run file cannot contain {value!a}, which is not UTF-8", "rename it")


def _lines(table: Table, prefix: str) -> Iterator[str]:
    nested: list[str] = []  # TOML requires them after the table's own keys
    for name, entry in table.items():
        key = name if re.fullmatch(r"[\w-]+", name, re.ASCII) else toml(name)
        value, comment = split_comment(entry)
        if isinstance(value, dict):
            nested += ["", _line(f"[{prefix}{key}]", comment), *_lines(value, f"{prefix}{key}.")]
        elif isinstance(value, Suggested):
            yield _line(f"# {key} = {toml(value.value)}", value.comment)
        elif value is not None:
            yield _line(f"{key} = {toml(value)}", comment)
    yield from nested


def _line(text: str, comment: str) -> str:
    return f"{text:<{_COMMENT_COLUMN - 2}}  # {shown(comment)}" if comment else text

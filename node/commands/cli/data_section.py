"""Generates the `[data]` table for a path, with comments on the files read and skipped."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, TypeVar

from murmura.node.errors import ConfigError
from murmura.protocols.run import DocumentsSpec, ExamplesSpec, TextSpec
from murmura.protocols.schema import SchemaError, decode
from murmura.protocols.shown import counted, shown
from murmura.swarm.inputs.data.corpus.source import plain_text_hash
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.report import DatasetReport
from murmura.swarm.inputs.data.legacy.documents import Documents, read_documents
from murmura.swarm.inputs.data.legacy.text import read_text

T = TypeVar("T")
LEFT_OUT_SHOWN: Final = 20
"""Skipped files listed, so that the table still fits the screen. `--files` lists the rest."""
_HINT: Final = "pass a file, directory or glob that contains text"


def _validated(shape: type[T], table: dict[str, Any]) -> T:
    """Check `[data]` keys given as flags and fill in the defaults. Raises ConfigError."""
    try:
        return decode(shape, table | {"sha256": "0" * 64})
    except SchemaError as error:
        raise ConfigError(f"--{error.path.replace('_', '-')}: {error.problem}") from error


def text_section(pattern: str, *, bytes_max: int | None) -> tuple[list[str], dict[str, Any]]:
    """Return the comments and table for files that are read as raw bytes. Raises ConfigError."""
    usual = TextSpec(pattern=pattern or ".", sha256="0" * 64).bytes_max
    limit = usual if bytes_max is None else bytes_max
    try:
        text = read_text(pattern, bytes_max=limit)
    except DataError as error:
        raise ConfigError(str(error), _HINT) from error
    table: dict[str, Any] = {"pattern": pattern, "sha256": text.sha256}
    if limit != usual:
        table["bytes_max"] = limit
    return [f"{text.files} files, {len(text.data)} bytes are used"], table


def is_plain(pattern: str, *, bytes_max: int | None) -> bool:
    """Return whether the files' text equals their raw bytes, so they keep the original data kind."""
    limit = TextSpec(pattern=pattern or ".", sha256="0" * 64).bytes_max
    limit = limit if bytes_max is None else bytes_max
    try:
        found = read_documents(pattern, bytes_max=limit)
        return not found.left_out and found.data == read_text(pattern, bytes_max=limit).data
    except DataError:  # reported when the data is actually read
        return False


def documents_section(
    pattern: str, *, bytes_max: int | None, encoding: str, column: str, every_file: bool
) -> tuple[list[str], dict[str, Any]]:
    """Return the comments and table for files whose text is extracted. Raises ConfigError.

    Args:
      every_file: also list the files that are read, so that two users can compare their data.
    """
    table: dict[str, Any] = {"kind": "documents", "pattern": pattern or "."}
    chosen = {"bytes_max": bytes_max, "encoding": encoding, "column": column}
    table |= {key: value for key, value in chosen.items() if value not in (None, "")}
    spec = _validated(DocumentsSpec, table)
    try:
        found = read_documents(
            pattern, bytes_max=spec.bytes_max, encoding=spec.encoding, column=spec.column
        )
    except DataError as error:
        raise ConfigError(str(error), _HINT) from error
    return list(comments_of(found, every_file)), table | {"sha256": found.sha256}


def comments_of(found: Documents, every_file: bool) -> Iterator[str]:
    yield f"{counted(len(found.taken), 'file')} with {len(found.data):,} bytes of text"
    if every_file:
        for item in found.taken:
            yield f"  {item.sha256[:16]} {item.bytes:>10,}  {shown(item.name)}"
    if found.unused:
        yield f"{counted(found.unused, 'file')} not used: the text has reached bytes_max"
    if found.left_out:
        yield f"{counted(len(found.left_out), 'file')} skipped:"
        listed = found.left_out if every_file else found.left_out[:LEFT_OUT_SHOWN]
        for left in listed:
            yield f"  {shown(left.name)} {shown(left.cause)}"
        if len(listed) < len(found.left_out):
            yield f"  and {len(found.left_out) - len(listed)} more; `murmura config data PATH --files` lists them all"


def examples_section(
    pattern: str, *, encoding: str, column: str
) -> tuple[list[str], dict[str, Any]]:
    """Return comments and table of the kind `examples`, for plain text. Raises ConfigError."""
    chosen = {"pattern": pattern, "encoding": encoding, "column": column}
    table = {"kind": "examples"} | {key: value for key, value in chosen.items() if value}
    report = DatasetReport()
    try:
        sha256 = plain_text_hash(_validated(ExamplesSpec, table), pattern, report)
    except DataError as error:
        raise ConfigError(str(error)) from error
    return list(report.lines()), table | {"sha256": sha256}

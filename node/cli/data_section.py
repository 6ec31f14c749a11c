"""The `[data]` table for a place, with what is read there and what is not as comments above it."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from murmura.node.errors import ConfigError
from murmura.protocols.run import DocumentsSpec, TextSpec, TurnsSpec
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.protocols.shown import counted, shown
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.legacy.documents import Documents, read_documents
from murmura.swarm.data.legacy.text import read_text

LEFT_OUT_SHOWN: Final = 20
"""Lines that still show the table on a screen; `--files` shows the rest."""
_HINT: Final = "pass a file, directory or glob that contains text"


@dataclass(frozen=True, slots=True)
class FoundText:
    """What `murmura new` writes of a text."""

    table: dict[str, Any]
    comments: list[str]
    bytes: int


def text_at(
    pattern: str, encoding: str, *, column: str = "", turns: Callable[[], TurnsSpec] | None = None
) -> FoundText:
    """Read documents, or conversations where there are such and no other text in these files. Raises ConfigError.

    Args:
      column: the table column to read as plain text. Disables the detection of conversations.
      turns: what the run's model puts around conversations; None: it learns from none.
    """
    chosen = {key: value for key, value in (("encoding", encoding), ("column", column)) if value}
    spec = _validated(chosen)
    read = functools.partial(
        read_documents, pattern, bytes_max=spec.bytes_max, encoding=encoding, column=spec.column
    )
    found, problem = None, None
    try:
        found = read()
    except DataError as error:
        problem = error
    table: dict[str, Any] = {"kind": "documents", "pattern": pattern}
    if not column and (found is None or (turns and found.left_out)) and _has_chats(read, found):
        if turns is None:
            raise ConfigError(
                f"{pattern} has conversations",
                "choose a chat model to fine-tune: `murmura new PATH --model MODEL > run.toml`",
            )
        try:
            around = turns()
            found = read(turns=around)
        except DataError as error:
            raise ConfigError(str(error)) from error
        table = {"kind": "chats", "pattern": pattern, "turns": encode(around)}
    if found is None:
        raise ConfigError(str(problem), _HINT) from problem
    table |= {"sha256": found.sha256, **chosen}
    return FoundText(table, list(comments_of(found, every_file=False)), len(found.data))


def _validated(options: dict[str, Any]) -> DocumentsSpec:
    """Check `[data]` keys given as flags and fill in the defaults. Raises ConfigError."""
    required = {"kind": "documents", "pattern": ".", "sha256": "0" * 64}
    try:
        return decode(DocumentsSpec, required | options)
    except SchemaError as error:
        raise ConfigError(f"--{error.path.replace('_', '-')}: {error.problem}") from error


def _has_chats(read: Callable[..., Documents], found: Documents | None) -> bool:
    """Tell whether there are conversations in files that have no other text."""
    try:
        chats = read(turns=TurnsSpec(answer="", end=""))
    except DataError:
        return False
    left_out = {item.name for item in found.left_out} if found is not None else None
    return left_out is None or any(item.name in left_out for item in chats.taken)


def text_section(pattern: str, *, bytes_max: int | None) -> tuple[list[str], dict[str, Any]]:
    """Return comments and table for files that are read as they are, byte by byte. Raises ConfigError."""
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
    """Tell whether files are their own text, byte by byte: then they are named as they always were, in runs of before, too."""
    limit = TextSpec(pattern=pattern or ".", sha256="0" * 64).bytes_max
    limit = limit if bytes_max is None else bytes_max
    try:
        found = read_documents(pattern, bytes_max=limit)
        return not found.left_out and found.data == read_text(pattern, bytes_max=limit).data
    except DataError:  # told by whoever reads it for good
        return False


def documents_section(
    pattern: str, *, bytes_max: int | None, encoding: str, column: str, every_file: bool
) -> tuple[list[str], dict[str, Any]]:
    """Return comments and table for files whose text is read, whatever they are. Raises ConfigError.

    Args:
      every_file: name also those that are read, so that two people can compare what they have.
    """
    table: dict[str, Any] = {"kind": "documents", "pattern": pattern or "."}
    chosen = {"bytes_max": bytes_max, "encoding": encoding, "column": column}
    table |= {key: value for key, value in chosen.items() if value not in (None, "")}
    spec = _validated(table)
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

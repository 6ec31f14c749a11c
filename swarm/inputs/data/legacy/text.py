"""Reads a run's text from the files matching a pattern, in a fixed order, with one hash. Torch-free.

`swarm.inputs.data.legacy.documents` reads the `documents` kind. `text` is read here as raw bytes: the files in
name order, each followed by a zero byte, truncated at `bytes_max`. Names are relative to the pattern's
directory, so the hash does not depend on the files' location.
"""

from __future__ import annotations

import hashlib
import os
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from murmura.protocols.run import ChatsSpec, DocumentsSpec, TextSpec
from murmura.swarm.inputs.data.errors import (
    DATA_SETTING,
    MEMORY_SHARE,
    DataError,
    DataMismatchError,
    TooLargeError,
)
from murmura.swarm.inputs.data.legacy.documents import Documents, read_documents
from murmura.swarm.inputs.data.places import files_of
from murmura.swarm.inputs.data.sequences import END_OF_FILE

_BINARY_PROBE_BYTES: Final = 8192
"""A file with a zero byte this early is not text (the rule git uses)."""
_READ_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class Text:
    """The text that a pattern matches."""

    data: bytes
    sha256: str
    """Hex. Raw text hashes each file's length-prefixed name and used contents; documents hash `data`."""
    files: int


def read_text(pattern: str, *, bytes_max: int, memory_max_bytes: int | None = None) -> Text:
    """Read up to `bytes_max` bytes from the matching files. Raises DataError if there are none.

    Args:
      memory_max_bytes: This node's memory limit. The text, briefly held twice, may use half of it.
    """
    if not pattern.strip():
        raise DataError("empty pattern: pass a file, directory or glob")
    text_max = None if memory_max_bytes is None else memory_max_bytes // MEMORY_SHARE
    digest = hashlib.sha256()
    pieces: list[bytes] = []
    room = bytes_max
    for name, path in files_of(pattern):
        content = _content(path, room if text_max is None else min(room, text_max + 1))
        if content is None:
            continue
        if text_max is not None and bytes_max - room + len(content) > text_max:
            raise TooLargeError(pattern, text_max)
        piece = (content + END_OF_FILE)[:room]
        for part in (name.encode("utf-8", "surrogateescape"), piece):
            digest.update(len(part).to_bytes(8, "little") + part)
        pieces.append(piece)
        room -= len(piece)
        if not room:
            break
    if not any(piece != END_OF_FILE for piece in pieces):
        raise DataError(
            f"no text was found at {pattern}; check the path, or {DATA_SETTING} for an existing run;"
            " files with NUL bytes, such as UTF-16, are skipped"
        )
    return Text(b"".join(pieces), digest.hexdigest(), len(pieces))


def read_run_text(
    spec: TextSpec,
    *,
    path: str = "",
    memory_max_bytes: int | None = None,
    into: BinaryIO | None = None,
) -> Text:
    """Read the run's text, from `path` if given. Raises DataError, DataMismatchError.

    Args:
      into: Receives the text; its OSError propagates. Only `documents` are streamed into it.
    """
    where = path or spec.pattern
    if isinstance(spec, DocumentsSpec) and (kept := _as_it_is(Path(where), spec, into)):
        return kept
    if isinstance(spec, DocumentsSpec):
        found = documents_of(spec, where, memory_max_bytes=memory_max_bytes, into=into)
        text = Text(found.data, found.sha256, len(found.taken))
        note = _differing(found)
    else:
        text = read_text(where, bytes_max=spec.bytes_max, memory_max_bytes=memory_max_bytes)
        note = ""
        if into is not None:
            into.write(text.data)
    if text.sha256 != spec.sha256:
        raise DataMismatchError(
            where=where, expected=spec.sha256, found=text.sha256, files=text.files, note=note
        )
    return text


def documents_of(
    spec: DocumentsSpec,
    where: str,
    *,
    memory_max_bytes: int | None = None,
    into: BinaryIO | None = None,
) -> Documents:
    """Read files as these settings say, whatever their hash. Raises DataError."""
    return read_documents(
        where,
        bytes_max=spec.bytes_max,
        memory_max_bytes=memory_max_bytes,
        encoding=spec.encoding,
        column=spec.column,
        turns=spec.turns if isinstance(spec, ChatsSpec) else None,
        into=into,
    )


def _as_it_is(path: Path, spec: DocumentsSpec, into: BinaryIO | None) -> Text | None:
    """Return a file's content if it is the run's complete text, as members send it, else None."""
    try:
        if not path.is_file() or path.stat().st_size > spec.bytes_max:
            return None
        digest = hashlib.sha256()
        pieces = []
        with path.open("rb") as file:
            while piece := file.read(_READ_BYTES):
                digest.update(piece)
                if into is None:
                    pieces.append(piece)
            if digest.hexdigest() != spec.sha256:
                return None
            file.seek(0)
            while into is not None and (piece := file.read(_READ_BYTES)):
                into.write(piece)
    except OSError:  # reported when it is read as a document
        return None
    return Text(b"".join(pieces), spec.sha256, 1)


def _differing(found: Documents) -> str:
    """Explain how two users can find out which of their files differ."""
    said = "; `murmura config data PATH --files` on both machines shows which file differs"
    if not found.left_out:
        return said
    # A missing package is a likelier cause than an unreadable file.
    first = min(found.left_out, key=lambda item: not item.cause.startswith("needs "))
    others = f" (and {len(found.left_out) - 1} more)" if len(found.left_out) > 1 else ""
    return f"{said}; left out here: {first.name} {first.cause}{others}"


def _content(path: Path, bytes_max: int) -> bytes | None:
    try:
        with path.open("rb") as file:
            # read(n) takes n bytes of memory at once, whatever the size of the file.
            content = file.read(min(bytes_max, os.fstat(file.fileno()).st_size))
    except OSError as error:
        raise DataError(
            f"cannot read {path}: {error.strerror}; grant read permission, or change {DATA_SETTING}"
        ) from error
    return None if END_OF_FILE in content[:_BINARY_PROBE_BYTES] else content

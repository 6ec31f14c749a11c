"""Extracts text from Word, HTML, PDF, tables and plain text in any encoding, compressed or not.

The run's text, which is also what is hashed, is each file's text in UTF-8 with LF line endings and a
trailing zero byte, truncated at `bytes_max`. Copies that differ in encoding, line endings, compression
or file names therefore match. Unicode is not normalized (é versus e with a combining accent), because
normalization differs between Python versions.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import zlib
from collections import deque
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from murmura.protocols.run import TurnsSpec
from murmura.swarm.inputs.data.encodings import decoding_problem, encodings_of, plain_blocks
from murmura.swarm.inputs.data.errors import (
    DATA_SETTING,
    MEMORY_SHARE,
    DataError,
    TooLargeError,
    UnreadableError,
)
from murmura.swarm.inputs.data.formats import HEAD_BYTES, Format, format_of, opened
from murmura.swarm.inputs.data.legacy.chats import chat_texts
from murmura.swarm.inputs.data.parser_process import Parser
from murmura.swarm.inputs.data.parsers import READERS
from murmura.swarm.inputs.data.places import files_of, ordered, taken_literally
from murmura.swarm.inputs.data.tables import csv_texts, jsonl_texts

_END: Final = b"\0"
"""Follows each text, as in runs on raw text. Generation starts from it."""


@dataclass(frozen=True, slots=True)
class TakenFile:
    """A file that yielded text."""

    name: str
    """Path relative to the given directory, or the file name for a single file."""
    bytes: int
    """Size of the text used."""
    sha256: str
    """Hash of that text, which lets users find which of their files differ."""


@dataclass(frozen=True, slots=True)
class LeftOut:
    """A file that yielded no text."""

    name: str
    cause: str
    """The reason, phrased to follow the file's name."""


@dataclass(frozen=True, slots=True)
class Documents:
    """The result of reading a pattern."""

    data: bytes
    """Empty when it was written to a file."""
    sha256: str
    taken: tuple[TakenFile, ...]
    left_out: tuple[LeftOut, ...]
    unused: int
    """Files that come after `bytes_max` was reached."""


def read_documents(
    pattern: str,
    *,
    bytes_max: int,
    memory_max_bytes: int | None = None,
    encoding: str = "",
    column: str = "text",
    turns: TurnsSpec | None = None,
    into: BinaryIO | None = None,
) -> Documents:
    """Read up to `bytes_max` bytes of text from the matching files. Raises DataError if there is none.

    Args:
      memory_max_bytes: This node's total memory limit.
      encoding: Encoding of non-Unicode text.
      column: The column to read from tables.
      turns: Read only conversations, with this markup around each turn.
      into: Receives the text, so only one file's is in memory. Its OSError propagates.
    """
    if not pattern.strip():
        raise DataError("empty pattern: pass a file, directory or glob")
    text_max = None if memory_max_bytes is None else memory_max_bytes // MEMORY_SHARE
    files = deque(ordered(files_of(taken_literally(pattern))))
    pieces: list[bytes] = []
    digest = hashlib.sha256()
    taken: list[TakenFile] = []
    left_out: list[LeftOut] = []
    room = bytes_max
    with Parser() as parser:
        while files and room:
            name, path = files.popleft()
            try:
                most = room if text_max is None else min(room, text_max + 1)
                piece = _text_of(parser, path, most, encoding, turns or column)
            except UnreadableError as error:
                left_out.append(LeftOut(name, str(error)))
                continue
            room -= len(piece)
            held = len(piece) if into is not None else bytes_max - room
            if text_max is not None and held > text_max:
                raise TooLargeError(pattern, text_max)
            digest.update(piece)
            if into is None:
                pieces.append(piece)
            else:
                into.write(piece)
            taken.append(TakenFile(name, len(piece), hashlib.sha256(piece).hexdigest()))
    if not taken:
        raise DataError(_nothing(pattern, left_out))
    return Documents(
        b"".join(pieces), digest.hexdigest(), tuple(taken), tuple(left_out), len(files)
    )


def _text_of(
    parser: Parser, path: Path, most: int, encoding: str, wanted: str | TurnsSpec
) -> bytes:
    """Return a file's text plus a zero byte, truncated at `most` bytes. Raises UnreadableError.

    Args:
      wanted: What to read from tables: a column or conversations.
    """
    try:
        with opened(path) as file:
            head = file.read(HEAD_BYTES)
        if len(head) < HEAD_BYTES and not head.strip():
            raise UnreadableError("has no text")
        form = format_of(path.name, head, lists=isinstance(wanted, TurnsSpec))
        if form in READERS and isinstance(wanted, str):
            # Closing it at the size limit stops a reader that has more.
            with closing(parser.pieces(path, form, encoding=encoding, column=wanted)) as pieces:
                text = _cut(pieces, most)
        else:
            text = _decoded(path, form, encodings_of(head, encoding), wanted, most)
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise UnreadableError("is damaged or truncated") from error
    except OSError as error:
        raise UnreadableError(f"cannot be read: {error.strerror or error}") from error
    if not text.strip(b"\0\n\t "):
        raise UnreadableError("has no text")
    return text


def _decoded(
    path: Path, form: Format, encodings: tuple[str, ...], wanted: str | TurnsSpec, most: int
) -> bytes:
    """Read plain text or a table in the first encoding that fits."""
    problem: UnicodeDecodeError | None = None
    for encoding in encodings:
        with opened(path) as file:
            # No newline translation: tables must preserve line endings within cells.
            stream = io.TextIOWrapper(file, encoding, newline="")
            try:
                if isinstance(wanted, TurnsSpec):
                    return _cut(chat_texts(stream, form, wanted), most)
                match form:
                    case "csv":
                        return _cut(csv_texts(stream, wanted), most)
                    case "jsonl":
                        return _cut(jsonl_texts(stream, wanted), most)
                    case _:
                        return _cut(plain_blocks(stream), most)
            except UnicodeDecodeError as error:
                problem = problem or error
    assert problem is not None
    raise UnreadableError(decoding_problem(problem, encodings))


def _cut(pieces: Iterable[str], most: int) -> bytes:
    """Join the pieces with LF line endings, up to the size limit."""
    newlines = io.IncrementalNewlineDecoder(None, translate=True)
    text = bytearray()
    for piece in pieces:
        text += newlines.decode(piece).encode("utf-8", "replace")
        if len(text) >= most:
            break
    else:
        # Editors may add or remove a final newline.
        text = text.rstrip()
        if not text.endswith(_END):
            text += _END
    del text[most:]
    return bytes(text)


def _nothing(pattern: str, left_out: list[LeftOut]) -> str:
    if not left_out:
        return (
            f"no text was found at {pattern}; check the path, or {DATA_SETTING} for an existing run"
        )
    named = "; ".join(f"{item.name} {item.cause}" for item in left_out[:3])
    more = f"; and {len(left_out) - 3} more files" if len(left_out) > 3 else ""
    return f"no text was found at {pattern}: {named}{more}"

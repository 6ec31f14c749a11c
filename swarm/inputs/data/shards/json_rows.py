"""Read the rows of a JSON shard, in any common layout, encoding and compression.

Runs in `swarm.inputs.data.parser_process`. A change to what a file gives needs a new `data.reader`.
"""

from __future__ import annotations

import io
import itertools
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, BinaryIO, Final, TextIO

from murmura.swarm.inputs.data.encodings import decoding_problem, encodings_of
from murmura.swarm.inputs.data.errors import ContentError, ParserUnavailableError, UnreadableError
from murmura.swarm.inputs.data.examples.json_rows import json_rows
from murmura.swarm.inputs.data.examples.layout import Layouts
from murmura.swarm.inputs.data.formats import HEAD_BYTES
from murmura.swarm.runtime.extras import needs_extra

_ZSTD: Final = re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")
"""`pzstd` starts with a skippable frame."""
_ESCAPED_BYTE: Final = re.compile("[\udc80-\udcff]")
_PROBED_LINES: Final = 100
_PROBED_CHARACTERS: Final = 64 << 20
_MISENCODED_SHARE: Final = 0.01
"""Fewer rows with invalid bytes are stray damage. More mean that the file has another encoding."""


def json_texts(file: BinaryIO, encoding: str, layouts: Layouts) -> Iterator[object]:
    """Yield each row's text, or None. Raises ContentError, and a decompressor's errors."""
    stream = _decoded(file, encoding)
    rows = misencoded = 0
    sample = ""
    first: Mapping[str, Any] = {}
    has_column = False
    for row in _rows(stream, layouts):
        rows += 1
        first = first or row
        has_column |= bool(column := column_in(tuple(row), layouts))
        text = row[column] if column else None
        if isinstance(text, str) and not text.isascii() and _ESCAPED_BYTE.search(text):
            misencoded += 1
            sample, text = text, None
        yield text
    if first and not has_column:
        raise missing_column(tuple(first), layouts)
    if misencoded > _MISENCODED_SHARE * rows:
        try:
            re.sub("[\ud800-\udc7f\udd00-\udfff]", "", sample).encode(
                errors="surrogateescape"
            ).decode()
        except UnicodeDecodeError as error:
            raise ContentError(decoding_problem(error, encodings_of(b"", encoding))) from error


def column_in(names: tuple[str, ...], layouts: Layouts) -> str:
    """Return the name of the text column as the file spells it, or an empty string."""
    layout = layouts.of_header(names)
    return layout.text if layout else ""


def missing_column(names: tuple[str, ...], layouts: Layouts) -> ContentError:
    return ContentError(f"has no column {layouts.named[0]!r}, only {', '.join(names)[:200]!a}")


def json_object(line: bytes | str) -> dict[str, object] | None:
    try:
        row = json.loads(line)
    except (ValueError, RecursionError):
        return None
    return row if isinstance(row, dict) else None


def load_pyarrow() -> Any:
    with needs_extra("huggingface", "", ParserUnavailableError):
        try:
            import pyarrow.parquet
        except ImportError:
            raise
        except Exception as error:  # a build for another NumPy raises ValueError
            raise ImportError(str(error)) from error
    return pyarrow


def _rows(stream: TextIO, layouts: Layouts) -> Iterator[Mapping[str, Any]]:
    """In JSON Lines, a broken line costs only its own row."""
    has_lines = _has_lines(stream, layouts)
    stream.seek(0)
    if has_lines:
        yield from (json_object(line.lstrip("\ufeff")) or {} for line in stream if line.strip())
        return
    try:
        yield from (row.cells for row in json_rows(stream, layouts))
    except UnreadableError as error:
        raise ContentError(str(error)) from error


def _has_lines(stream: TextIO, layouts: Layouts) -> bool:
    lines = iter(lambda: stream.readline(_PROBED_CHARACTERS), "")
    for line in itertools.islice(lines, _PROBED_LINES):
        if line.lstrip().startswith("[") or line.rstrip().endswith(("[", "{", "},")):
            return False
        row = json_object(line) or {}
        if isinstance(row.get(column_in(tuple(row), layouts)), str):
            return True
    return False


def _decoded(file: BinaryIO, named: str) -> TextIO:
    raw = io.BufferedReader(_Unpacked(file))
    usual, *others = encodings_of(raw.read(HEAD_BYTES), named)
    raw.seek(0)
    stream = io.TextIOWrapper(raw, usual, "surrogateescape")
    if others and any(map(_ESCAPED_BYTE.search, iter(lambda: stream.read(1 << 20), ""))):
        stream = io.TextIOWrapper(stream.detach(), others[0], "surrogateescape")
    stream.seek(0)
    return stream


class _Unpacked(io.RawIOBase):
    """A file's content, decompressed as its first bytes require. It can seek only to the start."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._head = file.read(8)
        self.seek(0)

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = 0) -> int:
        assert offset == whence == 0
        self._position = self._file.seek(0)
        self._content: Any = self._file
        if _ZSTD.match(self._head):
            self._content = load_pyarrow().CompressedInputStream(_Borrowed(self._file), "zstd")
        elif self._head.startswith(b"BZh"):
            import bz2  # Python can be built without this module and the next

            self._content = bz2.BZ2File(self._file)
        elif self._head.startswith(b"\xfd7zXZ"):
            import lzma

            self._content = lzma.LZMAFile(self._file)  # noqa: SIM115 - the caller closes the file
        return 0

    def readinto(self, buffer: Any) -> int:
        count: int = self._content.readinto(buffer)
        self._position += count
        return count


class _Borrowed(io.RawIOBase):
    """Arrow closes the file of a stream that is dropped."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        return self._file.read(size)

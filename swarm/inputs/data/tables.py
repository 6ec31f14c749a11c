"""Streams texts from the rows of .csv and .jsonl files of any length.

Each yielded text ends with a zero byte, as files do in a run's text.
"""

from __future__ import annotations

import csv
import itertools
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, TextIO

from murmura.swarm.inputs.data.errors import UnreadableError

LINE_MAX: Final = 16 << 20
"""Maximum characters per line or cell. Fits a long book, and bounds a row's memory."""
READ_MAX: Final = 1 << 30
"""Characters that may be read without finding text. A compressed 1 MB file can expand to this."""
_READ_PER_TEXT: Final = 1000
"""Characters that may be read per character of text, since unused columns may be long."""
_HEADER_WITHIN: Final = 10
"""Lines searched for the header. Spreadsheets put a title, blank rows or `sep=;` above it."""
ROWS_WITHOUT: Final = 1000
"""The key is considered wrong if this many rows lack it and no other row has text."""
_BLOCK: Final = 1 << 16
_ITEM: Final = re.compile(r"\{")
_DELIMITERS: Final = ",;\t|"
_NAMES_SHOWN: Final = 12


def csv_texts(stream: TextIO, column: str) -> Iterator[str]:
    """Yield the text in the column of that name. Raises UnreadableError."""
    lines = Lines(stream)
    header, rows = csv_rows(lines, column)
    place = _place(header, column)
    for row in rows:
        if place < len(row) and (text := row[place].strip()):
            lines.used += len(text)
            yield text + "\0"


def csv_rows(lines: Lines, *columns: str) -> tuple[list[str], Iterator[list[str]]]:
    """Return the header, which has one of these columns, and the rows. Both raise UnreadableError."""
    # A process-wide limit, whose default of 128 kB is too small for an article.
    csv.field_size_limit(LINE_MAX)
    first = list(itertools.islice(lines, _HEADER_WITHIN))
    delimiter, skipped, header = _header(first, columns)
    return header, _rows(itertools.chain(first[skipped:], lines), lines, delimiter, len(header))


def _rows(
    written: Iterable[str], lines: Lines, delimiter: str, columns: int
) -> Iterator[list[str]]:
    rows = csv.reader(written, delimiter=delimiter, strict=True)
    try:
        next(rows)
        for row in rows:
            if any(cell.strip() for cell in row[columns:]):
                raise UnreadableError(
                    f"has {len(row)} cells in line {lines.number}, and {columns} columns: a text with"
                    f" {delimiter!r} in it must be quoted"
                )
            yield row
    except csv.Error as error:
        raise UnreadableError(f"is not valid CSV in line {lines.number}: {error}") from error


def jsonl_texts(stream: TextIO, column: str) -> Iterator[str]:
    """Yield each line's text under this key, or the line if it is a string. Raises UnreadableError."""
    lines = Lines(stream)
    without: dict[str, Any] | None = None
    for row in jsonl_rows(lines):
        if isinstance(row, dict):
            without = without or (row if column not in row else None)
            row = row.get(column)
        if row is not None and not isinstance(row, str):
            raise UnreadableError(f"has no text under {column!r} in line {lines.number}")
        if text := (row or "").replace("\0", "").strip():
            lines.used += len(text)
            yield text + "\0"
        if without and not lines.used and lines.number >= ROWS_WITHOUT:
            break
    if without and not lines.used:
        raise no_column(column, without)


def jsonl_rows(lines: Lines) -> Iterator[Any]:
    """Yield the JSON value of each line. Raises UnreadableError."""
    for line in lines:
        if not line.strip():
            continue
        try:
            yield json.loads(line)
        except (ValueError, RecursionError) as error:
            problem = getattr(error, "msg", error)  # omit the position, which is within this line
            raise UnreadableError(f"is not valid JSON in line {lines.number}: {problem}") from error


def json_rows(lines: Lines) -> Iterator[Any]:
    """Yield the items of a file that is one JSON list, however long it is. Raises UnreadableError."""
    decoder = json.JSONDecoder()
    text = ""
    while block := lines.block(
        max(_BLOCK, len(text))
    ):  # so that a long item is not tried too often
        text += block
        at = 0
        whole = True
        while whole and (start := _ITEM.search(text, at)):
            try:
                row, at = decoder.raw_decode(text, start.start())
                yield row
            except (ValueError, RecursionError):
                whole = False
        text = text[at:]
        if len(text) > LINE_MAX:
            break
    if text.strip(" \t\r\n]"):
        raise UnreadableError("is not a JSON list of objects, or is truncated")


def no_column(column: str, names: Iterable[str]) -> UnreadableError:
    """Return the error for a table without this column."""
    known = [name for name in names if name.strip()]
    more = ", …" if len(known) > _NAMES_SHOWN else ""
    return UnreadableError(
        f"has no column {column!r}; it has {', '.join(known[:_NAMES_SHOWN])}{more}. Select one with"
        " `murmura new PATH --column NAME > run.toml`, then start with `murmura run run.toml`"
    )


def _header(lines: list[str], columns: Sequence[str]) -> tuple[str, int, list[str]]:
    """Find the header, and return the delimiter, the number of lines above it and the column names."""
    rows: list[tuple[str, int, list[str]]] = [
        (delimiter, index, next(csv.reader([line], delimiter=delimiter), []))
        for delimiter in _DELIMITERS
        for index, line in enumerate(lines)
    ]
    found = [item for item in rows if any(_place(item[2], column) >= 0 for column in columns)]
    if not found:
        longest: list[str] = max((row for *_, row in rows), key=len, default=[])
        raise no_column(columns[0], longest)
    # Prefer the earliest row, then the delimiter that splits it into the most cells.
    return min(found, key=lambda item: (item[1], -len(item[2])))


def _place(header: list[str], column: str) -> int:
    wanted = column.strip().casefold()
    return next((i for i, name in enumerate(header) if name.strip().casefold() == wanted), -1)


class Lines:
    """The lines of a file, with size limits.

    Args:
      stream: Opened with `newline=""`, which preserves line endings within cells.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._read = 0
        self.number = 0
        """The 1-based number of the last line read."""
        self.used = 0
        """Characters of text that were found in them."""

    def __iter__(self) -> Lines:
        return self

    def __next__(self) -> str:
        line = self._stream.readline(LINE_MAX + 1)
        if not line:
            raise StopIteration
        self.number += 1
        self._count(line)
        if len(line) > LINE_MAX:
            raise UnreadableError(
                f"has a line of more than {LINE_MAX >> 20} million characters: line {self.number}"
            )
        return line

    def block(self, size: int) -> str:
        """Return the next `size` characters, ignoring line boundaries."""
        text = self._stream.read(size)
        self._count(text)
        return text

    def _count(self, text: str) -> None:
        self._read += len(text)
        if self._read > READ_MAX + _READ_PER_TEXT * self.used:
            raise UnreadableError(
                f"has hardly any text in its first {self._read >> 20} million characters"
            )

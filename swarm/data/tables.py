"""Texts that stand in the rows of a table: .csv and .jsonl, read row by row, so that a file may be of any length.

Each text that is yielded ends with a zero byte, as files do in a run's text.
"""

from __future__ import annotations

import csv
import itertools
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, TextIO

from murmura.swarm.data.errors import UnreadableError

LINE_MAX: Final = 16 << 20
"""Characters in one line or cell: a long book, and what one row may take of memory."""
READ_MAX: Final = 1 << 30
"""Characters that are read for nothing. A packed file of a megabyte can go on for so long without a text in it."""
_READ_PER_TEXT: Final = 1000
"""Characters that may be read for each one of text: a table may have long columns that nobody asked for."""
_HEADER_WITHIN: Final = 10
"""Lines: spreadsheets write a title, blank rows or `sep=;` above the names of the columns."""
ROWS_WITHOUT: Final = 1000
"""Some rows may lack a key. When so many do, and no other has a text, it is not the right one."""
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
    """Return the names of a table's columns, with one of these among them, and its rows. Raises UnreadableError, the rows as well."""
    # A limit of the whole process, whose default of 128 kB is less than an article may have.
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
    """Yield the text under this key of every line's object; a line may be a text itself. Raises UnreadableError."""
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
    """Yield what stands in each line. Raises UnreadableError."""
    for line in lines:
        if not line.strip():
            continue
        try:
            yield json.loads(line)
        except (ValueError, RecursionError) as error:
            problem = getattr(error, "msg", error)  # without the place: it counts lines of this one
            raise UnreadableError(f"is not valid JSON in line {lines.number}: {problem}") from error


def json_rows(lines: Lines) -> Iterator[Any]:
    """Yield the items of a file that is one JSON list, however long it is. Raises UnreadableError."""
    decoder, text = json.JSONDecoder(), ""
    while block := lines.block(
        max(_BLOCK, len(text))
    ):  # so that a long item is not tried too often
        text += block
        at, whole = 0, True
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
    """Find the row that names the columns: return the delimiter, how many lines stand above it, and the names."""
    rows: list[tuple[str, int, list[str]]] = [
        (delimiter, index, next(csv.reader([line], delimiter=delimiter), []))
        for delimiter in _DELIMITERS
        for index, line in enumerate(lines)
    ]
    found = [item for item in rows if any(_place(item[2], column) >= 0 for column in columns)]
    if not found:
        longest: list[str] = max((row for *_, row in rows), key=len, default=[])
        raise no_column(columns[0], longest)
    # The earliest row; there the delimiter that cuts it in most cells.
    return min(found, key=lambda item: (item[1], -len(item[2])))


def _place(header: list[str], column: str) -> int:
    wanted = column.strip().casefold()
    return next((i for i, name in enumerate(header) if name.strip().casefold() == wanted), -1)


class Lines:
    """The lines of a file, within bounds.

    Args:
      stream: opened with `newline=""`, so that line ends within a cell stay what they are.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._read = 0
        self.number = 0
        """Of the last line, from 1."""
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
        """Return the next so many characters, whatever lines they are in."""
        text = self._stream.read(size)
        self._count(text)
        return text

    def _count(self, text: str) -> None:
        self._read += len(text)
        if self._read > READ_MAX + _READ_PER_TEXT * self.used:
            raise UnreadableError(
                f"has hardly any text in its first {self._read >> 20} million characters"
            )

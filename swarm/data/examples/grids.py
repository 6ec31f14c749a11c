"""Rows of tables with a header: CSV, TSV and spreadsheets. Raises UnreadableError."""

from __future__ import annotations

import csv
from collections.abc import Iterable, Iterator
from itertools import chain, islice, zip_longest
from typing import Final, TextIO

from murmura.swarm.data.errors import UnreadableError
from murmura.swarm.data.examples.layout import Layouts
from murmura.swarm.data.examples.row import Row
from murmura.swarm.data.tables import LINE_MAX, Lines

_DELIMITERS: Final = "\t,;|"
"""The first wins a tie, so that commas in a table of one column need no quotes."""
_HEADER_WITHIN: Final = 20


def is_header(line: str, layouts: Layouts) -> bool:
    """Tell whether the first line of a text file names the columns of conversations."""
    names = max((_split(line, delimiter) for delimiter in _DELIMITERS), key=len)
    layout = layouts.of_header(tuple(names))
    is_prose = any(len(name.split()) > 2 for name in names)
    return bool(layout and layout.prompt and layout.answer) and not is_prose


def csv_rows(stream: TextIO, layouts: Layouts) -> Iterator[Row]:
    """Yield the rows of delimited text, finding its delimiter and header."""
    csv.field_size_limit(LINE_MAX)
    lines = Lines(stream)
    head = list(islice(lines, _HEADER_WITHIN))
    if not head:
        return
    candidates = [
        (index, delimiter, _split(line, delimiter))
        for index, line in enumerate(head)
        for delimiter in _DELIMITERS
    ]
    candidates.sort(key=lambda item: (item[0], -len(item[2])))
    index, delimiter, header = candidates[_find_header([item[2] for item in candidates], layouts)]
    names = _names(header)
    if layouts.is_required and not layouts.of_header(names):
        raise layouts.mismatch(names)
    body = enumerate(chain(head[index + 1 :], lines), index + 2)
    for number, cells in _records(body, delimiter):
        if any(cell.strip() for cell in cells[len(names) :]):
            raise UnreadableError(
                f"has {len(cells)} cells in line {number}, but {len(names)} in its header:"
                f" put quotes around text that contains {delimiter!r}"
            )
        if row := _cells(names, cells):
            lines.used += sum(map(len, cells))
            yield Row(row, f"line {number}")


def sheet_rows(
    sheet: str, rows: Iterator[tuple[int, list[str]]], layouts: Layouts
) -> Iterator[Row]:
    """Yield the rows below the header, given the numbered rows of a sheet that is not empty."""
    head = list(islice(rows, _HEADER_WITHIN))
    index = _find_header([cells for _, cells in head], layouts)
    names = _names(head[index][1])
    for number, cells in chain(head[index + 1 :], rows):
        if row := _cells(names, cells):
            yield Row(row, f"sheet {sheet}, row {number}", sheet)


def _split(line: str, delimiter: str) -> list[str]:
    return next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])


def _find_header(rows: list[list[str]], layouts: Layouts) -> int:
    """Return the first row that has a layout, or else the first that is wider than a title."""
    widths = [sum(map(bool, cells)) for cells in rows]
    for index, cells in enumerate(rows):
        if layout := layouts.of_header(_names(cells)):
            # Below an equally wide row, a single known word such as `text` is a value.
            is_widest = max(widths[:index], default=0) < max(widths[index], 2)
            if is_widest or (layout.prompt and layout.answer) or layouts.named:
                return index
    return next((index for index, width in enumerate(widths) if width > 1), 0)


def _names(header: list[str]) -> tuple[str, ...]:
    """Return distinct column names, up to the last column that has one."""
    cells = [cell.strip() for cell in header]
    while cells and not cells[-1]:
        cells.pop()
    names: dict[str, None] = {}
    for number, name in enumerate(cells, 1):
        names[name if name and name not in names else f"{name} (column {number})".strip()] = None
    return tuple(names)


def _cells(names: tuple[str, ...], cells: list[str]) -> dict[str, str]:
    """Name a row's cells. A blank row or a repeated header has none."""
    # Leading space is padding in one line, and indentation in several.
    cells = [cell.rstrip() if "\n" in cell.strip() else cell.strip() for cell in cells]
    if not any(cells) or (len(names) > 1 and _names(cells) == names):
        return {}
    pairs = enumerate(zip_longest(names, cells, fillvalue=""), 1)
    return {name or f"(column {number})": cell for number, (name, cell) in pairs if name or cell}


def _records(lines: Iterable[tuple[int, str]], delimiter: str) -> Iterator[tuple[int, list[str]]]:
    """Yield each record's first line number and cells."""
    current: list[tuple[int, str]] = []

    def feed() -> Iterator[str]:
        for number, line in lines:
            if len(current) < 2:
                current.append((number, line))
            yield line

    reader = csv.reader(feed(), delimiter=delimiter, skipinitialspace=True, strict=True)
    while True:
        current.clear()
        try:
            cells = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            number, line = current[0]
            if delimiter != "\t" or len(current) > 1 or line.count('"') % 2:
                raise UnreadableError(
                    f"has an unclosed or misplaced quote in line {number} ({error}):"
                    " quote the whole cell, and double the quotes inside it"
                ) from error
            cells = line.split("\t")  # many TSV writers do not escape quotes
        yield current[0][0], cells

"""Rows of CSV, TSV, spreadsheets and lists of lists. Raises UnreadableError."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from itertools import chain, groupby, islice, zip_longest
from typing import Final, TextIO

from murmura.swarm.inputs.data.errors import UnreadableError
from murmura.swarm.inputs.data.examples.delimited import Cells, records
from murmura.swarm.inputs.data.examples.headers import (
    COMPARED_ROWS,
    HEADER_WITHIN,
    column_names,
    column_numbers,
    first_row,
    is_header,
)
from murmura.swarm.inputs.data.examples.layout import Layouts
from murmura.swarm.inputs.data.examples.readers import Reader
from murmura.swarm.inputs.data.examples.report import LineUse
from murmura.swarm.inputs.data.examples.row import Row, text_of
from murmura.swarm.inputs.data.examples.shapes import Shape
from murmura.swarm.inputs.data.tables import Lines

_MALFORMED_SHARE_MAX: Final = 0.01
"""With more malformed rows than this, the others cannot be trusted either."""


def csv_rows(
    stream: TextIO, shape: Shape, uses: Counter[LineUse], reader: Reader = Reader.SHAPES
) -> Iterator[Row]:
    """Yield the rows of delimited text, and add each of its lines to `uses`."""
    lines = Lines(stream)
    body = islice(enumerate(lines, 1), shape.start + shape.header_lines, None)
    uses.update({LineUse.TITLE: shape.start, LineUse.HEADER: shape.header_lines})
    first_problem = ""
    rows = malformed = 0
    for record in records(body, shape.delimiter, shape.quoting):
        position = f"line {record.line}"
        uses[LineUse.CONTINUATION] += lines.number - record.line
        if problem := record.problem or _excess(record, shape):
            if reader < Reader.SHAPES:
                raise UnreadableError(problem)
            first_problem = first_problem or problem
            malformed += 1
            yield Row({}, position, problem="too many cells or a misplaced quote")
        elif cells := _cells(shape.names, record.texts):
            lines.used += sum(map(len, record.texts))
            rows += 1
            yield Row(cells, position)
        else:
            uses[LineUse.HEADER if "".join(record.texts).strip() else LineUse.BLANK] += 1
    uses[LineUse.ROW] += rows + malformed
    if malformed > _MALFORMED_SHARE_MAX * (rows + malformed):
        raise UnreadableError(first_problem)


def sheet_rows(
    sheet: str, rows: Iterator[tuple[int, list[str]]], layouts: Layouts, reader: Reader
) -> Iterator[Row]:
    """Yield the rows of a table, given the numbered rows of a sheet that is not empty."""
    head = list(islice(rows, COMPARED_ROWS))
    texts = [cells for _, cells in head]
    needs_header = reader < Reader.SHAPES
    start = first_row(texts[:HEADER_WITHIN], layouts if needs_header else layouts.by_name)
    names = column_numbers(max(map(len, texts)))
    if needs_header or is_header(texts[start], texts[start + 1 :], layouts):
        names = column_names(texts[start])
        start += 1
    for number, cells in chain(head[start:], rows):
        if row := _cells(names, cells):
            yield Row(row, f"sheet {sheet}, row {number}", sheet)


def with_list_headers(rows: Iterator[Row], layouts: Layouts) -> Iterator[Row]:
    """Name the cells of rows that were lists in JSON, if the first list is a header."""
    for _, section in groupby(rows, key=lambda row: row.section):
        yield from _below_header(section, layouts)


def _below_header(rows: Iterator[Row], layouts: Layouts) -> Iterator[Row]:
    head = [next(rows)]
    if head[0].cells and tuple(head[0].cells) == column_numbers(len(head[0].cells)):
        head += islice(rows, HEADER_WITHIN)
        first, *below = (list(map(text_of, row.cells.values())) for row in head)
        if below and is_header(first, below, layouts):
            names = dict(zip(head[0].cells, column_names(first), strict=False))
            for row in chain(head[1:], rows):
                yield replace(row, cells={names.get(k, k): cell for k, cell in row.cells.items()})
            return
    yield from chain(head, rows)


def _excess(record: Cells, shape: Shape) -> str:
    if not any(cell.strip() for cell in record.texts[shape.width :]):
        return ""
    return (
        f"has {len(record.texts)} cells in line {record.line}, but {shape.width} in its"
        f" {'header' if shape.header_lines else 'first row'}:"
        f" put quotes around text that contains {shape.delimiter!r}"
    )


def _cells(names: tuple[str, ...], cells: list[str]) -> dict[str, str]:
    """Name a row's cells. A blank row or a repeated header has none."""
    # Leading space is padding in one line, and indentation in several.
    cells = [cell.rstrip() if "\n" in cell.strip() else cell.strip() for cell in cells]
    if not any(cells) or (len(names) > 1 and column_names(cells) == names):
        return {}
    pairs = enumerate(zip_longest(names, cells, fillvalue=""), 1)
    return {name or f"(column {number})": cell for number, (name, cell) in pairs if name or cell}

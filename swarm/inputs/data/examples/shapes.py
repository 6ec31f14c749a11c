"""Find the shape of delimited text: its delimiter, its first line, and whether that is a header.

Stored runs depend on these rules, so a change needs a new version in `readers`.
"""

from __future__ import annotations

import csv
import re
import statistics
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final, NamedTuple, TextIO

from murmura.swarm.inputs.data.examples.delimited import (
    AFTER_LABEL,
    DELIMITERS,
    Quoting,
    quoting_of,
    split_line,
    split_literally,
    split_rows,
)
from murmura.swarm.inputs.data.examples.headers import (
    COMPARED_ROWS,
    HEADER_WITHIN,
    column_names,
    column_numbers,
    first_row,
    is_header,
    names_a_task,
    recognized_header,
)
from murmura.swarm.inputs.data.examples.layout import Layouts
from murmura.swarm.inputs.data.tables import LINE_MAX, Lines

_HEAD_CHARACTERS: Final = 1 << 18
_REGULAR_SHARE: Final = 0.9
"""At least this share of a table's rows have the same width."""
_ROWS_MIN: Final = 5
"""Fewer lines of a document may be regular by chance."""
_SYMBOLS: Final = re.compile(r"[|@#$+!_:=~^<>]{2,9}|@")
_LABEL: Final = re.compile(r"[-+]?\d{1,2}|_*[^\W\d_]+[:_]+\w\S*")
"""At the start of a line: a class number, or a code that no sentence begins with."""
_LINES_PER_LABEL: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Shape:
    delimiter: str
    start: int
    """The number of lines above the table."""
    names: tuple[str, ...]
    width: int
    """Includes the last columns if their header cells are empty."""
    header_lines: int = 1
    quoting: Quoting = "csv"

    @property
    def all_names(self) -> tuple[str, ...]:
        unnamed = range(len(self.names) + 1, self.width + 1)
        return (*self.names, *(f"(column {number})" for number in unnamed))


class _Candidate(NamedTuple):
    """A line at which the table may start."""

    start: int
    delimiter: str
    cells: list[str]


def table_shape(stream: TextIO, layouts: Layouts) -> Shape | None:
    """Return the shape of a file that is named as a table, or None if it is empty."""
    if not (head := _head(stream)):
        return None
    candidates = _candidates(head)
    rows = [candidate.cells for candidate in candidates]
    first = _regular_start(head, _delimiters(head, layouts))
    is_settled = first and names_a_task(first.cells, layouts.by_name)
    if not is_settled and (index := recognized_header(rows, layouts.by_name)) is not None:
        known = candidates[index]
        if names_a_task(known.cells, layouts.by_name) or not _is_within_cell(known, first):
            first = known
    return _shape(stream, head, first or candidates[first_row(rows, layouts.by_name)], layouts)


def text_shape(stream: TextIO, layouts: Layouts) -> Shape | None:
    """Return the shape of a text file, or None if it is a document."""
    head = stream.read(_HEAD_CHARACTERS).split("\n", COMPARED_ROWS)[:COMPARED_ROWS]
    head = [line + "\n" for line in head]
    stream.seek(0)
    lines = [line for line in head[: 2 * HEADER_WITHIN] if line.strip()]
    frequent = (
        d for d in _delimiters(head, layouts) if 2 * sum(d in line for line in lines) > len(lines)
    )
    if (first := _regular_start(head, frequent)) is None:
        return None
    rows = _rows(head[first.start :], first.delimiter)
    is_named = names_a_task(first.cells, layouts.by_name)
    unspaced = sum(bool(re.search(rf"{re.escape(first.delimiter)}\S", line)) for line in head)
    is_punctuation = first.delimiter in ",;|" and 2 * unspaced < len(rows)
    is_indentation = 2 * sum(map(_is_wide, rows)) <= len(rows)
    is_brief = len(rows) < _ROWS_MIN and not (is_named or layouts.is_numbered)
    if is_brief or is_indentation or (is_punctuation and not is_named):
        return None
    return _shape(stream, head, first, layouts)


def assumed_shape(stream: TextIO, layouts: Layouts) -> Shape | None:
    """Like `table_shape`, for the readers that expect a header and CSV's quotes."""
    if not (candidates := _candidates(_head(stream))):
        return None
    first = candidates[first_row([candidate.cells for candidate in candidates], layouts)]
    names = column_names(first.cells)
    return Shape(delimiter=first.delimiter, start=first.start, names=names, width=len(names))


def starts_conversations(line: str, layouts: Layouts) -> bool:
    """Tell whether the first line of a text file names a prompt and an answer."""
    names = _candidates([line])[0].cells
    layout = layouts.of_header(tuple(names))
    is_prose = any(len(name.split()) > 2 for name in names)
    return bool(layout and layout.prompt and layout.answer) and not is_prose


def _is_within_cell(header: _Candidate, table: _Candidate | None) -> bool:
    """A wrongly split line may have a word such as `text` as one of its parts."""
    if table is None or header.start < table.start:
        return False
    return (header.delimiter, len(header.cells)) != (table.delimiter, len(table.cells))


def _head(stream: TextIO) -> list[str]:
    head = []
    size = 0
    for line in islice(Lines(stream), COMPARED_ROWS):
        head.append(line)
        size += len(line)
        if size > _HEAD_CHARACTERS and len(head) >= HEADER_WITHIN:
            break
    stream.seek(0)
    return head


def _candidates(head: Sequence[str]) -> list[_Candidate]:
    csv.field_size_limit(LINE_MAX)
    found = (
        _Candidate(index, delimiter, split_line(line, delimiter))
        for index, line in enumerate(head[:HEADER_WITHIN])
        for delimiter in DELIMITERS
    )
    return sorted(found, key=lambda candidate: (candidate.start, -len(candidate.cells)))


def _regular_start(head: Sequence[str], delimiters: Iterable[str]) -> _Candidate | None:
    """Return the first row under the delimiter that gives the most rows the same width."""
    csv.field_size_limit(LINE_MAX)
    best = None
    best_share = 0.0
    for delimiter in delimiters:
        rows = _rows(head, delimiter)
        widths = Counter(len(row) for row in rows if len(row) > 1)
        if not widths:
            continue
        ((width, count),) = widths.most_common(1)
        titles = next(index for index, row in enumerate(rows) if len(row) == width)
        is_regular = count > titles and count >= _REGULAR_SHARE * (len(rows) - titles)
        if is_regular and count / len(rows) > best_share:
            best = _first_of_width(head, delimiter, width) or best
            best_share = count / len(rows)
        if best and best.delimiter == "\t":  # text rarely has tabs
            break
    return best


def _delimiters(head: Sequence[str], layouts: Layouts) -> Iterator[str]:
    lines = [line for line in head if line.strip()]
    symbols = Counter(each for line in lines[:HEADER_WITHIN] for each in _SYMBOLS.findall(line))
    others = [AFTER_LABEL] if _start_with_labels(lines, layouts) else []
    for symbol, _ in symbols.most_common(1):
        if "|" in symbol:  # `|` alone would also split these lines evenly
            yield symbol
        else:
            others.append(symbol)
    start = "".join(lines[:HEADER_WITHIN])
    yield from (delimiter for delimiter in (*DELIMITERS, *others) if delimiter in start)


def _start_with_labels(lines: Sequence[str], layouts: Layouts) -> bool:
    labels: Counter[str] = Counter()
    exceptions = 0
    for line in lines:
        if _LABEL.fullmatch(word := line[:100].partition(" ")[0]):
            labels[word] += 1
        elif (exceptions := exceptions + 1) > (1 - _REGULAR_SHARE) * len(lines):
            return False
    return layouts.is_numbered or _LINES_PER_LABEL * len(labels) <= labels.total()


def _rows(lines: Sequence[str], delimiter: str) -> list[list[str]]:
    """Split lines into rows that are not blank, with or without regard to quotes."""
    literal = [split_literally(line, delimiter) for line in lines if line.strip()]
    width = statistics.mode(map(len, literal)) if literal else 0
    if (quoting := quoting_of(lines, lines, delimiter, width)) == "none":
        return literal
    try:
        return [row for row in split_rows(lines, delimiter, quoting) if row]
    except csv.Error:
        return literal


def _first_of_width(head: Sequence[str], delimiter: str, width: int) -> _Candidate | None:
    for index, line in enumerate(head[:HEADER_WITHIN]):
        if not line.strip():
            continue
        for cells in (_rows(head[index:], delimiter)[0], split_literally(line, delimiter)):
            # An unnamed index leaves the first cell empty, whereas a title fills only that one.
            if len(cells) == width and any(cell.strip() for cell in cells[1:]):
                return _Candidate(index, delimiter, cells)
    return None


def _is_wide(cells: Sequence[str]) -> bool:
    return sum(bool(cell.strip()) for cell in cells) > 1


def _shape(stream: TextIO, head: Sequence[str], first: _Candidate, layouts: Layouts) -> Shape:
    width = len(first.cells)
    lines = iter(lambda: stream.readline(LINE_MAX), "")
    quoting = quoting_of(head[first.start :], lines, first.delimiter, width)
    stream.seek(0)
    shape = Shape(
        delimiter=first.delimiter,
        start=first.start,
        names=column_names(first.cells),
        width=width,
        header_lines=1 + "".join(first.cells).rstrip("\n").count("\n"),
        quoting=quoting,
    )
    if is_header(first.cells, _rows(head[first.start :], first.delimiter)[1:], layouts):
        return shape
    return replace(shape, names=column_numbers(width), header_lines=0)

"""Split the lines of delimited text into cells."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from murmura.swarm.inputs.data.errors import UnreadableError

DELIMITERS: Final = ("\t", ",", ";", "|")
"""The first wins a tie, so that commas in a table of one column need no quotes."""
AFTER_LABEL: Final = " "
"""As a delimiter, only the first space of a line counts."""
_QUOTED: Final = re.compile(r'\s*+"((?:[^"]|"")*+)"\s*')

Quoting: TypeAlias = Literal["csv", "backslashes", "apostrophes", "cells", "none"]
"""With `cells`, quotes enclose no delimiter or line break. With `none`, they are text."""
_CSV_OPTIONS: Final[dict[Quoting, dict[str, Any]]] = {
    "csv": {},
    "backslashes": {"escapechar": "\\"},
    "apostrophes": {"quotechar": "'"},
}


class Cells(NamedTuple):
    line: int
    texts: list[str]
    problem: str = ""
    """Why the line cannot be split, as the message of an UnreadableError."""


def split_line(line: str, delimiter: str) -> list[str]:
    """Split one line, forgiving any misplaced quote."""
    if delimiter not in DELIMITERS:
        return split_literally(line, delimiter)
    return next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])


def split_literally(line: str, delimiter: str) -> list[str]:
    return line.rstrip("\n").split(delimiter, 1 if delimiter == AFTER_LABEL else -1)


def split_rows(
    lines: Iterable[str], delimiter: str, quoting: Quoting, *, strict: bool = False
) -> Iterator[list[str]]:
    """Raises csv.Error."""
    options = _CSV_OPTIONS.get(quoting, {})
    return csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=strict, **options)


def quoting_of(head: Sequence[str], lines: Iterable[str], delimiter: str, width: int) -> Quoting:
    """Tell how a table with `width` columns uses quotes. Many writers of TSV do not escape them.

    Args:
      head: its first lines, from the header on.
      lines: all of its lines.
    """
    if delimiter not in DELIMITERS:
        return "none"
    if delimiter in ",;":
        return max(_CSV_OPTIONS, key=lambda each: _regularity(head, delimiter, each))
    if width < 2:
        return "csv"
    fragments = enclosed = stray = 0
    for line in lines:
        if '"' not in line:
            continue
        cells = split_literally(line, delimiter)
        if len(cells) != width or not cells[0]:
            fragments += 1
            continue
        are_enclosed = [bool(_QUOTED.fullmatch(cell)) for cell in cells if '"' in cell]
        enclosed += are_enclosed.count(True)
        stray += not all(are_enclosed)
    # The first or the last line of a row with a line break can look like a whole row.
    if fragments and stray <= 2 * fragments:
        return "csv"
    return "none" if stray > enclosed else "cells"


def records(lines: Iterable[tuple[int, str]], delimiter: str, quoting: Quoting) -> Iterator[Cells]:
    """Yield the records of numbered lines. Raises UnreadableError."""
    if quoting in _CSV_OPTIONS:
        yield from _csv_records(lines, delimiter, quoting)
        return
    for number, line in lines:
        cells = split_literally(line, delimiter)
        yield Cells(number, cells if quoting == "none" else list(map(_unquoted, cells)))


def _regularity(head: Sequence[str], delimiter: str, quoting: Quoting) -> int:
    """Return 0 if a row is invalid or differs in width, and otherwise more for more whole rows."""
    lines = iter(head)
    widths: Counter[int] = Counter()
    try:
        for row in filter(None, split_rows(lines, delimiter, quoting, strict=True)):
            widths[len(row)] += 1
            if len(widths) > 1:
                return 0
    except csv.Error:
        ends_within_cell = next(lines, None) is None
        return widths.total() if ends_within_cell and 2 * widths.total() > len(head) else 0
    return len(head)


def _unquoted(cell: str) -> str:
    quoted = _QUOTED.fullmatch(cell)
    return quoted[1].replace('""', '"') if quoted else cell


def _csv_records(
    lines: Iterable[tuple[int, str]], delimiter: str, quoting: Quoting
) -> Iterator[Cells]:
    current: list[tuple[int, str]] = []

    def feed() -> Iterator[str]:
        for number, line in lines:
            if len(current) < 2:
                current.append((number, line))
            yield line

    reader = split_rows(feed(), delimiter, quoting, strict=True)
    while True:
        current.clear()
        try:
            cells = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            number, line = current[0]
            problem = (
                f"has an unclosed or misplaced quote in line {number} ({error}):"
                " quote the whole cell, and double the quotes inside it"
            )
            if len(current) > 1 or line.count('"') % 2:  # the end of the row is unknown
                raise UnreadableError(problem) from error
            yield Cells(number, line.split(delimiter), "" if delimiter == "\t" else problem)
        else:
            yield Cells(current[0][0], cells)

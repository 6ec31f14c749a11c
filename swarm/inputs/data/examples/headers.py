"""Find the header of a table, or that it has none."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Final

from murmura.swarm.inputs.data.examples.layout import USUAL, Layouts
from murmura.swarm.inputs.data.examples.row import is_number

HEADER_WITHIN: Final = 20
COMPARED_ROWS: Final = 1000
_NAME_WORDS_MAX: Final = 4
_NAME_BYTES_MAX: Final = 32
_SENTENCE_END: Final = re.compile(r"[.!?\u3002\uff01\uff1f][\"']?\Z")
_COMMON_NAME: Final = re.compile(
    r"(?i)(id|text|sentence|label|class|category|title|source|target|question|answer)s?\d?"
)
_STRONG: Final = 2
_CONCLUSIVE: Final = 3
"""The evidence of a word above numbers, or against a name that recurs in its column."""


def column_names(header: Sequence[str]) -> tuple[str, ...]:
    """Return distinct column names, up to the last column that has one."""
    cells = [cell.strip() for cell in header]
    while cells and not cells[-1]:
        cells.pop()
    names: dict[str, None] = {}
    for number, name in enumerate(cells, 1):
        names[name if name and name not in names else f"{name} (column {number})".strip()] = None
    return tuple(names)


def column_numbers(width: int) -> tuple[str, ...]:
    """Return the names of the columns of a table without a header."""
    return tuple(str(number) for number in range(1, width + 1))


def recognized_header(rows: Sequence[list[str]], layouts: Layouts) -> int | None:
    """Return the first row that has a layout."""
    widths = [sum(map(bool, cells)) for cells in rows]
    for index, cells in enumerate(rows):
        # Below an equally wide row, a single known word such as `text` is a value.
        is_widest = max(widths[:index], default=0) < max(widths[index], 2)
        if names_a_task(cells, layouts) or (is_widest and layouts.of_header(column_names(cells))):
            return index
    return None


def first_row(rows: Sequence[list[str]], layouts: Layouts) -> int:
    """Return the first row that has a layout, or else the first that is wider than a title."""
    if (index := recognized_header(rows, layouts)) is not None:
        return index
    return next((index for index, cells in enumerate(rows) if sum(map(bool, cells)) > 1), 0)


def names_a_task(cells: Sequence[str], layouts: Layouts) -> bool:
    """Tell whether a row has the columns that the user named, or a prompt and an answer."""
    layout = layouts.of_header(column_names(cells))
    return layout is not None and bool(layouts.named or (layout.prompt and layout.answer))


def is_header(first: Sequence[str], below: Sequence[list[str]], layouts: Layouts) -> bool:
    """A first row that resembles the others is data. In doubt, it is if columns go by number."""
    cells = [cell.strip() for cell in first]
    filled = [cell for cell in cells if cell]
    is_from_pandas = len(filled) > 1 and filled == ["0", *column_numbers(len(filled) - 1)]
    is_usual = USUAL.of_header(column_names(cells)) and all(map(_may_be_name, filled))
    if is_from_pandas or is_usual or names_a_task(cells, layouts.by_name):
        return True
    rows = [row for row in ([cell.strip() for cell in row] for row in below) if row != cells]
    evidence = sum(
        _evidence(cell, [row[index] for row in rows if index < len(row) and row[index]])
        for index, cell in enumerate(cells)
        if cell
    )
    return evidence >= (_STRONG if layouts.is_numbered else 0)


def _evidence(cell: str, values: Sequence[str]) -> int:
    """Positive if the cell seems to name these values, and negative if it seems to be one."""
    counts = Counter(values)
    if is_number(cell) or cell in counts:
        return -_CONCLUSIVE
    if _COMMON_NAME.fullmatch(cell) or sum(map(is_number, values)) > 0.95 * len(values):
        return _CONCLUSIVE
    if not _may_be_name(cell):
        return -_STRONG
    all_recur = min(counts.values(), default=0) > 1
    are_sentences = sum(map(_may_be_name, values)) < 0.1 * len(values)
    return _STRONG if all_recur else int(are_sentences)


def _may_be_name(cell: str) -> bool:
    if cell.isascii() and cell.isidentifier():
        return True
    is_short = len(cell.encode(errors="replace")) <= _NAME_BYTES_MAX
    return is_short and len(cell.split()) <= _NAME_WORDS_MAX and not _SENTENCE_END.search(cell)

"""Decide once per file whether a multiple-choice table's answers are indices, and from 0 or 1."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from itertools import chain, islice
from typing import Final

from murmura.swarm.inputs.data.errors import UnreadableError
from murmura.swarm.inputs.data.examples.example import Passage
from murmura.swarm.inputs.data.examples.layout import Layouts
from murmura.swarm.inputs.data.examples.row import Row, text_of

_LOOKAHEAD: Final = 1000
"""The rows that decide. They are held in memory."""
_LITERAL: Final = "literal"
_FIRST: Final = {"zero-based": 0, "one-based": 1}


def with_chosen_texts(items: Iterator[Row | Passage], layouts: Layouts) -> Iterator[Row | Passage]:
    """Replace each answer that is an index with its choice. Raises UnreadableError."""
    for item in items:
        if isinstance(item, Row) and _readings(item, layouts):
            break
        yield item
    else:
        return
    head = [item, *islice(items, _LOOKAHEAD)]
    known = [found for row in head if isinstance(row, Row) and (found := _readings(row, layouts))]
    layout = layouts.of_row(item.cells)
    # In a table of text, such as CSV, an answer that is one of the choices means itself.
    is_text = layout and isinstance(item.cells[layout.answer], str)
    order = (_LITERAL, *_FIRST) if is_text else ("zero-based", _LITERAL, "one-based")
    numbering = max(order, key=lambda name: sum(name in found for found in known))
    for each in chain(head, items):
        yield _resolved(each, numbering, layouts) if isinstance(each, Row) else each


def _resolved(row: Row, numbering: str, layouts: Layouts) -> Row:
    readings = _readings(row, layouts)
    layout = layouts.of_row(row.cells)
    if not (readings and layout):
        return row
    if numbering == _LITERAL or readings.keys() == {_LITERAL}:
        return replace(row, cells=row.cells | {layout.answer: text_of(row.cells[layout.answer])})
    if numbering not in readings:
        raise UnreadableError(
            f"has {numbering} indices as answers, except in {row.position}: use one numbering, or"
            " the text of the right choice"
        )
    note = f"answer read as a {numbering} index into the choices"
    return replace(row, cells=row.cells | {layout.answer: readings[numbering]}, note=note)


def _readings(row: Row, layouts: Layouts) -> dict[str, str]:
    """Return the choice that the answer names under each numbering that fits the row."""
    layout = layouts.of_row(row.cells)
    if not (layout and layout.choices and layout.answer):
        return {}
    choices = row.cells[layout.choices]
    answer = text_of(row.cells[layout.answer])
    if not (isinstance(choices, list) and all(isinstance(each, str) for each in choices)):
        return {}
    found = {_LITERAL: answer} if answer in choices else {}
    if number := re.fullmatch(r"([0-9]{1,4})(\.0)?", answer):  # pandas makes floats of gaps
        indices = {name: int(number[1]) - first for name, first in _FIRST.items()}
        found |= {name: choices[at] for name, at in indices.items() if 0 <= at < len(choices)}
    return found

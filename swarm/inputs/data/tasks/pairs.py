"""Recognize a table of preference pairs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from murmura.protocols.run.data import ColumnsSpec
from murmura.swarm.inputs.data.examples.layout import key_of
from murmura.swarm.inputs.data.examples.row import text_of
from murmura.swarm.inputs.data.tasks.names import RATING, is_named
from murmura.swarm.inputs.data.tasks.profile import tables_in

_SIDES: Final = (
    ("chosen", "rejected"),
    ("chosen", "reject"),
    ("accepted", "rejected"),
    ("preferred", "nonpreferred"),
    ("preferred", "dispreferred"),
    ("preferred", "rejected"),
)
_PAIRS: Final = (
    *(
        (form.format(chosen), form.format(rejected))
        for form in ("{}", "{}response", "{}answer", "{}output", "{}text", "response{}", "text{}")
        for chosen, rejected in _SIDES
    ),
    ("responsej", "responsek"),
)


def pair_columns(rows: Sequence[Mapping[str, Any]], named: ColumnsSpec) -> ColumnsSpec | None:
    """Complete the columns that the user has named. None unless the rows are preference pairs."""
    if named.rejected:
        return named
    names = {key_of(name): name for row in rows for name in row}
    pairs = ((names[a], names[b]) for a, b in _PAIRS if a in names and b in names)
    for chosen, rejected in pairs:
        has_both = [bool(text_of(row.get(chosen)) and text_of(row.get(rejected))) for row in rows]
        if 2 * sum(has_both) >= len(rows):
            requests = [row["input"] for row in rows if isinstance(row.get("input"), dict)]
            if 2 * sum("messages" in each for each in requests) >= len(rows):  # OpenAI's layout
                named = replace(named, prompt=named.prompt or ("input.messages",))
            return replace(named, answer=named.answer or chosen, rejected=rejected)
    return None


def rating_column(rows: Sequence[Mapping[str, Any]]) -> str:
    """Return a column that seems to rate or rank the answers; empty if there is none."""
    columns = (name for table in tables_in(rows) for name in table[0])
    return next((name for name in columns if is_named(name, RATING)), "")

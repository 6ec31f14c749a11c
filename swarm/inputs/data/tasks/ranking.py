"""Rank the columns that may be a table's answer. A name only changes a column's rank."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from murmura.swarm.inputs.data.tasks import names
from murmura.swarm.inputs.data.tasks.prediction import evidence, spells_out
from murmura.swarm.inputs.data.tasks.profile import MOST, Column

_CANDIDATES_MAX: Final = 32
_RELATIONS_MAX: Final = 12
"""Two texts are related in a few ways. More classes only sort the rows."""
_NAME_SCORES: Final = (
    (names.TARGETS, 0.5),
    ((names.PERHAPS_ANSWER,), 2.0),
    ((names.PERHAPS_LABEL,), 1.0),
    ((names.METADATA, names.ORIGIN, names.COMMENTARY, names.RATING), -0.25),
)
"""The first match is added to the evidence, which is between 0 and 1."""


def ranked_answers(columns: Sequence[Column]) -> list[Column]:
    """Return the plausible answers, the likeliest first."""
    source = _source(columns)
    texts = [c for c in columns if c is source or (c.is_prose and not c.is_categorical)]

    def rank(column: Column) -> tuple[float, float]:
        score = evidence([t for t in texts if t is not column], column) + _name_score(column)
        if source and spells_out(source, column):  # there is nothing to learn
            score -= 2
        if column.filled_share < MOST:
            score -= 1 - column.filled_share
        if column.is_categorical and (len(texts) < 2 or column.distinct <= _RELATIONS_MAX):
            return -score, column.distinct
        # Without evidence, a few classes come first, then numbers, texts, and many classes.
        kind = 0 if column.is_numeric else 2 if column.is_categorical else 1
        return -score, len(column.texts) + kind

    candidates = [column for column in columns if column is not source and _may_answer(column)]
    return sorted(candidates[:_CANDIDATES_MAX], key=rank)


def _source(columns: Sequence[Column]) -> Column | None:
    """Return the column that is likeliest to be the input."""
    usable = [c for c in columns if not c.is_metadata and _name_score(c) <= 0]
    return max(
        usable,
        key=lambda column: (
            column.is_named(names.INPUT),
            not (column.is_categorical or column.is_numeric),
            column.is_named(names.CONTEXT),
            not _name_score(column),
            column.is_prose,
        ),
        default=None,
    )


def _name_score(column: Column) -> float:
    return next((score for patterns, score in _NAME_SCORES if column.is_named(*patterns)), 0.0)


def _may_answer(column: Column) -> bool:
    is_wrong = column.is_named(names.WRONG) and not column.is_categorical
    is_given = column.is_named(names.INPUT) or column.is_identifier
    return (column.varies or _name_score(column) > 0) and not (is_wrong or is_given)

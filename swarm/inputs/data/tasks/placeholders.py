"""Find the values that a table of labels uses for "no label"."""

from __future__ import annotations

import re
from collections import Counter
from typing import Final

from murmura.protocols.run.data import UNLABELLED_MAX, ColumnsSpec
from murmura.swarm.inputs.data.examples.layout import Layouts
from murmura.swarm.inputs.data.tasks.profile import Rows
from murmura.swarm.inputs.data.tasks.sample import Sample

_MARK: Final = re.compile(r"[-\N{EN DASH}\N{EM DASH}]{1,3}|\?{1,3}")
_RARE_MARK: Final = re.compile(r"(?i)-1(\.0)?|#?n/a|tbd")
"""Where it is frequent, it is a class."""
_SIGNED: Final = re.compile(r"\W+|[-+][\d.]+")
"""Beside such a label, as `+` or `-2`, a mark is a class too."""
_RARE: Final = 0.05
_CHARACTERS_MAX: Final = 64


def placeholders(sample: Sample, columns: ColumnsSpec) -> tuple[str, ...]:
    """Return the marks that are unlike the labels, and the values of unlabelled held-out rows."""
    if columns.labels != "one":
        return ()
    trained, held_out = _labels(sample.rows, columns), _labels(sample.held_out, columns)
    marks = {
        label
        for label in trained | held_out
        if _MARK.fullmatch(label)
        or (_RARE_MARK.fullmatch(label) and trained[label] < _RARE * trained.total())
    }
    classes = trained.keys() - marks
    if len(classes) < 2 or any(map(_SIGNED.fullmatch, classes)):
        marks -= trained.keys()
    if len(held_out) == 1 and held_out.total() > 1 and trained.keys().isdisjoint(held_out):
        marks |= {label for label in held_out if len(label) <= _CHARACTERS_MAX}
    return tuple(sorted(marks))[:UNLABELLED_MAX]


def _labels(rows: Rows, columns: ColumnsSpec) -> Counter[str]:
    layouts = Layouts("", columns)
    return Counter(filter(None, (layouts.answer_in(layouts.reshaped(dict(row))) for row in rows)))

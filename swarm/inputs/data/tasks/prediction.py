"""Measure how well some columns of a table predict another, on rows that the predictor has not seen."""

from __future__ import annotations

import re
import statistics
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from murmura.swarm.inputs.data.examples.row import is_number
from murmura.swarm.inputs.data.tasks.profile import FEW, MOST, Column

_GIVES_AWAY: Final = 0.15
"""A column that is filled in half of the rows of the commonest of three labels reaches 0.2."""
_STANDARD_ERRORS: Final = 2
_RANGES: Final = 8
_DIGITS: Final = re.compile(r"\d+")


def gives_away(column: Column, answer: Column) -> bool:
    """Tell whether a column says much about the answer by itself, as an outcome or a subclass does.

    A real input says little without the text. Of a free text, only its presence counts, and whether
    it spells the answer out.
    """
    if spells_out(column, answer):
        return True
    ours, theirs = _classes(column), _classes(answer)
    forward = _agreement([[each] for each in ours], theirs)
    backward = _agreement([[each] for each in theirs], ours)
    return max(forward, backward) >= _GIVES_AWAY


def spells_out(text: Column, answer: Column) -> bool:
    """Tell whether a text nearly always has the words of its row's class, and rarely another's."""
    if not (text.is_prose and answer.is_categorical):
        return False
    cells, labels = ([f" {' '.join(words)} " for words in c.words] for c in (text, answer))
    own = statistics.fmean(label in cell for cell, label in zip(cells, labels, strict=True))
    other = [b in cell for cell, a, b in zip(cells, labels, labels[1:], strict=False) if a != b]
    return own >= MOST and sum(other) <= FEW * len(other)


def determines(inputs: Sequence[Column], answer: Column) -> bool:
    """Tell whether rows with the same inputs nearly always have the same answer."""
    first: dict[tuple[str, ...], str] = {}
    rows = zip(answer.texts, *(column.texts for column in inputs), strict=True)
    same: int = sum(first.setdefault(tuple(given), text) == text for text, *given in rows)
    return same >= MOST * len(answer.texts)


def evidence(texts: Sequence[Column], answer: Column) -> float:
    """Return how well the words of some texts predict a column, up to 1; 0 if that may be chance."""
    rows = zip(*(text.words for text in texts), strict=True)
    words = [sorted({word for cell in row for word in cell}) for row in rows]
    found = _agreement(words, _classes(answer)) if words else 0.0
    return found if found * len(words) ** 0.5 > _STANDARD_ERRORS else 0.0


def _classes(column: Column) -> list[str]:
    """Group the cells by value, numbers by range, stock phrases by wording, and free text as one.

    An empty cell is a class.
    """
    if column.is_numeric and column.distinct > 2 * _RANGES:
        values = [float(t.replace(",", ".")) if is_number(t) else None for t in column.texts]
        bounds = statistics.quantiles([v for v in values if v is not None], n=_RANGES)
        return ["" if value is None else str(bisect_right(bounds, value)) for value in values]
    if column.is_prose and not column.is_categorical:
        wordings = [_DIGITS.sub("0", text) for text in column.texts]
        is_stock = len(set(wordings)) <= FEW * len(wordings)
        return wordings if is_stock else ["text" if text else "" for text in column.texts]
    counts = Counter(column.texts)
    return [text if counts[text] > 1 or not text else "\0rare" for text in column.texts]


def _agreement(features: Sequence[Iterable[str]], classes: Sequence[str]) -> float:
    """Return Cohen's kappa of a decision list, by leave-one-out: 0 for chance, and 1 at best.

    Each row is predicted from the other rows that share its most decisive feature. With one feature
    per row, this is Goodman and Kruskal's tau.
    """
    shares = {name: count / len(classes) for name, count in Counter(classes).items()}
    if len(shares) < 2:
        return 0.0
    seen: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for row, name in zip(features, classes, strict=True):
        for feature in row:
            seen[feature][name] += 1
    totals = {feature: counts.total() for feature, counts in seen.items()}
    squares = {feature: sum(n * n for n in counts.values()) for feature, counts in seen.items()}
    chances = {
        feature: sum(n * shares[name] for name, n in counts.items())
        for feature, counts in seen.items()
    }

    def gain(row: Iterable[str], name: str) -> float:
        def purity(feature: str) -> float:
            return (squares[feature] - 2 * seen[feature][name] + 1) / (totals[feature] + 1) ** 2

        if not (shared := [feature for feature in row if totals[feature] > 1]):
            return 0.0
        best = max(shared, key=purity)
        return (seen[best][name] - 1 - (chances[best] - shares[name])) / (totals[best] - 1)

    possible = 1 - sum(share * share for share in shares.values())
    return statistics.fmean(map(gain, features, classes)) / possible

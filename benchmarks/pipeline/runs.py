"""Repeat a measurement and report medians."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from typing import Any, Final

_WORST: Final[dict[str, Callable[[Sequence[float]], float]]] = {
    "microbatches_missing": max,
    "microbatches_repeated": max,
    "direct_pairs_share": min,
}
"""Results that must hold in every run, so that a median would hide a failure."""


def repeated(measure: Callable[[], dict[str, Any]], runs: int) -> dict[str, Any]:
    """Return the median of each result under its usual key, and each run's results under `runs`."""
    results = [measure() for _ in range(runs)]
    return {**_summary(results), "runs": results}


def _summary(values: Sequence[Any], key: str = "") -> Any:
    first = values[0]
    if isinstance(first, dict):
        return {name: _summary([value[name] for value in values], name) for name in first}
    if isinstance(first, list):
        return [_summary(column, key) for column in zip(*values, strict=True)]
    return round(_WORST.get(key, statistics.median)(values), 3)

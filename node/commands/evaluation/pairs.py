"""The part of `murmura eval` that reports on preference pairs."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import Any

from murmura.swarm.training.answers.pairs import improvements, wins


def pair_report(
    rows: int, after: Sequence[float], before: Sequence[float] | None
) -> dict[str, Any]:
    """Summarize the leads of the chosen answers in a sample of this many rows."""
    return {
        "rows": rows,
        "asked": len(after),
        "won": wins(after),
        "won_before": wins(before) if before else None,
        "improved": improvements(before, after) if before else None,
        "lead": _mean(after),
        "lead_before": _mean(before) if before else None,
    }


def _mean(leads: Sequence[float]) -> float | None:
    """A diverged model has none, because JSON has no NaN."""
    return round(statistics.fmean(leads), 4) if all(map(math.isfinite, leads)) else None

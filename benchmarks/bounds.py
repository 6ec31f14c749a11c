"""Compares a benchmark's figures with its bounds."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

from benchmarks.workers import processor


def outside(
    result: Mapping[str, Any], at_least: Mapping[str, float], at_most: Mapping[str, float]
) -> list[str]:
    """Return a sentence for each figure that misses its bound, as NaN does."""
    over = [f"{k} is {result[k]}, above {v}" for k, v in at_most.items() if not result[k] <= v]
    under = [f"{k} is {result[k]}, below {v}" for k, v in at_least.items() if not result[k] >= v]
    return over + under


def measured_outside(
    result: Mapping[str, Any], at_least: Mapping[str, float], at_most: Mapping[str, float]
) -> list[str]:
    """Like `outside`, for a benchmark of which only some parts may have run."""
    low, high = ({k: v for k, v in b.items() if k in result} for b in (at_least, at_most))
    return outside(result, low, high)


def report_and_exit(found: Mapping[str, Any], broken: Sequence[str], started_s: float) -> NoReturn:
    """Print the figures as one JSON object, and exit with 1 if any bound is broken."""
    result = {key: float(f"{v:.4g}") if isinstance(v, float) else v for key, v in found.items()}
    seconds = round(time.monotonic() - started_s)
    print(json.dumps(result | {"seconds": seconds, "ok": not broken, **processor()}))
    for line in broken:
        print(line, file=sys.stderr)
    sys.exit(1 if broken else 0)

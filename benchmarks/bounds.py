"""Compares a benchmark's figures with its goals, and with its recorded results."""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, NoReturn

from benchmarks.workers import processor


@dataclass(frozen=True, slots=True)
class Record:
    """A figure's result on sound code, with the benchmark's default options."""

    value: float
    noise: float
    """How much worse another run of that code may be, in the figure's unit."""


@dataclass(frozen=True, slots=True)
class Verdict:
    missed_goals: Sequence[str]
    failures: Sequence[str]
    """Regressions from a record, and missed goals except those that their record misses too."""


def outside(
    result: Mapping[str, Any], at_least: Mapping[str, float], at_most: Mapping[str, float]
) -> list[str]:
    """Return a sentence for each figure that misses its bound, as NaN and None do."""
    found = {k: math.nan if result[k] is None else result[k] for k in (*at_least, *at_most)}
    over = [f"{k} is {result[k]}, above {v:g}" for k, v in at_most.items() if not found[k] <= v]
    under = [f"{k} is {result[k]}, below {v:g}" for k, v in at_least.items() if not found[k] >= v]
    return over + under


def figure_names(sentences: Sequence[str]) -> list[str]:
    """Return the figure that each sentence of `outside` is about."""
    return [sentence.partition(" is ")[0] for sentence in sentences]


def measured_outside(
    result: Mapping[str, Any], at_least: Mapping[str, float], at_most: Mapping[str, float]
) -> list[str]:
    """Like `outside`, for a benchmark of which only some parts may have run."""
    low, high = ({k: v for k, v in b.items() if k in result} for b in (at_least, at_most))
    return outside(result, low, high)


def judge(
    result: Mapping[str, Any],
    at_least: Mapping[str, float],
    at_most: Mapping[str, float],
    records: Mapping[str, Record] = MappingProxyType({}),
) -> Verdict:
    """Judge the figures that were measured. A record never excuses a goal that it has reached."""
    floors, ceilings = dict(at_least), dict(at_most)
    for key, record in records.items():
        if key in at_least:
            lowest, is_reached = record.value - record.noise, record.value >= at_least[key]
            floors[key] = max(lowest, at_least[key]) if is_reached else lowest
        if key in at_most:
            highest, is_reached = record.value + record.noise, record.value <= at_most[key]
            ceilings[key] = min(highest, at_most[key]) if is_reached else highest
    missed = measured_outside(result, at_least, at_most)
    return Verdict(missed, measured_outside(result, floors, ceilings))


def judge_all(
    result: Mapping[str, Any],
    at_least: Mapping[str, float],
    at_most: Mapping[str, float],
    records: Mapping[str, Record] = MappingProxyType({}),
) -> Verdict:
    """Like `judge`, but a figure that was not measured fails."""
    return judge({**dict.fromkeys((*at_least, *at_most)), **result}, at_least, at_most, records)


def exit_status(verdict: Verdict) -> int:
    """Print the failures on stderr, and return 1 if there is one."""
    for line in verdict.failures:
        print(line, file=sys.stderr)
    return 1 if verdict.failures else 0


def print_report(result: Mapping[str, Any], verdict: Verdict, *, indent: int | None = None) -> int:
    """Print the result and the verdict as one JSON object, and return the exit status."""
    judged = {"missed_goals": verdict.missed_goals, "ok": not verdict.failures}
    print(json.dumps({**result, **judged, **processor()}, indent=indent), flush=True)
    return exit_status(verdict)


def report_and_exit(found: Mapping[str, Any], verdict: Verdict, started_s: float) -> NoReturn:
    """Report the figures with four digits and the duration, and exit with 1 on a failure."""
    result = {key: float(f"{v:.4g}") if isinstance(v, float) else v for key, v in found.items()}
    sys.exit(print_report(result | {"seconds": round(time.monotonic() - started_s)}, verdict))

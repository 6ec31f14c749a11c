"""Simulate 32 hours of churn in a pipeline of 32 stages, with and without rebalancing.

Prints JSON on stdout, and exits with 1 if a bound is exceeded.
"""

from __future__ import annotations

import argparse
import dataclasses
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import mean
from typing import Any, Final

from benchmarks.bounds import judge, print_report
from benchmarks.rebalancing.swarm import Outcome, Swarm
from benchmarks.rebalancing.traces import drawn, read
from murmura.swarm.runtime.system.calls import usable_cores

_STAGES: Final = 32
_HOURS: Final = 32.0
_PERIODS_S: Final = {"never": 0.0, "300": 300.0, "60": 60.0}
AT_LEAST: Final = {"drawn.percent_of_optimal": 97.0, "given.percent_of_optimal": 97.0}
AT_MOST: Final = {"drawn.seconds_stage_empty": 0, "given.seconds_stage_empty": 0}
"""The goals are for each trace with a period of 300 s."""


def main() -> int:
    """Run every trace with every period."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.rebalancing", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print the JSON on one line")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument(
        "--trace",
        type=Path,
        metavar="FILE.csv",
        help="a trace with rows of (hour, live machines); 16 time-shifted copies of it are combined",
    )
    options = parser.parse_args()
    started = time.monotonic()
    traces = {"drawn": [drawn(_HOURS, seed) for seed in range(options.seeds)]}
    if options.trace is not None:
        try:
            traces["given"] = [read(options.trace, _HOURS)] * options.seeds
        except (OSError, ValueError) as error:
            parser.error(str(error))
    jobs = [
        (name, period, alive, seed)
        for name, counts in traces.items()
        for period in _PERIODS_S
        for seed, alive in enumerate(counts)
    ]
    with ProcessPoolExecutor(usable_cores()) as pool:
        outcomes = list(pool.map(_run, jobs))
    figures: dict[str, Any] = {"stages": _STAGES, "hours": _HOURS, "seeds": options.seeds}
    for name, counts in traces.items():
        figures[name] = {"machines_mean": round(mean(map(mean, counts)), 1)} | {
            period: _together(
                [o for job, o in zip(jobs, outcomes, strict=True) if job[:2] == (name, period)]
            )
            for period in _PERIODS_S
        }
    judged = {f"{name}.{key}": v for name in traces for key, v in figures[name]["300"].items()}
    verdict = judge(judged, AT_LEAST, AT_MOST)
    figures["within_bounds"] = not verdict.missed_goals
    figures["seconds"] = round(time.monotonic() - started, 1)
    return print_report(figures, verdict, indent=None if options.json else 2)


def _run(job: tuple[str, str, list[int], int]) -> Outcome:
    _, period, alive, seed = job
    return Swarm(_STAGES, _PERIODS_S[period], seed).run(alive)


def _together(outcomes: list[Outcome]) -> dict[str, float]:
    """Return the mean of each figure."""
    rows = [dataclasses.asdict(outcome) for outcome in outcomes]
    return {name: round(mean(row[name] for row in rows), 2) for name in rows[0]}


if __name__ == "__main__":
    sys.exit(main())

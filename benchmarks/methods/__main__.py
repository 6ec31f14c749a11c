"""Outer methods compared among eight real peers in virtual time, and Just One Byte in real daemons.

Exits with 1 if a bound is missed.
"""

from __future__ import annotations

import argparse
import multiprocessing
import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Final

from benchmarks.bounds import Verdict, print_report
from benchmarks.methods import fine_tuning, one_byte
from benchmarks.methods.comparison import QUICK, THOROUGH, Comparison
from benchmarks.methods.journal import Journal
from benchmarks.scaling.runs import SHAKESPEARE, SMALL
from murmura.swarm.runtime.system.calls import usable_cores
from testkit.virtual import churn as crowd
from testkit.virtual.runs import new_file, parsed

_DEFAULT_PARTS: Final = ("comparison", "one_byte")
_PARTS: Final = (*_DEFAULT_PARTS, "fine_tuning", "crowd")


def main() -> int:
    options = _options()
    parts: dict[str, Callable[[], tuple[dict[str, Any], dict[str, bool]]]] = {
        "comparison": lambda: _compare(options),
        "one_byte": lambda: one_byte.figures(options.data, options.steps),
        "fine_tuning": lambda: _fine_tune(options),
        "crowd": lambda: crowd.figures(options.data, options.peers, options.group_max),
    }
    report: dict[str, Any] = {}
    holds: dict[str, bool] = {}
    for part in [options.part] if options.part else parts if options.all else _DEFAULT_PARTS:
        figures, bounds = parts[part]()
        report = report | figures
        holds = holds | bounds
    report["bounds_broken"] = [key for key in holds if not holds[key]]
    missed = [f"{key} misses its goal" for key in report["bounds_broken"]]
    status = print_report(report, Verdict(missed, missed), indent=None if options.json else 2)
    if options.plots:
        from benchmarks.methods.plot import plot

        plot(report, options.plots / "methods.svg")
    return status


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.methods", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print the JSON object on one line")
    parser.add_argument("--part", choices=_PARTS, help="run only this part")
    parser.add_argument(
        "--all",
        action="store_true",
        help="tune more, measure on three other seeds, and run every part",
    )
    parser.add_argument("--plots", type=Path, metavar="DIR", help="write methods.svg here")
    parser.add_argument(
        "--resume",
        type=Path,
        metavar="FILE",
        help="record the comparison's trials here, and skip those already in it",
    )
    parser.add_argument("--data", type=Path, default=SHAKESPEARE, help="a text of at least 1 MB")
    parser.add_argument("--tokens", type=int, default=500_000, help="of the comparison's runs")
    parser.add_argument("--steps", type=int, default=3200, help="of the run with Just One Byte")
    parser.add_argument("--peers", type=int, default=256, help="of the crowd")
    parser.add_argument("--group-max", type=int, default=8, help="of the crowd")
    options = parser.parse_args()
    if not options.data.exists():
        parser.error("pass a text of at least 1 MB with --data")
    if options.plots and options.part not in (None, "comparison"):
        parser.error("--plots needs the part comparison")
    return options


def _compare(options: argparse.Namespace) -> tuple[dict[str, Any], dict[str, bool]]:
    run = parsed(new_file(options.data, SMALL, tokens=options.tokens))
    with _pool() as pool:
        effort = THOROUGH if options.all else QUICK
        return Comparison(pool, run, effort, Journal(options.resume)).figures()


def _fine_tune(options: argparse.Namespace) -> tuple[dict[str, Any], dict[str, bool]]:
    with _pool() as pool:
        return fine_tuning.figures(pool, options.data)


def _pool() -> ProcessPoolExecutor:
    return ProcessPoolExecutor(usable_cores(), multiprocessing.get_context("spawn"))


if __name__ == "__main__":
    sys.exit(main())

"""Compare gossip with federated averaging and uncorrected gossip, on fifty peers in virtual time.

Uses all cores. Prints JSON on stdout, and exits with 1 on a regression.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path
from typing import Any, Final

from benchmarks.bounds import Verdict, print_report
from benchmarks.gossip import daemons
from benchmarks.gossip.cases import LIARS, LIARS_AMONG_NEIGHBOURS, PEERS, Job, rounds_until, run
from benchmarks.gossip.liars import LIES
from benchmarks.gossip.plots import draw
from benchmarks.gossip.report import all_cases, verdict_on_cases, verdict_on_liars, with_liars
from benchmarks.gossip.swarm import Curve
from murmura.swarm.runtime.system.calls import usable_cores

_SEEDS: Final = 3


def main() -> int:
    """Run what the arguments ask for."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.gossip", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print only JSON, without a table")
    parser.add_argument("--liars", action="store_true", help="make ten of the peers Byzantine")
    parser.add_argument(
        "--daemons", action="store_true", help="compare eight real daemons with the simulation"
    )
    parser.add_argument("--depth", type=int, action="append", help="layers; may be repeated (3, 5)")
    parser.add_argument("--data", metavar="FILE.npz", help="images to use instead of the digits")
    parser.add_argument("--seeds", type=int, default=_SEEDS)
    parser.add_argument("--plots", type=Path, metavar="DIR", help="write SVG plots here")
    options = parser.parse_args()
    started = time.monotonic()
    if options.daemons:
        figures = daemons.figures(usable_cores())
        return _print(figures, Verdict(figures["bounds_broken"], figures["bounds_broken"]), started)
    jobs = _liars_jobs(options) if options.liars else _jobs(options)
    runs = _run_all(jobs)
    is_recorded = (options.depth, options.data, options.seeds) == (None, None, _SEEDS)
    if options.liars:
        figures = with_liars(runs, list(LIES))
        figures["liars"] = {"of": PEERS, "liars": LIARS, "neighbours_max": LIARS_AMONG_NEIGHBOURS}
        verdict = verdict_on_liars(figures, is_recorded=is_recorded)
    else:
        figures = all_cases(runs, own_target=options.data is not None)
        verdict = verdict_on_cases(figures, is_recorded=is_recorded)
    if options.plots is not None:
        draw(runs, options.plots)
    figures["seeds"] = options.seeds
    if not options.json:
        _table(figures)
    return _print(figures, verdict, started)


def _print(figures: dict[str, Any], verdict: Verdict, started: float) -> int:
    about = {"bounds_broken": verdict.failures, "seconds": round(time.monotonic() - started, 1)}
    return print_report(figures | about, verdict)


def _jobs(options: argparse.Namespace) -> list[Job]:
    return [
        Job(method=method, depth=depth, data=data, seed=seed, file=options.data)
        for method in ("plain", "ours", "ours_mean_target", "federated")  # the longest first
        for depth in options.depth or (3, 5)
        for data in ("iid", "dirichlet")
        for seed in range(1, options.seeds + 1)
    ]


def _liars_jobs(options: argparse.Namespace) -> list[Job]:
    (depth,) = options.depth or (3,)
    return [
        Job(
            method=method,
            depth=depth,
            data="dirichlet",
            seed=seed,
            file=options.data,
            lie=lie,
            placed=True,
        )
        for lie in (None, *LIES)
        for method in ("plain", "ours")
        for seed in range(1, options.seeds + 1)
    ]


def _run_all(jobs: Sequence[Job]) -> dict[Job, Curve]:
    """Run jobs on every core we may use, and say each on stderr."""
    runs: dict[Job, Curve] = {}
    with ProcessPoolExecutor(usable_cores()) as pool:
        waiting = {pool.submit(run, job): job for job in jobs}
        for done in as_completed(waiting):
            job = waiting[done]
            curve = done.result()
            runs[job] = curve
            print(
                f"{len(runs)}/{len(jobs)} {job.method} depth={job.depth} {job.data} seed={job.seed} "
                f"lie={job.lie}: {curve.accuracy[-1]:.1f} %, 90 % at {rounds_until(curve, 90.0)}",
                file=sys.stderr,
            )
    return runs


def _table(figures: dict[str, Any]) -> None:
    cases = figures["cases"]
    for case in cases if isinstance(cases, list) else [{"lie": k, **v} for k, v in cases.items()]:
        line = "  ".join(
            f"{key}={value}" for key, value in case.items() if not isinstance(value, dict)
        )
        print(line, file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())

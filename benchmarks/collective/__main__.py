"""Compare data-parallel training, DiLoCo and Streaming DiLoCo on a byte-level language model.

Peers run in one process, with the production schedule, outer optimizer and 4-bit codec. All methods
get the same tokens, steps and learning rates; data-parallel training gets the best of three rates.
Traffic is the tensor payload of a butterfly all-reduce, whereas `murmura demo --mode collective`
counts every byte. Prints JSON on stdout, and exits with 1 on a regression.
"""

from __future__ import annotations

import argparse
import functools
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path
from typing import Final

from benchmarks.bounds import print_report
from benchmarks.collective.cases import OTHER_RATES, STEPS, Job, Outcome, run
from benchmarks.collective.plots import draw
from benchmarks.collective.report import RECORDS, figures, verdict_on
from murmura.swarm.runtime.system.calls import usable_cores

_DATA: Final = "{stdlib}/*.py"


def main() -> int:
    """Run what the arguments ask for."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.collective", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print only JSON, without a table")
    parser.add_argument("--data", default=_DATA, help="a text file, directory or glob")
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--plots", type=Path, metavar="DIR", help="write an SVG plot here")
    options = parser.parse_args()
    started = time.monotonic()
    runs = _run_all(jobs(options.data, seeds=options.seeds, steps=options.steps))
    if options.plots is not None:
        draw(runs, options.plots / "diloco.svg")
    result = figures(runs) | {"seconds": round(time.monotonic() - started, 1)}
    if not options.json:
        _table(runs)
    is_recorded = (options.data, options.steps) == (_DATA, STEPS)
    verdict = verdict_on(result, RECORDS if is_recorded else {})
    return print_report(result | {"bounds_broken": verdict.failures}, verdict)


def jobs(pattern: str, *, seeds: int, steps: int) -> list[Job]:
    """Return all runs, the longest first."""
    found = []
    for seed in range(1, seeds + 1):
        job = functools.partial(Job, seed=seed, pattern=pattern, steps=steps)
        found += [
            *(job(method="streaming", peers=peers) for peers in (8, 4, 2)),
            job(method="streaming", peers=2, churn=True),
            job(method="diloco", peers=2),
            job(method="data_parallel", peers=2),
            *(job(method="data_parallel", peers=2, rate=rate) for rate in OTHER_RATES),
        ]
    return sorted(found, key=lambda job: -job.peers)


def _run_all(jobs: Sequence[Job]) -> dict[Job, Outcome]:
    """Run jobs on every core we may use, and say each on stderr."""
    runs: dict[Job, Outcome] = {}
    with ProcessPoolExecutor(usable_cores()) as pool:
        waiting = {pool.submit(run, job): job for job in jobs}
        for done in as_completed(waiting):
            job = waiting[done]
            outcome = done.result()
            runs[job] = outcome
            print(
                f"{len(runs)}/{len(jobs)} {job.method} peers={job.peers} churn={job.churn} rate={job.rate} "
                f"seed={job.seed}: {outcome.loss:.4f} nats per byte, {outcome.sent} bytes sent",
                file=sys.stderr,
            )
    return runs


def _table(runs: dict[Job, Outcome]) -> None:
    for job, outcome in runs.items():
        churn = ", churn" if job.churn else ""
        print(
            f"{job.method:14} {job.peers} peers{churn:8} rate {job.rate:<7} seed {job.seed}  {outcome.loss:.4f}",
            file=sys.stderr,
        )


if __name__ == "__main__":
    sys.exit(main())

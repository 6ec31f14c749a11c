"""Measure what latency and failures cost a mixture of remote experts and a dense network.

Repeats the emulation of Learning@home (arXiv:2002.04013, section 4.2) in virtual time, with the
production layer, gate and experts. Trainers are asynchronous, latency is exponentially distributed,
and calls to experts fail at random. The dense network has as many parameters as the experts that
compute one row, and the same trainers, latencies, samples and staleness; a failure removes a sample
from its gradient. Evaluation has no latency or failures.

`accuracy_lost_points` is the accuracy at 0 ms minus that at 1000 ms with 10 % failures, each at its
best learning rate. Its difference between the models is paired over test images and seeds. Prints
JSON on stdout, and exits with 1 if that difference is too uncertain.
"""

from __future__ import annotations

import argparse
import functools
import sys
import time
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks.bounds import print_report
from benchmarks.moe import cases
from benchmarks.moe.cases import Job
from benchmarks.moe.plots import draw
from benchmarks.moe.report import best_rates, figures, name_of
from benchmarks.moe.trainers import Outcome, Sizes
from murmura.swarm.runtime.system.calls import usable_cores


def main() -> int:
    """Run what the arguments ask for."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.moe_convergence", description=__doc__
    )
    parser.add_argument("--json", action="store_true", help="print only JSON, without a table")
    parser.add_argument("--data", metavar="FILE.npz", help="images to use instead of the digits")
    parser.add_argument("--seeds", type=int, default=6, help="seeds for the two bounded conditions")
    parser.add_argument("--seeds-of-others", type=int, default=3, help="seeds for the others")
    parser.add_argument("--plots", type=Path, metavar="DIR", help="write an SVG plot here")
    options = parser.parse_args()
    started = time.monotonic()
    with ProcessPoolExecutor(usable_cores()) as pool:
        swept = _run_all(pool, cases.sweep(options.data))
        rates = best_rates(swept)
        runs = _run_all(
            pool,
            cases.jobs(
                rates,
                seeds=options.seeds,
                seeds_of_others=options.seeds_of_others,
                file=options.data,
            ),
        )
    result, verdict = figures(runs, functools.cache(functools.partial(cases.tested, options.data)))
    result["sweep"] = _sweep(swept)
    result["sizes"] = asdict(Sizes())
    if options.plots is not None:
        draw(result["rows"], options.plots / "dmoe-convergence.svg")
    if not options.json:
        _table(result)
    result |= {"seconds": round(time.monotonic() - started, 1)}
    return print_report(result, verdict)


def _run_all(pool: ProcessPoolExecutor, jobs: Iterable[Job]) -> dict[Job, Outcome]:
    """Run jobs on every core we may use, and say each on stderr."""
    runs: dict[Job, Outcome] = {}
    waiting = {pool.submit(cases.run, job): job for job in jobs}
    for done in as_completed(waiting):
        job = waiting[done]
        outcome = done.result()
        runs[job] = outcome
        print(
            f"{len(runs)}/{len(waiting)} {name_of(job.experts)} {_words(job)} seed={job.seed} rate={job.rate}: "
            f"{outcome.accuracy[-1]:.1f} %, staleness {outcome.staleness:.1f}",
            file=sys.stderr,
        )
    return {job: runs[job] for job in waiting.values()}


def _words(job: Job) -> str:
    condition = job.condition
    delayed = "experts" if condition.experts_only else "everything"
    return f"{condition.latency_ms:.0f} ms on {delayed}, {condition.failures:.0%} failures"


def _sweep(swept: dict[Job, Outcome]) -> list[dict[str, Any]]:
    return [
        {
            "model": name_of(job.experts),
            "latency_ms": job.condition.latency_ms,
            "failures": job.condition.failures,
            "rate": job.rate,
            "accuracy": round(outcome.accuracy[-1], 2),
        }
        for job, outcome in swept.items()
    ]


def _table(result: dict[str, Any]) -> None:
    for row in result["rows"]:
        reached = "  ".join(
            f"{name_of(experts)} {row[name_of(experts)]['accuracy']:.2f} %"
            for experts in cases.MODELS
        )
        print(
            f"{row['latency_ms']:.0f} ms, {row['failures']:.0%} failures, delay on {row['delay_on']}: {reached}",
            file=sys.stderr,
        )


if __name__ == "__main__":
    sys.exit(main())

"""Measure what further machines do to the time until the owner has the model, and to that model.

Whole nodes run `murmura train` and `murmura join` with default settings, in virtual time. Each has
one upload of 20 Mbit/s, and a round trip takes 60 ms. A small model stands in for the real one: its
tensors count as many bytes as the real ones, and its steps take as long.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Final

if __name__ == "__main__" and sys.flags.hash_randomization:  # sets must have the same order
    os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})

from benchmarks.affinity import simulation_pool
from benchmarks.bounds import Record, judge, report_and_exit
from benchmarks.joining.cases import FRIENDS, JOBS
from benchmarks.joining.figures import Outcomes, figures
from benchmarks.joining.six_hosts import measure as measure_six_hosts
from benchmarks.joining.stand_in import write_stand_ins
from benchmarks.joining.trial import run_trial
from murmura.swarm.runtime.system.calls import usable_cores
from testkit.world.world import load_modules

AT_LEAST: Final = {"six_hosts_to_three": 1.5}
AT_MOST: Final = {
    "worst_time_ratio": 1.05,
    "worst_loss_ratio": 1.03,
    "equal_friend_at_start": 0.56,
    "equal_friend_at_30": 0.85,
    "catch_up_bytes": 1.5,
    "catch_up_bytes_of_six": 1.5,
    "friends_without_model": 0,
}
RECORDS: Final = {"catch_up_bytes_of_six": Record(2.0, noise=0.3)}
"""A peer that joins a group replays the rounds that pass during its download."""
_SIX_HOSTS: Final = "six-hosts"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.joining", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print only JSON, without progress")
    parser.add_argument("--seed", type=int, default=100)
    parts = [*JOBS, _SIX_HOSTS]
    parser.add_argument("--only", choices=parts, nargs="+", default=parts, help="skip other jobs")
    parser.add_argument("--friends", choices=FRIENDS, nargs="+", default=list(FRIENDS))
    parser.add_argument("--logs", type=Path, metavar="DIR", help="write each run's log there")
    parser.add_argument("--jobs", type=int, default=usable_cores())
    options = parser.parse_args()
    started_s = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        found = _measure(Path(folder), options)
    report_and_exit(found, judge(found, AT_LEAST, AT_MOST, RECORDS), started_s)


def _measure(folder: Path, options: argparse.Namespace) -> dict[str, Any]:
    logs = options.logs or folder
    logs.mkdir(parents=True, exist_ok=True)
    with ProcessPoolExecutor(1) as pool:  # the simulations fork, so this process starts no threads
        pool.submit(write_stand_ins, folder).result()
    load_modules()
    cells = [
        (job, friends)
        for job in options.only
        if job in JOBS
        for friends in ("", *options.friends)
        if not friends or friends in JOBS[job].friends
    ]
    cells.sort(key=lambda cell: -FRIENDS[cell[1]].count if cell[1] else 0)  # the longest first
    with simulation_pool(options.jobs) as pool:
        six_hosts = (
            pool.submit(measure_six_hosts, options.seed) if _SIX_HOSTS in options.only else None
        )
        pending = {
            (job, friends): pool.submit(
                run_trial,
                folder,
                JOBS[job],
                FRIENDS.get(friends),
                options.seed,
                logs / f"{job}-{friends or 'alone'}.log",
            )
            for job, friends in cells
        }
        outcomes: Outcomes = {}
        for cell, future in pending.items():
            outcomes[cell] = future.result()
            if not options.json:
                print(*cell, outcomes[cell], file=sys.stderr)
        return {
            "seed": options.seed,
            **figures(outcomes),
            **(six_hosts.result() if six_hosts else {}),
        }


if __name__ == "__main__":
    main()

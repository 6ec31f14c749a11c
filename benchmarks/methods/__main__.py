"""Eight real peers train on text with each outer method, in virtual time. Exits with 1 if a bound is missed."""

from __future__ import annotations

import argparse
import functools
import json
import math
import multiprocessing
import os
import sys
from concurrent.futures import Executor, ProcessPoolExecutor
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from benchmarks.methods.trial import Outcome, train
from benchmarks.scaling.baseline import in_threads, length_to_reach
from benchmarks.scaling.runs import SHAKESPEARE, SMALL, new_file, parsed, single
from murmura.node.host.limits import processor
from murmura.protocols.run import RunSpec

_OTHERS: Final = ("sparseloco", "lion")
_LINKS: Final = {"unlimited": None, "medium": 400e3, "slow": 100e3}
"""Upload in bytes per second. On the slow link, the default sends one update in 36 local steps."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.methods", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--data", type=Path, default=SHAKESPEARE, help="a text of at least 1 MB")
    parser.add_argument("--tokens", type=int, default=600_000)
    options = parser.parse_args()
    if not options.data.exists():
        parser.error("pass a text of at least 1 MB with --data")
    run = parsed(new_file(options.data, SMALL, tokens=options.tokens))
    cores = len(os.sched_getaffinity(0))
    with ProcessPoolExecutor(cores, multiprocessing.get_context("spawn")) as pool:
        rows = in_threads(functools.partial(_compare, pool, run), _LINKS.values())
    links = dict(zip(_LINKS, rows, strict=True))
    default, sparse = links["unlimited"]["diloco"], links["unlimited"]["sparseloco"]
    report = {
        "sparse_bytes_ratio": round(default["bytes_up"] / sparse["bytes_up"], 2),
        "sparse_loss_ratio": round(sparse["loss"] / default["loss"], 3),
        "slow_link_speedup": links["slow"]["sparseloco"]["speedup"],
    }
    holds = {
        "sparse_bytes_ratio": report["sparse_bytes_ratio"] >= 5,
        "sparse_loss_ratio": report["sparse_loss_ratio"] <= 1.04,
        "slow_link_speedup": report["slow_link_speedup"] >= 1.5,
    }
    report |= {"links": links, "bounds_broken": [key for key in holds if not holds[key]]}
    print(json.dumps(report | processor(), indent=None if options.json else 2))
    return int(not all(holds.values()))


def _compare(pool: Executor, run: RunSpec, upload: float | None) -> dict[str, Any]:
    """The target is the default's final loss on this link. Other methods train more or less to reach it."""

    @functools.cache
    def outcome(method: str, length: float) -> Outcome:
        scaled = single(run, batch=run.training.batch, lr=run.optimizer.lr, length=length)
        found = pool.submit(train, scaled, method, upload).result()
        print(f"{method} upload={upload} length={length}: {found}", file=sys.stderr)
        return found

    def row(method: str) -> dict[str, Any]:
        length = length_to_reach(default.loss, lambda at: outcome(method, at).loss, start=1.0)
        below = 2.0 ** math.floor(math.log2(length))
        short_s, long_s = outcome(method, below).seconds, outcome(method, 2 * below).seconds
        seconds = short_s * (long_s / short_s) ** math.log2(length / below)
        return asdict(outcome(method, 1.0)) | {
            "length_to_target": round(length, 2),
            "seconds_to_target": round(seconds, 1),
            "speedup": round(default.seconds / seconds, 2),
        }

    default = outcome("diloco", 1.0)
    return {"diloco": asdict(default)} | dict(zip(_OTHERS, in_threads(row, _OTHERS), strict=True))


if __name__ == "__main__":
    sys.exit(main())

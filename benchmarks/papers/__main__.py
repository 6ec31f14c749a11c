"""Repeat the experiments of Learning@home, BTARD, variance-corrected gossip and SWARM.

All run on one core, in virtual time or in lockstep, so machine load does not change the figures.
Prints one JSON object, and exits with 1 if a figure has regressed. benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import torch

from benchmarks.bounds import Record, Verdict, judge, report_and_exit
from benchmarks.papers import (
    btard,
    dmoe_language,
    dmoe_throughput,
    generated_gossip,
    swarm,
    variance,
)

PARTS: Final[dict[str, Callable[[Sequence[int]], dict[str, Any]]]] = {
    "dmoe_throughput": dmoe_throughput.measure,
    "dmoe_language": dmoe_language.measure,
    "btard": btard.measure,
    "variance": variance.measure,
    "generated_gossip": generated_gossip.measure,
    "swarm": swarm.measure,
}
ON_REQUEST: Final = {"btard_validators": btard.with_four_validators}
SWEEPS: Final = {
    "dmoe_language": dmoe_language.sweep,
    "btard": btard.sweep,
    "variance": variance.sweep,
}
TUNING_SEED: Final = 0
AT_LEAST: Final = {
    "dmoe_throughput_at_200ms": 0.8,
    # These two ensure that an experiment is hard enough to test its claim.
    "undefended_loss_ratio": 1.1,
    "throughput_lost_without_rebalancing": 0.15,
}
AT_MOST: Final = {"verified_loss_ratio": 1.05, "attackers_not_banned": 0, "honest_banned": 0}
RECORDS: Final = {
    "dmoe_throughput_at_200ms": Record(0.96, noise=0.03),
    "verified_loss_ratio": Record(1.053, noise=0.017),  # 1.5 times the range in docs/results.md
}
_SEEDS: Final = 2


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.papers", description=__doc__)
    add = parser.add_argument
    add("--json", action="store_true", help="accepted for uniformity: the output is always JSON")
    add(
        "--part",
        action="append",
        choices=PARTS | ON_REQUEST,
        help="only this experiment; may be repeated",
    )
    add(
        "--seeds",
        type=int,
        default=_SEEDS,
        metavar="N",
        help="use seeds 1 to N (default: %(default)s)",
    )
    add("--sweep", choices=SWEEPS, help="instead, repeat this experiment's tuning on seed 0")
    options = parser.parse_args()
    if options.seeds < 1:
        parser.error("--seeds must be at least 1")
    started_s = time.monotonic()
    torch.set_num_threads(1)
    if options.sweep:
        sweep = list(SWEEPS[options.sweep](TUNING_SEED))
        report_and_exit({"sweep": sweep}, Verdict(missed_goals=(), failures=()), started_s)
    seeds = list(range(1, options.seeds + 1))
    found: dict[str, Any] = {"seeds": seeds}
    for part in options.part or PARTS:
        figures = (PARTS | ON_REQUEST)[part](seeds)
        print(f"{part}, after {time.monotonic() - started_s:.0f} s: {figures}", file=sys.stderr)
        found |= figures
    records = RECORDS if options.seeds == _SEEDS else {}
    report_and_exit(found, judge(found, AT_LEAST, AT_MOST, records), started_s)


if __name__ == "__main__":
    main()

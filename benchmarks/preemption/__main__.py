"""Measure the cost of preemption and resuming. Takes up to fifteen minutes on two cores.

Real daemons form a pipeline of three stages with two replicas each. Nodes are drained or killed at
random times, and all are killed at once. The run then resumes with fewer nodes, or with a different
number of stages. The overhead of checkpoints is measured last. Exits with 1 on a regression.
"""

from __future__ import annotations

import random
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.bounds import Record, judge, judge_all, print_report
from benchmarks.preemption.leaving import TERMS, leaving
from benchmarks.preemption.other_split import other_split
from benchmarks.preemption.power_loss import LOSSES, power_loss
from benchmarks.preemption.writing import writing

AT_MOST: Final[dict[str, float]] = {
    "drain_seconds_p50": 3.0,
    "drain_seconds_max": 25.0,
    "drain_exit_codes_other_than_0": 0,
    "microbatches_lost": 0,
    "recovery_seconds_p50": 1.5,
    "loss_ratio_to_unbroken": 1.01,
    "parameter_difference": 0.0,
    "parameter_difference_other_split": 0.0,
    "checkpoint_cpu_share": 0.02,
    "restart_to_serving_seconds_p50": 10.0,
    "seconds": 900.0,
}
AT_LEAST: Final[dict[str, float]] = {
    "drains": TERMS,
    "resumed": LOSSES,
    "throughput_kept": 0.95,
}
RECORDS: Final = {"loss_ratio_to_unbroken": Record(1.0, noise=0.001)}
_SEED: Final = 1
PARTS: Final[dict[str, Callable[[Path, random.Random, Callable[[str], None]], dict[str, Any]]]] = {
    "leaving": leaving,
    "power-loss": power_loss,
    "other-split": other_split,
    "writing": writing,
}


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option("--only", type=click.Choice(list(PARTS)), help="Run and check only this part.")
@click.option(
    "--seed", type=int, default=_SEED, show_default=True, help="Seed for the times of the kills."
)
def main(*, as_json: bool, only: str | None, seed: int) -> None:
    """Measure, print, and exit 1 if a figure has regressed."""
    began_s = time.monotonic()
    result: dict[str, Any] = {}
    # A short path: a unix socket's has at most 107 bytes.
    with tempfile.TemporaryDirectory(prefix="murmura-") as name:
        for part, measure in PARTS.items():
            if only in (None, part):
                result |= measure(Path(name), random.Random(seed), _say)
    result["seconds"] = round(time.monotonic() - began_s, 1)
    at_most = dict(AT_MOST)
    if "steps_lost_allowed" in result:
        at_most["steps_lost_max"] = result["steps_lost_allowed"]
    records = RECORDS if seed == _SEED else {}
    verdict = (judge if only else judge_all)(result, AT_LEAST, at_most, records)
    sys.exit(print_report(result | {"seed": seed}, verdict))


def _say(line: str) -> None:
    click.echo(line, err=True)


if __name__ == "__main__":
    main()

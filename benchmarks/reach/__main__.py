"""`python -m benchmarks.reach --json`: training behind NAT. Needs root. Exits with 1 if a bound is not met.

| Part | Measures |
|---|---|
| `pairs` | The throughput of two homes and one public node, for each pair of router types |
| `killed` | The longest stall of three homes whose relay is killed every 30 s |
| `many` | The load on two public nodes that relay for six homes |
| `carried` | A relay's CPU time and added latency |
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import click

from benchmarks.pipeline.runs import repeated
from benchmarks.reach.carried import measure_carried
from benchmarks.reach.killed import measure_kills
from benchmarks.reach.many import measure_many
from benchmarks.reach.pairs import PAIRS, measure_pairs
from benchmarks.workers import processor
from testkit.processes.homes import missing

PARTS: Final[Mapping[str, Callable[[], dict[str, Any]]]] = {
    "pairs": measure_pairs,
    "killed": measure_kills,
    "many": measure_many,
    "carried": measure_carried,
}
RATIO_MIN: Final = 0.9
STANDING_S_MAX: Final = 10.0
DIFFERENCE_MAX: Final = 0.25


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object (it always does).")
@click.option(
    "--part", "parts", multiple=True, type=click.Choice(list(PARTS)), help="Measure only this part."
)
@click.option(
    "--pair",
    "pairs",
    multiple=True,
    type=click.Choice(list(PAIRS)),
    help="In `pairs`, compare only these routers with public nodes.",
)
@click.option("--runs", default=1, type=click.IntRange(1, 99), help="Repeat and report medians.")
def main(*, as_json: bool, parts: tuple[str, ...], pairs: tuple[str, ...], runs: int) -> None:
    """Print the results, and exit with 1 if a bound is not met."""
    if reason := missing():
        raise click.ClickException(f"no homes behind routers here: {reason}")
    began_s = time.monotonic()
    result = repeated(partial(_measure, parts, pairs), runs)
    result["seconds"] = round(time.monotonic() - began_s, 1)
    result["broken"] = broken = broken_bounds(result)
    result |= {"ok": not broken, **processor()}
    print(json.dumps(result))
    sys.exit(1 if broken else 0)


def _measure(parts: tuple[str, ...], pairs: tuple[str, ...]) -> dict[str, Any]:
    result: dict[str, Any] = {}
    for part in parts or PARTS:
        result |= measure_pairs(pairs) if part == "pairs" else PARTS[part]()
    return result


def broken_bounds(result: Mapping[str, Any]) -> list[str]:
    """Return the names of the measured results that miss their bounds."""
    direct = result.get("pairs", {}).get("cone/cone", {}).get("direct_pairs_share", 1.0)
    uploads = result.get("upload_mbit_s", [0.0])
    kept: dict[str, Callable[[Any], bool]] = {
        "steps_per_minute_ratio_to_public": lambda value: value >= RATIO_MIN,
        "seconds_standing_max": lambda value: value <= STANDING_S_MAX,
        "microbatches_missing": lambda value: value == 0,
        "microbatches_repeated": lambda value: value == 0,
        "upload_difference": lambda value: value <= DIFFERENCE_MAX,
        "upload_limit_mbit_s": lambda value: value >= max(uploads),
    }
    broken = [name for name, holds in kept.items() if name in result and not holds(result[name])]
    return broken + (["direct_pairs_share"] if direct < 1.0 else [])


if __name__ == "__main__":
    main()

"""`python -m benchmarks.reach --json`: training behind NAT. Needs root. Exits with 1 if a bound is not met.

| Part | Measures |
|---|---|
| `pairs` | The throughput of two homes and one public node, for each pair of router types |
| `killed` | The longest stall of three homes whose relay is killed every 30 s |
| `many` | The load on two public nodes that relay for six homes |
| `carried` | A relay's CPU time and added latency |
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import click

from benchmarks.bounds import Verdict, figure_names, judge, print_report
from benchmarks.pipeline.runs import repeated
from benchmarks.reach.carried import measure_carried
from benchmarks.reach.killed import measure_kills
from benchmarks.reach.many import measure_many
from benchmarks.reach.pairs import PAIRS, measure_pairs
from testkit.processes.homes import missing

PARTS: Final[Mapping[str, Callable[[], dict[str, Any]]]] = {
    "pairs": measure_pairs,
    "killed": measure_kills,
    "many": measure_many,
    "carried": measure_carried,
}
AT_LEAST: Final = {"steps_per_minute_ratio_to_public": 0.9, "direct_pairs_share": 1.0}
"""The share is that of two cone routers."""
AT_MOST: Final = {
    "seconds_standing_max": 10.0,
    "microbatches_missing": 0,
    "microbatches_repeated": 0,
    "upload_difference": 0.25,
}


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
    verdict = verdict_on(result)
    sys.exit(print_report(result | {"broken": figure_names(verdict.failures)}, verdict))


def _measure(parts: tuple[str, ...], pairs: tuple[str, ...]) -> dict[str, Any]:
    result: dict[str, Any] = {}
    for part in parts or PARTS:
        result |= measure_pairs(pairs) if part == "pairs" else PARTS[part]()
    return result


def verdict_on(result: Mapping[str, Any]) -> Verdict:
    """Judge the parts that were measured. No relay may exceed its upload limit."""
    figures = dict(result)
    if cones := result.get("pairs", {}).get("cone/cone"):
        figures["direct_pairs_share"] = cones["direct_pairs_share"]
    limit = {"upload_limit_mbit_s": max(result.get("upload_mbit_s", [0.0]))}
    return judge(figures, AT_LEAST | limit, AT_MOST)


if __name__ == "__main__":
    main()

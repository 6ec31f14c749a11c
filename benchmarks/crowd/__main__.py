"""What large groups gain and withstand: `python -m benchmarks.crowd --json`.

Everything is simulated; docs/results.md describes the method.
"""

from __future__ import annotations

import multiprocessing
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from typing import Any, Final

import click
import torch

from benchmarks.bounds import Record, judge, print_report
from benchmarks.crowd import links, recipes
from murmura.swarm.runtime.system.calls import usable_cores
from testkit.virtual import crowd as members

AT_LEAST: Final = {
    "gain_64": 1.15,
    "gain_64_peers": 1.0,
    "credited_of_64": 64,
    "slow_link_credited_of_8": 8,
    "planned_credited_of_8": 8,
    "seated_throughput_share": 0.8,
}
AT_MOST: Final = {
    "forecast_error": 0.25,
    "slow_link_round_ratio": 1.1,
    "planned_time_ratio": 1.1,
    "planned_missed_rounds": 0,
    "planned_models": 1,
    "departure_bytes_ratio": 1.3,
    "departure_aborted_rounds": 0,
    "departure_models": 1,
    "attribution_rounds": 2,
    "attribution_honest_blamed": 0,
}
RECORDS: Final = {
    "gain_64": Record(1.97, noise=0.4),
    "gain_64_peers": Record(1.64, noise=0.35),
    "seated_throughput_share": Record(1.0, noise=0.1),
    "planned_time_ratio": Record(0.99, noise=0.07),
    "departure_bytes_ratio": Record(1.05, noise=0.1),
}
"""Another seed moves a speedup by up to 16%."""
_SEED: Final = 300
_DEFAULT_PARTS: Final[dict[str, Callable[[int], dict[str, Any]]]] = {
    "recipe": recipes.batched,
    "credited": members.credited,
    "links": links.measure,
    "attribution": members.attribution,
    "seats": members.seats,
}
_PARTS: Final = _DEFAULT_PARTS | {"recipe_on_peers": recipes.planned}


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option("--seed", default=_SEED, show_default=True)
@click.option(
    "--part",
    "parts",
    type=click.Choice(list(_PARTS)),
    multiple=True,
    default=tuple(_DEFAULT_PARTS),
    show_default=True,
)
def main(*, as_json: bool, seed: int, parts: tuple[str, ...]) -> None:
    """Measure, print, and exit 1 if a figure has regressed."""
    started_s = time.monotonic()
    spawn = multiprocessing.get_context("spawn")
    result: dict[str, Any] = {}
    with ProcessPoolExecutor(usable_cores(), spawn, torch.set_num_threads, (1,)) as pool:
        for part in [pool.submit(_PARTS[name], seed) for name in parts]:
            result |= part.result()
            click.echo(part.result(), err=True)
    verdict = judge(result, AT_LEAST, AT_MOST, RECORDS if seed == _SEED else {})
    about = {"seed": seed, "seconds": round(time.monotonic() - started_s)}
    sys.exit(print_report(result | about, verdict))


if __name__ == "__main__":
    main()

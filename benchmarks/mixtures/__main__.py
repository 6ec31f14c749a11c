"""Measure mixtures with 16-bit experts, and remote experts with 4-bit rows, on a CPU.

`memory` takes steps on 50M parameters, `quality` trains 3.5M on two daemons, `largest` only plans for
a GPU, and `rows` trains in `moe` mode with two seeds of its own.
"""

from __future__ import annotations

import os
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import click
import torch

from benchmarks.bounds import Record, judge, report_and_exit
from benchmarks.mixtures import largest, memory, quality, rows
from benchmarks.mixtures.inputs import write_text

AT_LEAST: Final = {"largest_mixture_billions": 3.0}
AT_MOST: Final = {
    "bytes_per_expert_parameter": 5.0,
    "lean_loss_ratio": 1.015,
    "moe_bytes_ratio": 0.6,
    "moe_loss_ratio": 1.02,
}
RECORDS: Final = {
    "largest_mixture_billions": Record(4.29, noise=0.1),
    "moe_bytes_ratio": Record(0.52, noise=0.03),  # 1.5 times the range in docs/results.md
}
"""The other figures vary with the seed and the text by as much as their goals allow."""
_PARTS: Final = ("memory", "largest", "quality", "rows")


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option(
    "--part", "parts", type=click.Choice(_PARTS), multiple=True, default=_PARTS, help="Only these."
)
@click.option(
    "--data",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="About 1 MB of text. [default: Python's standard library]",
)
@click.option("--seed", default=1, help="The rates were tuned on seed 0.")
@click.option("--steps", type=click.IntRange(8), default=96, help="Of each daemon.")
def main(
    *, as_json: bool, parts: tuple[str, ...], data: Path | None, seed: int, steps: int
) -> None:
    """Measure, print, and exit 1 if a figure has regressed."""
    started_s = time.monotonic()
    torch.set_num_threads(1)
    found: dict[str, Any] = {"seed": seed}
    with tempfile.TemporaryDirectory(prefix="murmura-") as name:  # a Unix socket needs a short path
        folder = Path(name)
        os.environ["MURMURA_STATE_DIR"] = str(folder / "state")
        held_out = write_text(folder, data)
        if "memory" in parts:
            found |= memory.measure(folder)
        if "largest" in parts:
            found |= largest.measure(folder)
        if "quality" in parts:
            found |= quality.measure(folder, held_out, seed=seed, steps=steps)
        if "rows" in parts:
            found |= rows.measure(data)
    report_and_exit(found, judge(found, AT_LEAST, AT_MOST, RECORDS), started_s)


if __name__ == "__main__":
    main()

"""`python -m benchmarks.pipeline --json`: the throughput of pipelines. Exits with 1 on a regression.

| Part | Measures |
|---|---|
| `speed` | Three single-threaded daemons against one process on all cores and against three hivemind servers; about 15 minutes |
| `traffic` | The same steps with each way of transferring activations |
| `slowed` | Six daemons, one of which becomes four times slower |
| `killed` | Six daemons, one of which is killed every 29 s |
| `widths` | The square-cube law |
| `distant` | Three daemons with added latency; needs root |
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.bounds import Record, judge, print_report
from benchmarks.pipeline import distant, killed, slowed
from benchmarks.pipeline.runs import repeated
from benchmarks.pipeline.traffic import SETTINGS, measured
from benchmarks.pipeline.widths import measured as widths_measured
from benchmarks.workers import Worker
from testkit.processes.pipeline_nodes import (
    RUN,
    USUAL,
    counted_in,
    counted_per_second,
    start,
    write_run,
)

WIDTHS: Final = (128, 256, 512)
AT_LEAST: Final = {
    "128.ratio_to_one_process": 0.88,
    "256.ratio_to_one_process": 0.90,
    "512.ratio_to_one_process": 0.92,
    **{f"{width}.overhead_ratio_to_hivemind": 3.0 for width in WIDTHS},
    "share_of_ideal": 0.9,
    "share_of_near.100": 0.7,
    "throughput_kept": 0.95,
}
"""A dot separates the keys of a nested figure."""
AT_MOST: Final = {"microbatches_lost": 0, "microbatches_repeated": 0}
RECORDS: Final = {"128.ratio_to_one_process": Record(0.806, noise=0.16)}
_RECORDED_PAIRS: Final = 3
_RECORDED_SECONDS: Final = 12.0
"""Fewer or shorter trials than these vary more than the record allows."""
STAGES: Final = 3
TOKENS: Final = 8 * 128
"""Per microbatch."""
START_S: Final = 120.0
_WARM_S: Final = 5.0


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object (it always does).")
@click.option(
    "--part",
    type=click.Choice(["speed", "traffic", "slowed", "killed", "widths", "distant"]),
    default="speed",
)
@click.option("--width", "widths", multiple=True, type=int, help="Measure only this width.")
@click.option("--pairs", default=5, type=click.IntRange(1, 99), help="Paired trials of `speed`.")
@click.option(
    "--seconds", default=15.0, type=click.FloatRange(1.0, 600.0), help="Duration of a trial."
)
@click.option(
    "--runs", default=1, type=click.IntRange(1, 99), help="Repeat `distant` and report medians."
)
@click.option(
    "--round-trip-ms",
    "round_trips_ms",
    multiple=True,
    type=click.IntRange(0),
    help="In `distant`, compare only this added round-trip time with 0 ms.",
)
def main(
    *,
    as_json: bool,
    part: str,
    widths: tuple[int, ...],
    pairs: int,
    seconds: float,
    runs: int,
    round_trips_ms: tuple[int, ...],
) -> None:
    """Print the results, and exit with 1 if a figure has regressed."""
    if part != "distant" and (runs > 1 or round_trips_ms):
        raise click.UsageError("--runs and --round-trip-ms need --part distant")
    began_s = time.monotonic()
    result: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="murmura-") as name:
        if part == "traffic":
            result = {setting: measured(Path(name), setting) for setting in SETTINGS}
        elif part == "slowed":
            result = slowed.measured(Path(name))
        elif part == "killed":
            result = killed.measured(Path(name), _run_file(Path(name), min(WIDTHS), STAGES))
        elif part == "widths":
            result = widths_measured(Path(name), widths)
        elif part == "distant":
            run = _run_file(Path(name), min(WIDTHS), STAGES)
            added_ms = round_trips_ms or distant.ROUND_TRIPS_MS
            result = repeated(partial(distant.measured, run, TOKENS, added_ms), runs)
        else:
            for width in widths or WIDTHS:
                result[str(width)] = _compared(Path(name), width, pairs, seconds)
    is_recorded = pairs >= _RECORDED_PAIRS and seconds >= _RECORDED_SECONDS
    verdict = judge(result | _nested(result), AT_LEAST, AT_MOST, RECORDS if is_recorded else {})
    about = {"seconds": round(time.monotonic() - began_s, 1), "broken": verdict.failures}
    sys.exit(print_report(result | about, verdict))


def _nested(result: dict[str, Any]) -> dict[str, Any]:
    """Leave out None, which is the ratio of overheads if the daemons have none."""
    return {
        f"{name}.{key}": value
        for name, part in result.items()
        if isinstance(part, dict)
        for key, value in part.items()
        if value is not None
    }


def _compared(folder: Path, width: int, pairs: int, seconds: float) -> dict[str, Any]:
    """Alternate between one process, the daemons and hivemind."""
    ours = []
    theirs = []
    alone = []
    run = _run_file(folder, width, STAGES)
    for pair in range(pairs):
        alone.append(_alone(_run_file(folder, width, 1), seconds))
        ours.append(_daemons(folder / f"{width}-{pair}", run, seconds))
        theirs.append(_hivemind(run, seconds))
        click.echo(
            f"width {width}: {ours[-1]:.2f} of {alone[-1]:.2f} microbatches/s, hivemind {theirs[-1]:.2f}",
            err=True,
        )
    ratios = [one / other for one, other in zip(ours, alone, strict=True)]
    added, added_there = (
        statistics.median(1 / one - 1 / other for one, other in zip(side, alone, strict=True))
        for side in (ours, theirs)
    )
    return {
        "ratio_to_one_process": round(statistics.median(ratios), 3),
        "ratios": [round(ratio, 3) for ratio in ratios],
        "microbatches_per_second": round(statistics.median(ours), 2),
        "hivemind_microbatches_per_second": round(statistics.median(theirs), 2),
        "overhead_seconds": round(added, 4),
        "overhead_ratio_to_hivemind": round(added_there / added, 1) if added > 0 else None,
    }


def _hivemind(run: Path, seconds: float) -> float:
    """Return the microbatches per second of hivemind's servers, after a warm-up."""
    module = "benchmarks.pipeline.hivemind"
    with ExitStack() as stack:
        servers = [
            stack.enter_context(Worker(module, "serve", str(run), str(stage)))
            for stage in range(STAGES)
        ]
        places = [json.dumps(server.hello) for server in servers]
        trainer = stack.enter_context(Worker(module, "train", str(run), *places))
        trainer.ask(seconds=_WARM_S)
        return float(trainer.ask(seconds=seconds)["microbatches_per_second"])


def _run_file(folder: Path, width: int, stages: int) -> Path:
    path = folder / f"{width}-{stages}.toml"
    return path if path.exists() else write_run(path, RUN, width=width, stages=stages, batch=192)


def _alone(run: Path, seconds: float) -> float:
    command = [sys.executable, "-m", "benchmarks.pipeline.alone", str(run), str(seconds)]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True)
    return float(json.loads(done.stdout)["microbatches_per_second"])


def _daemons(folder: Path, run: Path, seconds: float) -> float:
    """Return the microbatches per second of the daemons."""
    with ExitStack() as stack:
        flags = (*USUAL, "--no-checkpoints", "--no-cpu-bfloat16")  # the baselines use float32
        nodes = start(stack, folder, run, STAGES, flags=flags)
        for node in nodes:
            node.wait_until(lambda status: counted_in(status) > 1, START_S)
        return counted_per_second(nodes, seconds)


if __name__ == "__main__":
    main()

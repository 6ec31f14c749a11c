"""`python -m benchmarks.pipeline --json`: the throughput of pipelines. Exits with 1 if a bound is not met.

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

from benchmarks.pipeline import distant, killed, slowed
from benchmarks.pipeline.runs import repeated
from benchmarks.pipeline.traffic import SETTINGS, measured
from benchmarks.pipeline.widths import measured as widths_measured
from benchmarks.workers import Worker, processor
from testkit.processes.pipeline_nodes import RUN, counted_in, counted_per_second, start, write_run

BOUNDS: Final = {128: 0.88, 256: 0.90, 512: 0.92}
"""The minimum throughput relative to one process, by width."""
OVERHEAD_RATIO_MIN: Final = 3.0
"""hivemind's overhead divided by the daemons'. The result is None if the daemons have no overhead."""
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
    """Print the results, and exit with 1 if a bound is not met."""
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
            result = killed.measured(Path(name), _run_file(Path(name), min(BOUNDS), STAGES))
        elif part == "widths":
            result = widths_measured(Path(name), widths)
        elif part == "distant":
            run = _run_file(Path(name), min(BOUNDS), STAGES)
            added_ms = round_trips_ms or distant.ROUND_TRIPS_MS
            result = repeated(partial(distant.measured, run, TOKENS, added_ms), runs)
        else:
            for width in widths or BOUNDS:
                result[str(width)] = _compared(Path(name), width, pairs, seconds)
    broken = [
        f"width {width}: {ratio} < {bound}"
        for width, bound in BOUNDS.items()
        if (ratio := result.get(str(width), {}).get("ratio_to_one_process", bound)) < bound
    ]
    broken += [
        f"width {width}: overhead_ratio_to_hivemind: {ratio} < {OVERHEAD_RATIO_MIN}"
        for width in BOUNDS
        if (ratio := result.get(str(width), {}).get("overhead_ratio_to_hivemind")) is not None
        and ratio < OVERHEAD_RATIO_MIN
    ]
    if result.get("share_of_ideal", 1.0) < slowed.SHARE_MIN:
        broken.append(f"share_of_ideal: {result['share_of_ideal']} < {slowed.SHARE_MIN}")
    if (share := result.get("share_of_near", {}).get("100", 1.0)) < distant.SHARE_MIN:
        broken.append(f"share_of_near at 100 ms: {share} < {distant.SHARE_MIN}")
    if result.get("throughput_kept", 1.0) < killed.KEPT_MIN:
        broken.append(f"throughput_kept: {result['throughput_kept']} < {killed.KEPT_MIN}")
    broken += [
        f"{key}: {result[key]}"
        for key in ("microbatches_lost", "microbatches_repeated")
        if result.get(key)
    ]
    seconds_in_all = round(time.monotonic() - began_s, 1)
    print(json.dumps(result | {"seconds": seconds_in_all, "broken": broken, **processor()}))
    sys.exit(1 if broken else 0)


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
        nodes = start(stack, folder, run, STAGES)
        for node in nodes:
            node.wait_until(lambda status: counted_in(status) > 1, START_S)
        return counted_per_second(nodes, seconds)


if __name__ == "__main__":
    main()

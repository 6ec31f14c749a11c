"""`murmura plan`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from murmura.node import exit_codes
from murmura.node.cli.options import json_option, print_json
from murmura.node.run.plan import recommended
from murmura.protocols.shown import duration, shown

if TYPE_CHECKING:
    from murmura.node.run.planning import Planned
    from murmura.protocols.run import RunSpec

_MBIT: Final = re.compile(r"(\d+(?:\.\d+)?) *(?:([kmg])(?:bit(?:/s)?|(?-i:bps)))?", re.IGNORECASE)
_SIZES: Final = {"k": 1e3, "m": 1e6, "g": 1e9}


class Bandwidth(click.ParamType[float]):
    """Converts `20`, `20Mbit`, `20Mbps` or `1 Gbit/s` to bytes per second."""

    name = "mbit/s"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        if isinstance(value, float):
            return value
        found = _MBIT.fullmatch(str(value).strip())
        if found is None or not float(found.group(1)):
            self.fail(f"{value!r} is not a bandwidth such as 20Mbit", param, ctx)
        return float(found.group(1)) * _SIZES[(found.group(2) or "m").lower()] / 8


@click.command()
@click.argument("run_file", type=click.Path(dir_okay=False, exists=True))
@click.option(
    "--nodes",
    default=8,
    type=click.IntRange(1, 10_000),
    metavar="N",
    show_default=True,
    help="Number of nodes.",
)
@click.option(
    "--upload",
    default="20Mbit",
    type=Bandwidth(),
    show_default=True,
    help="Upload bandwidth per node.",
)
@click.option(
    "--threads",
    type=click.IntRange(1, 1024),
    metavar="N",
    help="Compute threads, as for `murmura run`.",
)
@click.option(
    "--device",
    metavar="DEVICE",
    help="Compute device: auto, cpu, cuda, cuda:N, a list of them, or all.",
)
@click.option("--data", metavar="PATH", help="Local path of the run's data.")
@click.option(
    "--seconds",
    default=20.0,
    type=click.FloatRange(1.0, 600.0),
    metavar="SECONDS",
    show_default=True,
    help="Benchmark time.",
)
@json_option
def command(
    *,
    run_file: str,
    nodes: int,
    upload: float,
    threads: int | None,
    device: str | None,
    data: str | None,
    seconds: float,
    as_json: bool,
) -> int:
    """Estimate the time, memory and traffic of RUN_FILE in each mode that supports it.

    Benchmarks this machine, and assumes that all nodes are equally fast and always training.
    Reports whether one machine would be faster. If the peers share the run's work, also forecasts
    1, 2, 4, ... machines, and where more stop helping.
    """
    from murmura.node.host.config import load
    from murmura.node.run.file import read_run_file
    from murmura.node.run.planning import plans

    wanted = {"threads": threads, "device": device, "data": data}
    config = load({key: value for key, value in wanted.items() if value}).config
    run = read_run_file(Path(run_file))
    planned = plans(run, config, nodes=nodes, upload_bytes_s=upload, seconds=seconds)
    if as_json:
        print_json({"schema_version": 1, "run": run.name, "nodes": nodes, **asdict(planned)})
        return exit_codes.OK
    for line in _lines(planned, run, nodes, upload):
        click.echo(shown(line))
    return exit_codes.OK


def _lines(planned: Planned, run: RunSpec, nodes: int, upload: float) -> Iterator[str]:
    """Yield the table of modes, and the advice that follows from it."""
    yield f"this machine alone, with the whole model: {planned.alone_samples_per_second:,.1f} samples/s"
    yield f"{nodes} such machines, each with {upload * 8 / 1e6:g} Mbit/s upload bandwidth:"
    yield f"{'':<12}{'samples/s':>12}{'throughput':>11}{'total time':>16}{'memory':>11}{'upload/day':>13}"
    for row in planned.plans:
        memory = f"{row.memory_bytes / 2**20:,.0f} MB" if row.memory_bytes else "?"
        yield (
            f"{row.mode:<12}{row.samples_per_second:>12,.1f}{row.times_one_machine:>10.1f}x"
            f"{duration(row.seconds):>16}{memory:>11}{row.sent_bytes_per_day / 1e9:>10,.1f} GB"
        )
    samples = (run.training.steps - run.first_step) * run.training.batch
    for row in planned.plans:
        if (times := round(row.samples_per_second * row.seconds / samples)) > 1:
            yield (
                f"In {row.mode} mode, every machine takes all steps: the run processes {times} times"
                " the samples, and ends no sooner."
            )
    yield from (f"No forecast for {reason}" for reason in planned.impossible)
    if planned.scaling:
        yield from _scaling_lines(planned)
        return
    if not planned.plans:
        return
    best = recommended(planned.plans)
    if best is None:
        yield "One machine alone would be faster than all of them together, if it can hold the model."
        return
    yield f"Recommended mode: {best.mode}" + (
        ", which this run uses." if best.mode == run.mode else f" (this run: {run.mode})."
    )
    if slower := [row.mode for row in planned.plans if row.times_one_machine <= 1]:
        yield f"One machine alone would be faster than {' and '.join(slower)}, if it can hold the model."


def _scaling_lines(planned: Planned) -> Iterator[str]:
    yield ""
    yield "The machines of this run share its tokens, and more machines end at a higher loss."
    yield "Speedup includes that cost: it is relative to one machine's time to the same loss."
    yield f"{'machines':<12}{'samples/s':>12}{'speedup':>11}{'total time':>16}{'round':>11}{'local batch':>13}"
    for row in planned.scaling:
        idle = row.nodes - row.active_nodes
        yield (
            f"{row.nodes:<12}{row.samples_per_second:>12,.1f}{row.speedup:>10.1f}x"
            f"{duration(row.seconds):>16}{row.round_seconds:>9.1f} s{row.local_batch:>13}"
        ) + (f"  ({idle} unused)" if idle else "")
    if planned.useful_nodes == planned.scaling[-1].nodes:
        yield "More machines may still help: try a larger --nodes."
    elif planned.useful_nodes == 1:
        yield "This run is too short to share over such links: one machine is about as fast."
    else:
        yield f"More than {planned.useful_nodes} machines stop helping; a longer run can use more."
    if better := planned.better_method_scaling:
        yield (
            f'With method = "{planned.better_method}" in [collective] instead, {better.nodes} machines'
            f" would reach {better.speedup:.1f}x, in rounds of {better.round_seconds:.1f} s."
        )

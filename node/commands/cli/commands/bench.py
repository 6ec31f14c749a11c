"""`murmura bench`."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Final

import click

from murmura.node import exit_codes
from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import FiniteRange, json_option, node_options, print_json
from murmura.node.errors import ConfigError
from murmura.node.machine.host.limits import cap_library_threads, processor
from murmura.node.stored.forecast.memory import forecast_lines
from murmura.protocols.shown import shown
from murmura.swarm.runtime.hosting.threads import load_torch
from murmura.swarm.runtime.system.calls import be_nice

if TYPE_CHECKING:
    from murmura.node.machine.host.config import NodeConfig

_SECONDS: Final = 30.0
_REPORT_SECONDS: Final = 120.0


@click.command()
@click.argument("run_file", required=False, type=click.Path(dir_okay=False))
@click.option(
    "--report",
    is_flag=True,
    help="Measure one device with a random model instead of a run, for a bug report.",
)
@click.option(
    "--seconds",
    type=FiniteRange(1.0, 600.0),
    metavar="SECONDS",
    help=f"Benchmark time. [default: {_SECONDS:g}, or {_REPORT_SECONDS:g} with --report]",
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
    help="Compute device: auto, cpu, mps, cuda, cuda:N, a list of them, or all.",
)
@click.option("--data", metavar="PATH", help="Local path of the run's data.")
@json_option
@node_options
def command(
    *,
    run_file: str | None,
    report: bool,
    seconds: float | None,
    threads: int | None,
    device: str | None,
    data: str | None,
    as_json: bool,
    node: ChosenNode,
) -> int:
    """Benchmark this machine for the run in RUN_FILE, without starting a node.

    Measures samples per second for each stage or the whole model, or rows per second for an expert,
    and the speed of hashing and of the disk.

    RUN_FILE defaults to the run in the settings.

    With --report, trains a random Llama for a few minutes, and prints a table: tokens per second
    beside a plain transformers loop, agreement with the CPU, peak memory against the forecast, and
    a round's cost. It sends nothing, and contains no host names, user names or paths.
    """
    if report:
        if run_file or data:
            raise click.UsageError("--report has its own model and data: omit RUN_FILE and --data")
        config = node.settings(threads=threads, device=device).config
        return _report(config, seconds or _REPORT_SECONDS, as_json=as_json)

    from murmura.node.stored.forecast.bench import measure
    from murmura.node.stored.run.membership import resolve

    effective = node.settings(
        run=run_file or None, data=data or None, threads=threads, device=device
    )
    config = effective.config
    paths = effective.paths
    paths.prepare()
    run = resolve(config, paths).spec
    if run is None:
        raise ConfigError(
            "this run has not been fetched from a peer yet",
            "pass its run file, or join the run first",
        )
    if not as_json:
        click.echo(f"{shown(run.name)}, {run.mode}, on {config.compute_threads} threads")
        for line in forecast_lines(run, config):
            click.echo(shown(line))
    found = []
    for measured in measure(run, config, folder=paths.state_dir, seconds=seconds or _SECONDS):
        found.append(asdict(measured) | {"value": round(measured.value, 2)})
        if not as_json:
            click.echo(f"{measured.name:<24}{measured.value:>12,.1f} {measured.unit}")
    if as_json:
        head = {"schema_version": 1, "run": run.name, "mode": run.mode}
        print_json(head | {"threads": config.compute_threads, "measured": found} | processor())
    return exit_codes.OK


def _report(config: NodeConfig, seconds: float, *, as_json: bool) -> int:
    be_nice(config.nice)
    cap_library_threads(config.compute_threads)
    load_torch(config.compute_threads)
    from murmura.node.commands.report.figures import table
    from murmura.node.commands.report.measure import measure

    report = measure(config, seconds, lambda phase: click.echo(f"{phase} ...", err=True))
    if as_json:
        print_json({"schema_version": 1, **asdict(report)})
    else:
        click.echo("\n".join(table(report)))
    return exit_codes.OK

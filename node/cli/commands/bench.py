"""`murmura bench`."""

from __future__ import annotations

from dataclasses import asdict

import click

from murmura.node import exit_codes
from murmura.node.cli.options import ChosenNode, json_option, node_options, print_json
from murmura.node.errors import ConfigError
from murmura.node.host.limits import processor
from murmura.node.run.forecast import forecast_lines
from murmura.protocols.shown import shown


@click.command()
@click.argument("run_file", required=False, type=click.Path(dir_okay=False))
@click.option(
    "--seconds",
    default=30.0,
    type=click.FloatRange(1.0, 600.0),
    metavar="SECONDS",
    show_default=True,
    help="Total benchmark time.",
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
@json_option
@node_options
def command(
    *,
    run_file: str | None,
    seconds: float,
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
    """
    from murmura.node.run.bench import measure
    from murmura.node.run.membership import resolve

    effective = node.settings(
        run=run_file or None, data=data or None, threads=threads, device=device
    )
    config, paths = effective.config, effective.paths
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
    for measured in measure(run, config, folder=paths.state_dir, seconds=seconds):
        found.append(asdict(measured) | {"value": round(measured.value, 2)})
        if not as_json:
            click.echo(f"{measured.name:<24}{measured.value:>12,.1f} {measured.unit}")
    if as_json:
        head = {"schema_version": 1, "run": run.name, "mode": run.mode}
        print_json(head | {"threads": config.compute_threads, "measured": found} | processor())
    return exit_codes.OK

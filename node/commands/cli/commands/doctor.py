"""`murmura doctor`."""

from __future__ import annotations

from dataclasses import asdict

import click

from murmura.node import exit_codes
from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import json_option, node_options, print_json
from murmura.node.machine.host.hints import complete_hints
from murmura.protocols.shown import shown


@click.command()
@click.option("--join", metavar="INVITE", help="Also check that this invite's peers are reachable.")
@click.option(
    "--listen", multiple=True, metavar="MULTIADDR", help="Listen address to check. Repeatable."
)
@click.option("--device", metavar="DEVICE", help="Devices to check, as for `murmura run`.")
@json_option
@node_options
def command(
    *,
    join: str | None,
    listen: tuple[str, ...],
    device: str | None,
    as_json: bool,
    node: ChosenNode,
) -> int:
    """Diagnose problems that could keep a node from running on this machine.

    Checks directories, ports, disk space, memory for the run, versions, the clock, problems that the
    local node reports, and whether a peer can be reached a second time.

    Exits with code 1 if a problem is found.
    """
    from murmura.node.commands.doctor.checks import examine

    findings = list(examine(node.settings(join=join or None, listen=listen or None, device=device)))
    healthy = all(finding.ok for finding in findings)
    if as_json:
        print_json(
            {"schema_version": 1, "ok": healthy, "findings": [asdict(item) for item in findings]}
        )
    else:
        for finding in findings:
            click.echo(
                f"{'ok     ' if finding.ok else 'PROBLEM'} {shown(finding.name)}: {shown(finding.detail)}"
            )
            if finding.hint and (not finding.ok or finding.name.startswith("gpu")):
                click.echo(f"        {complete_hints(shown(finding.hint))}")
    return exit_codes.OK if healthy else exit_codes.FAILED

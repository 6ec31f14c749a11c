"""`murmura relay`."""

from __future__ import annotations

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import node_options
from murmura.node.errors import what_a_person_can_fix
from murmura.node.machine.host.paths import Paths


@click.command()
@click.option(
    "--listen",
    multiple=True,
    metavar="MULTIADDR",
    default=("/ip4/0.0.0.0/tcp/4001", "/ip6/::/tcp/4001"),
    help="Address to listen on. Repeatable. [default: TCP port 4001]",
)
@click.option(
    "--announce",
    multiple=True,
    metavar="MULTIADDR",
    help="Address for the token, instead of the detected ones. Repeatable.",
)
@click.option("--upload-mbit-s", type=float, metavar="N", help="Bandwidth limit in Mbit/s.")
@click.option(
    "--transport-memory-max-mb",
    type=int,
    metavar="MB",
    help="Restart the transport if its memory use exceeds this.",
)
@node_options
def command(*, node: ChosenNode, **flags: object) -> None:
    """Connect nodes that cannot reach each other, until Ctrl-C or SIGTERM.

    Start a run with `murmura run --relay-token TOKEN`, and its invites work from any network.
    This machine needs an open TCP port. A relay serves several runs, and cannot
    read their traffic. The token is stored in relay/token in the state directory.
    """
    from murmura.node.daemon.relay.daemon import run_relay
    from murmura.node.machine.host import logs

    effective = node.settings(**flags)
    config, paths = effective.config, effective.paths
    logs.set_up(level=config.log_level, style=config.log_format)
    paths.prepare()
    try:
        run_relay(config, Paths(paths.state_dir / "relay", paths.runtime_dir / "relay"))
    except BaseExceptionGroup as group:
        raise what_a_person_can_fix(group) from group

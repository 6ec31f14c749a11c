"""`murmura status`, for the local node or a remote one."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import suppress

import click

from murmura.node import exit_codes
from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import json_option, node_options, print_json
from murmura.node.errors import ControlError, NotRunningError
from murmura.node.machine.control.client import ControlClient
from murmura.node.machine.light.ask import status_of
from murmura.node.stored.status_view.activity import remote_activity, role_text
from murmura.node.stored.status_view.contributions import contributions_text
from murmura.protocols.shown import shown
from murmura.protocols.status.node import NodeStatus

_WATCH_S = 1.0


@click.command()
@json_option
@click.option("--all", "everything", is_flag=True, help="Include details for troubleshooting.")
@click.option(
    "--watch",
    is_flag=True,
    help="Show a live display until Ctrl-C. Without a terminal, print a report every second.",
)
@click.option("--page", is_flag=True, help="Print the secret link to the node's control page.")
@click.option(
    "--peer",
    metavar="MULTIADDR",
    help="Query a remote node as a non-member; needs no local node.",
)
@click.option(
    "--join",
    metavar="INVITE",
    help="Invite to the remote node's run, to see details of a private run. Requires --peer.",
)
@node_options
def command(
    *,
    as_json: bool,
    everything: bool,
    watch: bool,
    peer: str | None,
    join: str | None,
    node: ChosenNode,
    page: bool = False,
) -> int:
    """Show a node's training progress and health.

    Shows the loss, the final score on conversations, generated samples, the members and their
    contributions, the latest amendment and any problems. --all adds services, resources and addresses. --watch reconnects if the node restarts.

    Exits with code 0 if the node is healthy, 3 if it is not running and 4 if it is unhealthy.
    """
    if page:
        if everything or watch or peer or join:
            raise click.UsageError("--page conflicts with --all, --watch, --peer and --join")
        return _show_page_link(node, as_json=as_json)
    if peer is not None:
        return _show_peer(peer, join, as_json=as_json)
    if join is not None:
        raise click.UsageError("--join requires --peer; the local node needs no invite")
    if watch and not as_json and sys.stdout.isatty():
        return _watch(lambda: node.connect())
    with _connect(node) as client:
        while True:
            report = client.status()
            _show(report, as_json=as_json, everything=everything)
            if not watch:
                return exit_codes.OK if report["healthy"] else exit_codes.UNHEALTHY
            time.sleep(_WATCH_S)


def _connect(node: ChosenNode) -> ControlClient:
    try:
        return node.connect()
    except NotRunningError as error:
        from murmura.node.stored.catalogue import with_stored_runs

        raise with_stored_runs(error, node.paths()) from error


def _show_page_link(node: ChosenNode, *, as_json: bool) -> int:
    with _connect(node) as client:
        answer = client.call("page")
    if as_json:
        print_json(answer)
    else:
        click.echo(answer["link"])
    return exit_codes.OK


def _watch(connect_to_node: Callable[[], ControlClient]) -> int:
    """Draw until Ctrl-C. Each refresh reconnects, since the daemon may have restarted."""
    from murmura.node.commands.cli.watch import watch

    def ask() -> NodeStatus:
        with connect_to_node() as client:
            report = client.status()
            with suppress(ControlError):  # older daemons have no history
                report["history"] = client.call("history")
        return report

    return watch(ask)


def _show(report: NodeStatus, *, as_json: bool, everything: bool) -> None:
    if as_json:
        print_json(report)
        return
    from murmura.node.commands.cli.render import status_lines

    for line in status_lines(report, everything=everything):
        click.echo(line)


def _show_peer(address: str, invite: str | None, *, as_json: bool) -> int:
    _refuse_wrong_address(address)
    report = status_of(address, invite=invite)
    if as_json:
        print_json(report)
        return exit_codes.OK
    if report.get("state"):
        report["state"] = remote_activity(report)
    if role := report.get("role"):
        report["role"] = role_text(role)
    readable = {**report, "contributions": contributions_text(report.get("contributions")) or None}
    facts = {k: v for k, v in readable.items() if v is not None and k != "schema_version"}
    if not facts:
        click.echo("the node is up; its run is private, so pass --join INVITE for details")
    width = max(map(len, facts), default=0)
    for key, value in facts.items():
        click.echo(f"{key:<{width}}  {shown(str(value))}")
    return exit_codes.OK


def _refuse_wrong_address(address: str) -> None:
    from murmura.protocols.network.invite import dial_problem

    problem = dial_problem(address)
    if problem is not None:
        raise click.UsageError(f"--peer: {problem}")

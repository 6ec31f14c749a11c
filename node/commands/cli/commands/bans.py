"""`murmura bans`."""

from __future__ import annotations

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import json_option, node_options, print_json
from murmura.protocols.shown import shown


@click.command()
@json_option
@node_options
def command(*, as_json: bool, node: ChosenNode) -> None:
    """List banned peers, with the reason and expiry of each ban.

    This node neither contacts nor answers a banned peer.
    """
    with node.connect() as client:
        answer = client.call("bans")
    if as_json:
        print_json(answer)
        return
    by_owner = answer.get("banned_by_owner", ())
    if not (answer["bans"] or by_owner):
        click.echo("no banned peers")
    for ban in answer["bans"]:
        why = shown(ban["reason"]) or "banned manually"
        click.echo(f"{_who(ban)} until {ban['until']}: {why}")
    for ban in by_owner:
        click.echo(f"{_who(ban)}: banned on every node by the run's owner")


def _who(ban: dict[str, str]) -> str:
    return ban["peer_id"] + (f" ({shown(ban['name'])})" if ban["name"] else "")

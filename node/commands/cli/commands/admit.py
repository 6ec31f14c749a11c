"""`murmura admit`."""

from __future__ import annotations

from typing import Any

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import json_option, node_options, print_json
from murmura.node.machine.host.hints import complete_hints
from murmura.protocols.shown import shown


@click.command()
@click.argument("peer", default="")
@click.option("--remove", is_flag=True, help="Remove PEER from the allowlist.")
@json_option
@node_options
def command(*, peer: str, remove: bool, as_json: bool, node: ChosenNode) -> None:
    """Add PEER to the run's allowlist.

    Without PEER, list the owner, the admitted peers ("guest") and those waiting for admission
    ("knocking"). PEER is a peer ID or its last eight characters.

    Only the owner named in the run file can edit the allowlist. Create such a run with `murmura
    new TEXT --guests`.
    """
    if remove and not peer:
        raise click.UsageError("--remove needs a PEER")
    with node.connect() as client:
        answer = client.call("admit", peer=peer, remove=remove) if peer else client.call("guests")
    if as_json:
        print_json(answer)
    elif peer:
        click.echo(f"{'removed' if remove else 'admitted'}: {answer['peer_id']}")
    elif answer.get("amended"):
        click.echo(complete_hints("`murmura amend` shows and changes this run's allowlist"))
        _list("knocking", answer["knocking"])
    elif answer["owner"] is None:
        click.echo("this run has no allowlist: anyone with an invite can join")
    else:
        click.echo(f"owner     {answer['owner']}")
        _list("guest", answer["guests"])
        _list("knocking", answer["knocking"])


def _list(title: str, peers: list[dict[str, Any]]) -> None:
    for peer in peers:
        name = f" ({shown(peer['name'])})" if peer["name"] else ""
        click.echo(f"{title:<9} {peer['peer_id']}{name}")

"""`murmura pardon`."""

from __future__ import annotations

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import json_option, node_options, print_json
from murmura.node.machine.host.hints import complete_hints


@click.command()
@click.argument("peer")
@json_option
@node_options
def command(*, peer: str, as_json: bool, node: ChosenNode) -> None:
    """Unban PEER, and ignore any evidence against it for 30 days.

    `murmura unban` and `murmura pardon` are the same command.
    """
    with node.connect() as client:
        answer = client.call("pardon", peer=peer)
    if as_json:
        print_json(answer)
    elif answer.get("banned_by_owner"):
        click.echo(
            f"{answer['peer_id']} stays banned by the run's owner, who can lift that with"
            f" {complete_hints('`murmura amend --unban PEER`')}"
        )
    elif answer["was_banned"]:
        click.echo(f"unbanned {answer['peer_id']}")
    else:
        click.echo(f"{answer['peer_id']} was not banned")

"""`murmura ban`."""

from __future__ import annotations

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.commands.pause import seconds_of
from murmura.node.commands.cli.options import json_option, node_options, print_json


@click.command()
@click.argument("peer")
@click.option(
    "--for", "span", metavar="DURATION", help="Length of the ban, e.g. 2h or 7d. [default: 30d]"
)
@click.option("--reason", default="", help="Reason to show in `murmura bans`.")
@json_option
@node_options
def command(*, peer: str, span: str | None, reason: str, as_json: bool, node: ChosenNode) -> None:
    """Ban PEER: disconnect it and ignore its messages.

    The ban applies to this node only: other members still average with PEER. The run's owner
    removes it everywhere with `murmura amend --ban PEER`.

    PEER is an ID from `murmura peers`, or the name or last eight characters shown by
    `murmura status`.
    """
    try:
        params = {} if span is None else {"for_s": seconds_of(span)}
    except ValueError as error:
        raise click.UsageError(f"--for: {error}") from error
    with node.connect() as client:
        answer = client.call("ban", peer=peer, reason=reason, **params)
    if as_json:
        print_json(answer)
    else:
        click.echo(f"banned {answer['peer_id']}")

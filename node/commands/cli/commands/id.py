"""`murmura id`."""

from __future__ import annotations

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import json_option, node_options, print_json


@click.command()
@json_option
@node_options
def command(*, as_json: bool, node: ChosenNode) -> None:
    """Print the running node's peer ID and the addresses at which peers can reach it."""
    with node.connect() as client:
        answer = client.call("id")
    if as_json:
        print_json(answer)
        return
    click.echo(answer["peer_id"])
    for address in answer["addresses"]:
        click.echo(address)

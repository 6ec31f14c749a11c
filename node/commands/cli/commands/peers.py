"""`murmura peers`."""

from __future__ import annotations

from typing import Any

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import json_option, node_options, print_json
from murmura.node.machine.host.hints import complete_hints
from murmura.protocols.shown import shown


@click.command()
@json_option
@node_options
def command(*, as_json: bool, node: ChosenNode) -> None:
    """List connected peers and their details."""
    with node.connect() as client:
        answer = client.call("peers")
    if as_json:
        print_json(answer)
        return
    peers = answer["peers"]
    if not peers:
        click.echo(complete_hints("no peers; see `murmura status` for the reason"))
        return
    columns = list(dict.fromkeys(key for peer in peers for key in peer))
    widths = {
        key: max(len(key), *(len(shown(_cell(peer, key))) for peer in peers)) for key in columns
    }
    click.echo("  ".join(key.ljust(widths[key]) for key in columns).rstrip())
    for peer in peers:
        click.echo(
            "  ".join(shown(_cell(peer, key)).ljust(widths[key]) for key in columns).rstrip()
        )


def _cell(peer: dict[str, Any], key: str) -> str:
    value = peer.get(key)
    return "-" if value is None else str(value)

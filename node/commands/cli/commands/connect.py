"""`murmura connect`."""

from __future__ import annotations

from typing import Final

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import json_option, node_options, print_json
from murmura.protocols.network.codes import compacted

_ANSWER_S: Final = 90.0


@click.command()
@click.argument("code", nargs=-1, required=True, metavar="CODE")
@json_option
@node_options
def command(*, code: tuple[str, ...], as_json: bool, node: ChosenNode) -> None:
    """Connect to a joining node that cannot reach this one.

    CODE is the reply code which that node prints. Both nodes must be running, and dial each other
    for up to 40 seconds. See `murmura help connecting`.
    """
    with node.connect() as client:
        answer = client.call("connect", timeout_s=_ANSWER_S, code=compacted("".join(code)))
    if as_json:
        print_json(answer)
    else:
        click.echo(f"connected to {answer['peer_id']}")

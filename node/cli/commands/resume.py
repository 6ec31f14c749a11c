"""`murmura resume`."""

from __future__ import annotations

import click

from murmura.node import exit_codes
from murmura.node.cli.chosen_node import ChosenNode
from murmura.node.cli.options import json_option, node_options, print_json


@click.command()
@click.option(
    "--force",
    is_flag=True,
    help="Instead, make a stalled pipeline continue without its missing members, even if the rest"
    " have no quorum. Use it on one node, and only if they are gone for good.",
)
@json_option
@node_options
def command(*, as_json: bool, node: ChosenNode, force: bool = False) -> int:
    """Resume a paused node. It rejoins the run and trains when its schedule allows."""
    with node.connect() as client:
        answer = client.call("stop_waiting" if force else "resume")
    if as_json:
        print_json(answer)
    elif force:
        click.echo("no longer waiting: training continues once every stage has a host")
    elif answer["paused"]:
        click.echo(f"still paused: {answer['reason']}")
    elif answer.get("delay"):
        click.echo(f"not resumed yet: {answer['delay']}")
    else:
        click.echo("resumed" if answer["was_paused"] else "the node was not paused")
    return exit_codes.OK

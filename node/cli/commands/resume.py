"""`murmura resume`."""

from __future__ import annotations

import click

from murmura.node import exit_codes
from murmura.node.cli.chosen_node import ChosenNode
from murmura.node.cli.options import json_option, node_options, print_json


@click.command()
@json_option
@node_options
def command(*, as_json: bool, node: ChosenNode) -> int:
    """Resume a paused node. It rejoins the run and trains when its schedule allows."""
    with node.connect() as client:
        answer = client.call("resume")
    if as_json:
        print_json(answer)
    elif answer["paused"]:
        click.echo(f"still paused: {answer['reason']}")
    elif answer.get("delay"):
        click.echo(f"not resumed yet: {answer['delay']}")
    else:
        click.echo("resumed" if answer["was_paused"] else "the node was not paused")
    return exit_codes.OK

"""`murmura resume`."""

from __future__ import annotations

from typing import Final

import click

from murmura.node import exit_codes
from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import json_option, node_options, print_json, print_note
from murmura.protocols.shown import shown

_SILENCE_S: Final = 60.0


@click.command()
@click.option(
    "--now", is_flag=True, help="Train outside the scheduled hours, until they next begin."
)
@click.option(
    "--force",
    is_flag=True,
    help="Instead, make a stalled run continue without its missing members: a pipeline without a"
    " quorum, a moe run from backups or initial weights, or a collective run from its reserve."
    " Use it on one node, and only if they are gone for good."
    " A pipeline needs about a minute. In one that an audit has halted, it dismisses the accusation.",
)
@json_option
@node_options
def command(*, as_json: bool, node: ChosenNode, force: bool = False, now: bool = False) -> int:
    """Resume a paused node. It rejoins the run and trains when its schedule allows."""
    if force and now:
        raise click.UsageError("pass only one of --force and --now")
    with node.connect() as client:
        if force:
            answer = client.call_patiently("stop_waiting", silence_s=_SILENCE_S)
        else:
            answer = client.call("train_now" if now else "resume")
    if as_json:
        print_json(answer)
    elif force:
        lost = answer.get("lost") or "training continues once every stage has a host"
        click.echo(f"no longer waiting: {shown(lost)}")
    elif answer["paused"]:
        click.echo(f"still paused: {answer['reason']}")
        if answer.get("outside_hours") and not answer["hours_waived"]:
            print_note("`murmura resume --now` trains outside these hours")
    elif answer.get("delay"):
        click.echo(f"not resumed yet: {answer['delay']}")
    else:
        click.echo("resumed" if answer["was_paused"] else "the node was not paused")
    return exit_codes.OK

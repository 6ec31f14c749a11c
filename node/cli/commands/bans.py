"""`murmura bans`."""

from __future__ import annotations

import click

from murmura.node.cli.options import connect, json_option, node_options, print_json
from murmura.protocols.shown import shown


@click.command()
@json_option
@node_options
def command(
    *, as_json: bool, state_dir: str | None, runtime_dir: str | None, config_file: str | None
) -> None:
    """List the peers that this node does not hear: neither called nor answered, whatever they say."""
    with connect(state_dir, runtime_dir, config_file) as client:
        answer = client.call("bans")
    if as_json:
        print_json(answer)
        return
    if not answer["bans"]:
        click.echo("nobody is banned")
    for ban in answer["bans"]:
        name = f" ({shown(ban['name'])})" if ban["name"] else ""
        why = shown(ban["reason"]) or "by hand"
        click.echo(f"{ban['peer_id']}{name} until {ban['until']}: {why}")

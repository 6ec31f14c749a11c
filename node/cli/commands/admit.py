"""`murmura admit`."""

from __future__ import annotations

from typing import Any

import click

from murmura.node.cli.options import connect, json_option, node_options, print_json
from murmura.protocols.shown import shown


@click.command()
@click.argument("peer", default="")
@click.option("--remove", is_flag=True, help="Let PEER in no more.")
@json_option
@node_options
def command(
    *,
    peer: str,
    remove: bool,
    as_json: bool,
    state_dir: str | None,
    runtime_dir: str | None,
    config_file: str | None,
) -> None:
    """Let PEER into a run that is for certain people; without PEER, list them, and who would like to take part.

    Only the owner's node can, which the run file names: `murmura new TEXT --guests` writes such a file. PEER is an id, or its
    last eight characters.
    """
    if remove and not peer:
        raise click.UsageError("--remove needs a PEER")
    with connect(state_dir, runtime_dir, config_file) as client:
        answer = client.call("admit", peer=peer, remove=remove) if peer else client.call("guests")
    if as_json:
        print_json(answer)
    elif peer:
        click.echo(f"{'let in no more' if remove else 'let in'}: {answer['peer_id']}")
    elif answer["owner"] is None:
        click.echo("whoever has an invite may take part")
    else:
        click.echo(f"owner     {answer['owner']}")
        _list("guest", answer["guests"])
        _list("knocking", answer["knocking"])


def _list(title: str, peers: list[dict[str, Any]]) -> None:
    for peer in peers:
        name = f" ({shown(peer['name'])})" if peer["name"] else ""
        click.echo(f"{title:<9} {peer['peer_id']}{name}")

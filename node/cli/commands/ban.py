"""`murmura ban`."""

from __future__ import annotations

import click

from murmura.node.cli.commands.pause import seconds_of
from murmura.node.cli.options import connect, json_option, node_options, print_json


@click.command()
@click.argument("peer")
@click.option("--for", "span", metavar="TIME", help="End by itself after 2h, 7d; else after 30d.")
@click.option("--reason", default="", help="For `murmura bans`.")
@json_option
@node_options
def command(
    *,
    peer: str,
    span: str | None,
    reason: str,
    as_json: bool,
    state_dir: str | None,
    runtime_dir: str | None,
    config_file: str | None,
) -> None:
    """Hang up on PEER, and do not hear it any more; what others do is theirs to decide.

    PEER is an id of `murmura peers`, or the name or the last eight characters that `murmura status` shows.
    """
    try:
        params = {} if span is None else {"for_s": seconds_of(span)}
    except ValueError as error:
        raise click.UsageError(f"--for: {error}") from error
    with connect(state_dir, runtime_dir, config_file) as client:
        answer = client.call("ban", peer=peer, reason=reason, **params)
    if as_json:
        print_json(answer)
    else:
        click.echo(f"banned {answer['peer_id']}")

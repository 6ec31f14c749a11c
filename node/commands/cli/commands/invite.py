"""`murmura invite`."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Any

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import json_option, node_options, print_json
from murmura.node.commands.doctor.from_outside import only_at_home
from murmura.protocols.network.addresses import host_of, is_loopback, is_public


@click.command()
@click.option(
    "--new",
    "run_file",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="Create an invite to this run file, for nodes that start together.",
)
@json_option
@node_options
def command(*, run_file: Path | None = None, as_json: bool, node: ChosenNode) -> None:
    """Print an invite to this node's run.

    Anyone who has it can join with `murmura join INVITE`. If the run does not share its
    data, they also pass their own copy; the complete command is printed on stderr.
    """
    if run_file is not None:
        invite = _new_invite(run_file)
        if as_json:
            print_json({"invite": invite, "secret": True, "addresses": []})
        else:
            click.echo(invite)
        return
    with node.connect() as client:
        answer = client.call("invite")
    if as_json:
        print_json(answer)
        return
    click.echo(answer["invite"])
    join = answer["join_command"]
    # stderr may be a log, so a private run's key is not repeated there.
    join = join.replace(answer["invite"], "INVITE") if answer["secret"] else join
    click.echo(f"To join: {join}", err=True)
    if note := answer.get("note"):
        click.echo(f"{note[0].upper()}{note[1:]}.", err=True)
    if answer["secret"]:
        click.echo(
            "This run is private: the invite contains its key. Treat it like a password.", err=True
        )
    if relay := answer.get("relay_addresses"):
        click.echo(f"Members meet at the relay {relay[0]}.", err=True)
    elif all(map(is_loopback, answer["addresses"])):
        click.echo(
            "The invite has loopback addresses only, so it works only on this machine; see `murmura run --listen` and `murmura run --announce`.",
            err=True,
        )
    elif answer.get("reach") == "with a reply":
        click.echo(
            "A machine on another network then prints a code for `murmura connect CODE`.", err=True
        )
    elif only_at_home(answer["addresses"]):
        overlay = answer.get("overlay_addresses")
        also = f" and on the overlay network of {host_of(overlay[0])}" if overlay else ""
        click.echo(
            f"{_limitation(answer['addresses'])} only on this local network{also}."
            f" For machines elsewhere, {_next_step(answer)}.",
            err=True,
        )


def _new_invite(run_file: Path) -> str:
    """Return an invite with a new key and no address. Raises ConfigError."""
    from murmura.node.stored.run_file.reading import read_run_file
    from murmura.protocols.network.invite import RUN_KEY_BYTES, Invite

    run = read_run_file(run_file.expanduser())
    return Invite(run=run.run_id, run_key=secrets.token_bytes(RUN_KEY_BYTES)).to_text()


def _next_step(answer: dict[str, Any]) -> str:
    if answer.get("internet") is False:
        return "use `murmura config set internet true`, which allows STUN and a port mapping"
    return "use a relay, Tailscale or WireGuard (see `murmura help connecting`)"


def _limitation(addresses: list[str]) -> str:
    if any(map(is_public, addresses)):
        return (
            "Routers usually block the invite's public addresses (IPv6 or UDP). Unless you enter the"
            " joining node's reply code with `murmura connect CODE`, it may work"
        )
    return "The invite has private addresses only, so it works"

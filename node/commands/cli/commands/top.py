"""`murmura top`: the public status of many nodes in one table."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Final, TypeAlias

import click

from murmura.node import exit_codes
from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import json_option, node_options, print_json
from murmura.node.commands.cli.render import fact_lines
from murmura.node.commands.node_table import fitted_table, plain_lines
from murmura.node.errors import NotRunningError
from murmura.node.machine.light.ask import Asker
from murmura.node.stored.status_view.remote import rows_of
from murmura.node.stored.status_view.roster import Roster
from murmura.node.stored.status_view.view import view_of
from murmura.protocols.ids import PeerID
from murmura.protocols.network.invite import check_address, dial_problem
from murmura.protocols.shown import shown
from murmura.protocols.status.remote import TopRow

if TYPE_CHECKING:
    from rich.console import Group

PEERS_MAX: Final = 256

_Round: TypeAlias = tuple[list[TopRow], Roster | None]
"""The nodes' answers. Only a local node has a roster."""


@click.command()
@click.argument("peers", nargs=-1, metavar="[PEER]...")
@click.option("--join", metavar="INVITE", help="Invite to the nodes' run, if it is private.")
@click.option(
    "--every",
    default=5.0,
    type=click.FloatRange(1.0, 3600.0),
    metavar="SECONDS",
    show_default=True,
    help="Refresh interval.",
)
@click.option("--once", is_flag=True, help="Print the table once and exit.")
@json_option
@node_options
def command(
    *,
    peers: tuple[str, ...],
    join: str | None,
    every: float,
    once: bool,
    as_json: bool,
    node: ChosenNode,
) -> int:
    """Monitor the members of this node's run, or each PEER, in a live table until Ctrl-C.

    A PEER is a multiaddr, as printed by `murmura id`, and needs no local node. With only --join,
    the table has the nodes that the invite names. Exits with code 0 if all nodes responded or have
    left the run, and 69 otherwise.
    """
    if join and not peers:
        peers = _invite_addresses(join)
    if len(peers) > PEERS_MAX:
        raise click.UsageError(f"at most {PEERS_MAX} nodes")
    for peer in peers:
        problem = dial_problem(peer)
        if problem is not None:
            raise click.UsageError(f"{shown(peer)}: {problem}")
    with ExitStack() as stack:
        ask: Callable[[], _Round] = partial(_members, node)
        if peers:
            ask = partial(_peers, stack.enter_context(Asker(peers, invite=join)))
        if once or as_json or not sys.stdout.isatty():
            return _print_once(*ask(), as_json=as_json)
        return _live(ask, every)


def _peers(asker: Asker) -> _Round:
    return asker.round(), None


def _members(node: ChosenNode) -> _Round:
    try:
        with node.connect() as client:
            return list(client.call("members")), view_of(client.call("status")).roster
    except NotRunningError as error:
        hint = "start it with `murmura run`, or pass addresses or --join INVITE"
        raise NotRunningError("no node is running", hint) from error


def _invite_addresses(text: str) -> tuple[str, ...]:
    """Return the first address of each node, which is the likeliest to be reachable."""
    from murmura.node.machine.light.question import read_invite

    first: dict[PeerID, str] = {}
    for address in read_invite(text).addresses:
        if dial_problem(address) is None:
            first.setdefault(check_address(address), address)
    if not first:
        raise click.UsageError("this invite names no address: pass one from `murmura id`")
    return tuple(first.values())


def _print_once(rows: Sequence[TopRow], roster: Roster | None, *, as_json: bool) -> int:
    if as_json:
        print_json({"schema_version": 1, "nodes": rows, "roster": roster and asdict(roster)})
    else:
        for line in table_lines(rows, {}, roster):
            click.echo(line)
    left = {row.address for row in rows_of(rows, roster) if row.has_left}
    answered = all(row["status"] is not None or row["address"] in left for row in rows)
    return exit_codes.OK if answered else exit_codes.UNAVAILABLE


def _live(ask: Callable[[], _Round], every_s: float) -> int:
    from rich.live import Live

    speed = Speed()
    rows: list[TopRow] = []
    roster = None
    with Live(screen=True, auto_refresh=False) as live:
        while True:
            began_s = time.monotonic()
            try:
                rows, roster = ask()
            except NotRunningError as error:  # it restarts for a pause or an amendment
                if not rows:
                    raise
                rows = [{**rows[0], "status": None, "problem": error.reason}]
                roster = None
            screen = live_table(rows, speed.saw(rows, began_s), *live.console.size, roster=roster)
            live.update(screen, refresh=True)
            time.sleep(max(0.0, began_s + every_s - time.monotonic()))


class Speed:
    """Estimates each node's steps per minute from its reports. Resets if the step decreases."""

    def __init__(self) -> None:
        self._first: dict[str, tuple[float, int]] = {}

    def saw(self, rows: Sequence[TopRow], now_s: float) -> dict[str, float]:
        """Record a round of reports, and return the known speeds by address."""
        found = {}
        for row in rows:
            step = row["status"]["step"] if row["status"] else None
            if step is None:
                continue
            then_s, before = self._first.setdefault(row["address"], (now_s, step))
            if step < before:
                self._first[row["address"]] = (now_s, step)
            elif now_s > then_s:
                found[row["address"]] = 60 * (step - before) / (now_s - then_s)
        return found


def table_lines(
    rows: Sequence[TopRow], speeds: dict[str, float], roster: Roster | None = None
) -> list[str]:
    """Return the table as plain lines. Speeds need more than one round."""
    return plain_lines(rows_of(rows, roster), speeds, roster) + _outlook(roster)


def live_table(
    rows: Sequence[TopRow],
    speeds: dict[str, float],
    width: int,
    height: int,
    *,
    roster: Roster | None = None,
) -> Group:
    """Return a screen of this size, with the run's outlook."""
    views = rows_of(rows, roster)
    return fitted_table(views, speeds, roster, _outlook(roster), width=width, height=height)


def _outlook(roster: Roster | None) -> list[str]:
    return list(fact_lines(roster.outlook)) if roster else []

"""`murmura top`: the public status of many nodes in one table."""

from __future__ import annotations

import sys
import time
from collections import Counter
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
from murmura.node.errors import NotRunningError
from murmura.node.machine.light.ask import Asker
from murmura.node.stored.status_view.remote import NodeRow, rows_of
from murmura.node.stored.status_view.roster import Roster
from murmura.node.stored.status_view.view import view_of
from murmura.protocols.ids import PeerID
from murmura.protocols.network.invite import check_address, dial_problem
from murmura.protocols.shown import duration, shown
from murmura.protocols.status.remote import TopRow

if TYPE_CHECKING:
    from rich.console import Group

PEERS_MAX: Final = 256
_COLUMNS: Final = ("node", "state", "for", "run", "mode", "role", "step", "steps/min", "peers")
_NUMBERS: Final = ("step", "steps/min", "peers", "accepted", "work")
_ORDER: Final = {"active": 1, "helping": 2, "spare": 2}
"""On a full screen, all other states come first."""
_FRAME_LINES: Final = 3
_WIDE: Final = 100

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
    views = rows_of(rows, roster)
    lines = _grid(views, speeds, roster)
    if not (speeds or roster):
        speed = _COLUMNS.index("steps/min")
        lines = [(*line[:speed], *line[speed + 1 :]) for line in lines]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return (
        [
            "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
            for line in lines
        ]
        + _problems(views)
        + _outlook(roster)
    )


def live_table(
    rows: Sequence[TopRow],
    speeds: dict[str, float],
    width: int,
    height: int,
    *,
    roster: Roster | None = None,
) -> Group:
    """Return a screen of this size. If not all nodes fit, those that need attention do."""
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    def line(text: str, style: str = "") -> Text:
        """Strings from nodes are never parsed as markup."""
        return Text(text, style, no_wrap=True, overflow="ellipsis")

    views = rows_of(rows, roster)
    header, *grid = _grid(views, speeds, roster)
    nodes = [dict(zip(header, cells, strict=True)) for cells in grid]
    answered = [node for node, view in zip(nodes, views, strict=True) if view.responds]
    silent = [(node, view) for node, view in zip(nodes, views, strict=True) if not view.responds]
    silent.sort(key=lambda pair: pair[1].has_left)
    common = [key for key in ("run", "mode") if len({node[key] for node in answered}) == 1]
    states = Counter(node["state"] for node in answered).most_common()
    title = (
        f"{len(answered)} of {sum(not view.has_left for view in views)} nodes responding",
        ", ".join(f"{count} {state}" for state, count in states),
        " ".join(answered[0][key] for key in common).strip(),
    )
    problems = _problems(views)[: height // 4]
    room = max(1, height - _FRAME_LINES - len(problems) - len(_outlook(roster)))
    if len(nodes) > room:
        answered[1:] = sorted(answered[1:], key=lambda node: _ORDER.get(node["state"], 0))
    silent = silent[: max(room // 2, room - len(answered))]
    answered = answered[: room - len(silent)]

    table = Table(box=None, padding=(0, 1, 0, 0), expand=True)
    omitted = common if width >= _WIDE else [*common, "for"]
    columns = [key for key in header if key not in omitted]
    for key in columns:
        is_number = key in _NUMBERS or key.endswith("/s")
        table.add_column(line(key), justify="right" if is_number else "left", no_wrap=is_number)
    for node in answered:
        table.add_row(*(line(node[key]) for key in columns))
    notes = [line(_silence(view), "dim" if view.has_left else "red") for _, view in silent]
    notes += [line(problem, "yellow") for problem in problems]
    if hidden := len(nodes) - len(answered) - len(silent):
        notes.append(line(f"{hidden} more; --once lists them", "dim"))
    notes += map(line, _outlook(roster))
    return Group(line("; ".join(filter(None, title)), "bold"), table, *notes)


def _grid(
    rows: Sequence[NodeRow], speeds: dict[str, float], roster: Roster | None
) -> list[tuple[str, ...]]:
    """Return the header and a line for each node. The roster has each member's own speed."""
    if roster:
        header = tuple(f"{roster.unit}/s" if key == "steps/min" else key for key in _COLUMNS)
        lines = [_cells(row, row.speed) for row in rows]
    else:
        header = _COLUMNS
        shown_speeds = {address: f"{speed:.1f}" for address, speed in speeds.items()}
        lines = [_cells(row, shown_speeds.get(row.address)) for row in rows]
    if not any(row.work for row in rows):
        return [header, *lines]
    return [
        (*header, "work" if roster else "accepted"),
        *((*line, row.work or "-") for line, row in zip(lines, rows, strict=True)),
    ]


def _cells(row: NodeRow, speed: str | None) -> tuple[str, ...]:
    values = (
        row.name,
        row.activity,
        None if row.seconds is None else duration(row.seconds),
        row.run_name,
        row.mode,
        row.role,
        row.step,
        speed,
        row.peers,
    )
    unknown = "-" if row.has_details else ""
    return tuple(unknown if value in (None, "") else str(value) for value in values)


def _silence(row: NodeRow) -> str:
    return f"{row.name} {row.activity}" + (f"; {row.work}" if row.work else "")


def _outlook(roster: Roster | None) -> list[str]:
    return list(fact_lines(roster.outlook)) if roster else []


def _problems(rows: Sequence[NodeRow]) -> list[str]:
    return [f"{row.name} reports: {row.problem}" for row in rows if row.problem]

"""The table of nodes that `murmura top` and the demo show. Imports rich lazily."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from murmura.node.stored.status_view.remote import NodeRow
from murmura.node.stored.status_view.roster import Roster
from murmura.protocols.shown import duration

if TYPE_CHECKING:
    from rich.console import Group

_COLUMNS: Final = ("node", "state", "for", "run", "mode", "role", "step", "steps/min", "peers")
_NUMBERS: Final = ("step", "steps/min", "peers", "accepted", "work")
_ORDER: Final = {"active": 1, "helping": 2, "spare": 2}
"""On a full screen, all other states come first."""
_FRAME_LINES: Final = 3
_WIDE: Final = 100


def plain_lines(
    views: Sequence[NodeRow], speeds: dict[str, float], roster: Roster | None
) -> list[str]:
    """Return the table as plain lines. Speeds need more than one round."""
    lines = _grid(views, speeds, roster)
    if not (speeds or roster):
        speed = _COLUMNS.index("steps/min")
        lines = [(*line[:speed], *line[speed + 1 :]) for line in lines]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return [
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in lines
    ] + _problems(views)


def fitted_table(
    views: Sequence[NodeRow],
    speeds: dict[str, float],
    roster: Roster | None,
    footer: Sequence[str],
    *,
    width: int,
    height: int,
) -> Group:
    """Return a screen of this size. If not all nodes fit, those that need attention do."""
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    def line(text: str, style: str = "") -> Text:
        """Strings from nodes are never parsed as markup."""
        return Text(text, style, no_wrap=True, overflow="ellipsis")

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
    room = max(1, height - _FRAME_LINES - len(problems) - len(footer))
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
        notes.append(line(f"{hidden} more; `murmura top --once` lists them", "dim"))
    notes += map(line, footer)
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


def _problems(rows: Sequence[NodeRow]) -> list[str]:
    return [f"{row.name} reports: {row.problem}" for row in rows if row.problem]

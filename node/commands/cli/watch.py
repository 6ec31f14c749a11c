"""`murmura status --watch`: a live screen with the mode's view of the swarm.

It polls every second. If the daemon dies, the last view stays, with the downtime, until it returns.
rich redraws on each poll, which also handles resizes. Peer names are never treated as markup.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from statistics import fmean
from typing import Final

from rich import box
from rich.columns import Columns
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from murmura.node.commands.cli.heat import heat_lines
from murmura.node.commands.cli.render import (
    COLOURS,
    fact_lines,
    notice_text,
    resources_line,
    service_lines,
)
from murmura.node.errors import NodeError
from murmura.node.machine.host.hints import complete_hints
from murmura.node.stored.status_view.activity import role_text
from murmura.node.stored.status_view.facts import Fact
from murmura.node.stored.status_view.figures import text_if_known
from murmura.node.stored.status_view.notices import abridged
from murmura.node.stored.status_view.roster import roster_facts
from murmura.node.stored.status_view.sections import section_of
from murmura.node.stored.status_view.view import StatusView, view_of
from murmura.protocols.shown import duration, listed, shown_all
from murmura.protocols.status.mode import ModeSection
from murmura.protocols.status.node import NodeStatus, Sections

TURN_S: Final = 1.0
SEEN_MAX: Final = 600
"""The number of polls that the curves cover."""
_BARS: Final = " ▁▂▃▄▅▆▇█"
_ROWS_MAX: Final = 12
_NOTICES_MAX: Final = 2

Ask = Callable[[], NodeStatus]
Draw = Callable[[StatusView, Sections], RenderableType]


class Watched:
    """The observations of one node so far, which `screen` renders. No I/O."""

    def __init__(self) -> None:
        self.report: NodeStatus | None = None
        self._view: StatusView | None = None
        self.gone = ""
        """Why the node does not answer, empty while it does."""
        self._gone_s = 0.0
        self._loss: deque[float] = deque(maxlen=SEEN_MAX)
        self._rate: deque[float] = deque(maxlen=SEEN_MAX)
        self._rate_name = ""

    def saw(self, report: NodeStatus) -> None:
        """Record a status response."""
        self.report = shown_all(report)
        self._view = view_of(report)
        self.gone = ""
        self._rate_name = "samples per second"
        if (history := report.get("history")) is None:
            section = section_of(report)
            losses, rates = [section.get("loss")], [section.get("samples_per_second")]
        else:  # the daemon's history covers the whole run, so it replaces ours
            self._loss.clear()
            self._rate.clear()
            losses, rates = history["loss"], history["samples_per_second"]
            if any(run_rates := history.get("run_samples_per_second", [])):
                self._rate_name = "whole run samples/s"
                rates = run_rates
        for values, seen in ((losses, self._loss), (rates, self._rate)):
            seen.extend(v for v in values if isinstance(v, int | float) and math.isfinite(v))

    def missed(self, reason: str, now_s: float) -> None:
        """Record that the node did not respond."""
        self._gone_s = self._gone_s if self.gone else now_s
        self.gone = reason

    def screen(self, width: int, now_s: float) -> RenderableType:
        """Render the view for a window of this width."""
        parts: list[RenderableType] = []
        if self.gone:
            since = duration(now_s - self._gone_s)
            parts.append(Text(f"no answer for {since}: {self.gone}", style="bold red"))
        report = self.report
        view = self._view
        if report is None or view is None:
            return Group(*parts, Text("waiting for the node; Ctrl-C ends this"))
        section = section_of(report)
        curve_width = max(10, width - 35)
        if draw := _MAPS.get(view.mode):
            swarm = draw(view, report["services"])
        else:  # a mode without a picture shows the values that it declares
            lines = service_lines(view.mode, section) if section else ()
            swarm = Group(*map(Text, lines), _members(view, report["services"]))
        footer = [resources_line(report["resources"], report["limits"])]
        footer += [f"address    {address}" for address in report["node"]["addresses"][:1]]
        return Group(
            *parts,
            *_heading(view),
            _tiles(view, section),
            _curve("loss", self._loss, curve_width),
            _curve(self._rate_name, self._rate, curve_width),
            *_facts(view),
            Panel(swarm, title="swarm", box=box.ROUNDED),
            *(Text(line, "dim", overflow="ellipsis", no_wrap=True) for line in footer),
        )


def watch(ask: Ask, console: Console | None = None) -> int:
    """Draw until Ctrl-C.

    Args:
      ask: returns the node's status; raises NodeError when it does not answer.
    """
    watched = Watched()
    console = console or Console()
    with Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            now_s = time.monotonic()
            try:
                watched.saw(ask())
            except NodeError as error:
                watched.missed(error.reason, now_s)
            live.update(watched.screen(console.width, now_s), refresh=True)
            time.sleep(TURN_S)


def sparkline(values: Sequence[float], width: int) -> str:
    """Return the values as at most `width` bars, scaled between their minimum and maximum."""
    values = list(values)  # a deque cannot be sliced
    if len(values) > width:
        ends = [round(index * len(values) / width) for index in range(width + 1)]
        values = [fmean(values[start:end]) for start, end in pairwise(ends)]
    if not values:
        return ""
    low, high = min(values), max(values)
    span = (high - low) or 1.0
    return "".join(_BARS[1 + round((value - low) / span * (len(_BARS) - 2))] for value in values)


def _heading(view: StatusView) -> Iterator[Text]:
    activity = view.activity
    yield Text.assemble(
        (view.run_name, "bold"),
        f"  {view.mode} {view.run_id}  ",
        (
            "finished  " if activity.is_finished and activity.word != "finished" else "",
            "bold green",
        ),
        (activity.word, COLOURS[activity.tone]),
        complete_hints(activity.detail),
    )
    for notice in abridged(view.notices, _NOTICES_MAX):
        yield Text(f"! {notice_text(notice)}", "red" if notice.kind == "problem" else "yellow")


def _tiles(view: StatusView, section: ModeSection) -> Columns:
    role = role_text(section.get("role", ""))
    tiles = [*((tile.label, tile.text) for tile in view.tiles), ("role", role)]
    cells = [Text.assemble((f"{label} ", "dim"), (text or "-", "bold")) for label, text in tiles]
    return Columns(cells, padding=(0, 3))


def _facts(view: StatusView) -> Iterator[Text]:
    if waits := view.activity.waiting_for:
        yield Text.assemble(("waiting for ", "dim"), complete_hints(waits))
    for sample in view.samples:
        yield Text.assemble(
            (f"sample {sample.prefix}{sample.prompt} ", "dim"),
            sample.text,
            (f" (step {sample.step:,})", "dim"),
        )
    facts = (
        *view.result,
        Fact("computing", view.computing),
        Fact("answers", view.answers),
        *view.work,
        *view.findings,
        *roster_facts(view.roster, view.members.own_id),
        *view.membership,
        *view.lending,
    )
    yield from map(Text, fact_lines(facts))


def _figure(value: float | None) -> str:
    return text_if_known(value) or "-"


def _curve(name: str, values: Sequence[float], width: int) -> Text:
    newest = _figure(float(values[-1])) if values else ""
    return Text.assemble(
        (f"{name:<20}", "dim"), (sparkline(values, width), "cyan"), f" {newest}", no_wrap=True
    )


def _members(view: StatusView, services: Sections) -> RenderableType:
    if not (labels := [member.label for member in view.members.others]):
        return Text(view.members.summary, "dim")
    return Text.assemble(("with ", "dim"), listed(labels, _ROWS_MAX))


def _stages(view: StatusView, services: Sections) -> RenderableType:
    if not view.stages:
        return _members(view, services)
    table = Table(box=box.SIMPLE, expand=True)
    for stage in view.stages:
        table.add_column(f"stage {stage.number}", style="" if stage.hosts else "red")
    table.add_row(*(Text("\n".join(f.text for f in stage.facts), "dim") for stage in view.stages))
    hosts = ([_peer(peer, view) for peer in stage.hosts[:_ROWS_MAX]] for stage in view.stages)
    table.add_row(*(Text("\n").join(names or [Text("nobody")]) for names in hosts))
    return table


def _neighbours(view: StatusView, services: Sections) -> RenderableType:
    table = Table(box=box.SIMPLE, expand=True)
    for name in ("neighbour", "received", "rejected", "delivered", "last model"):
        table.add_column(name, justify="left" if name == "neighbour" else "right")
    rows = {row["peer_id"]: row for row in services.get("gossip", {}).get("members", ())}
    for member in [each for each in view.members.others if each.takes_part][:_ROWS_MAX]:
        row = rows[member.peer_id]
        last_s = row.get("last_model_seconds")
        table.add_row(
            Text(member.label),
            *map(_figure, (row.get("models"), row.get("refused"), row.get("pushes_taken"))),
            "-" if last_s is None else f"{last_s:.0f} s ago",
        )
    return table if table.row_count else _members(view, services)


def _experts(view: StatusView, services: Sections) -> RenderableType:
    section = services.get("moe", {})
    if "table" not in section:
        return _members(view, services)
    alive = section.get("experts_alive")
    hosted = section.get("experts_hosted")
    head = f"{_figure(alive)} of {_figure(section['experts'])} alive, {_figure(hosted)} here"
    lines = [line for line in heat_lines(section) if line][: 2 * _ROWS_MAX]
    return Group(Text(head), *[Text(line, no_wrap=True) for line in lines])


def _averaging(view: StatusView, services: Sections) -> RenderableType:
    lines = [Text(f"{part.label}: {part.text}") for part in view.averaging[:_ROWS_MAX]]
    return Group(*lines, _members(view, services))


_MAPS: Final[dict[str, Draw]] = {
    "pipeline": _stages,
    "gossip": _neighbours,
    "collective": _averaging,
    "moe": _experts,
    "routed": _members,
}


def _peer(peer: str, view: StatusView) -> Text:
    name = view.members.name_of(peer)
    return Text(f"{name} (here)", "bold") if peer == view.members.own_id else Text(name)

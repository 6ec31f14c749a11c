"""Progress on stderr: a live table on a terminal, otherwise periodic lines."""

from __future__ import annotations

import sys
import time
from collections import deque
from dataclasses import replace
from typing import IO, TYPE_CHECKING, Any, Final, Protocol

from murmura.node.commands.demo.cluster import Cluster, Snapshot
from murmura.node.commands.node_table import fitted_table
from murmura.node.stored.status_view.remote import NodeRow, own_row
from murmura.node.stored.status_view.view import view_of

if TYPE_CHECKING:
    from rich.console import Console, Group

LINE_EVERY_S: Final = 4.0
_EVENTS_SHOWN: Final = 8
_FIGURES: Final = ("step", "training loss", "validation loss", "tokens/s")


class Screen(Protocol):
    """A progress display."""

    def show(self, cluster: Cluster[Any]) -> None:
        """Show a cluster snapshot. Called several times a second."""
        ...

    def say(self, text: str) -> None:
        """Report something that happened."""
        ...

    def progress(self, text: str) -> None:
        """Show the progress of a task other than the swarm. Called often."""
        ...

    def close(self) -> None:
        """Keep the last frame and restore the terminal."""
        ...


def open_screen(*, began_s: float, stream: IO[str] | None = None) -> Screen:
    """Return the screen that suits stderr. `began_s` is the demo's start, by time.monotonic."""
    stream = stream or sys.stderr
    if stream.isatty():
        return LiveScreen(began_s, stream)
    return PlainScreen(began_s, stream)


def headline(cluster: Cluster[Any]) -> str:
    """Return a one-line progress summary for any scenario."""
    if cluster.latest is None or cluster.latest.status is None:
        return f"starting {len(cluster.up)} nodes" if cluster.up else "all nodes have left"
    tiles = view_of(cluster.latest.status).tiles
    figures = (
        f"{tile.label} {tile.text}" for tile in tiles if tile.text and tile.label in _FIGURES
    )
    return ", ".join((*figures, *cluster.remarks(), f"{len(cluster.up)} nodes up"))


class PlainScreen:
    """One line every few seconds, and one per event."""

    def __init__(self, began_s: float, stream: IO[str]) -> None:
        self._began_s = began_s
        self._stream = stream
        self._line_s = 0.0

    def show(self, cluster: Cluster[Any]) -> None:
        self.progress(headline(cluster))

    def progress(self, text: str) -> None:
        now_s = time.monotonic()
        if now_s - self._line_s >= LINE_EVERY_S:
            self._line_s = now_s
            self._write(text)

    def say(self, text: str) -> None:
        self._write(f"* {text}")

    def close(self) -> None:
        self._stream.flush()

    def _write(self, text: str) -> None:
        self._stream.write(f"{time.monotonic() - self._began_s:6.1f} s  {text}\n")
        self._stream.flush()


class LiveScreen:
    """A headline, a table of nodes and the latest events. Imports rich lazily."""

    def __init__(self, began_s: float, stream: IO[str]) -> None:
        from rich.console import Console, Group
        from rich.live import Live

        self._began_s = began_s
        self._console: Console = Console(file=stream)
        self._events: deque[str] = deque(maxlen=_EVENTS_SHOWN)
        self._table = Group()
        self._headline = ""
        self._live = Live(console=self._console, auto_refresh=False)
        self._live.start()

    def show(self, cluster: Cluster[Any]) -> None:
        rows = [_row(snapshot) for snapshot in cluster.snapshots]
        status = cluster.latest.status if cluster.latest else None
        roster = view_of(status).roster if status else None
        width, height = self._console.size
        self._table = fitted_table(rows, {}, roster, (), width=width, height=height)
        self.progress(headline(cluster))

    def progress(self, text: str) -> None:
        self._headline = text
        self._live.update(self._picture(), refresh=True)

    def say(self, text: str) -> None:
        self._events.append(f"{time.monotonic() - self._began_s:6.1f} s  {text}")
        self._live.update(self._picture(), refresh=True)

    def close(self) -> None:
        self._live.stop()

    def _picture(self) -> Group:
        from rich.console import Group
        from rich.text import Text

        elapsed_s = time.monotonic() - self._began_s
        return Group(
            Text(f"{elapsed_s:6.1f} s  {self._headline}", style="bold"),
            self._table,
            *(Text(event) for event in self._events),
        )


def _row(snapshot: Snapshot) -> NodeRow:
    """Name a node by its part in the scenario. The table's role is the one that the run gave it."""
    name = f"{snapshot.name} ({snapshot.role})" if snapshot.role else snapshot.name
    if snapshot.up and snapshot.status:
        return replace(own_row(view_of(snapshot.status)), name=name)
    return NodeRow(
        address="", name=name, activity=snapshot.state, has_left=snapshot.fate == "drained"
    )

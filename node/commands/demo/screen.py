"""Progress on stderr: a live table on a terminal, otherwise periodic lines."""

from __future__ import annotations

import sys
import time
from collections import deque
from collections.abc import Sequence
from typing import IO, TYPE_CHECKING, Final, Protocol

from murmura.node.commands.demo.cluster import ClusterT, View

if TYPE_CHECKING:
    from rich.console import Console, Group
    from rich.table import Table

LINE_EVERY_S: Final = 4.0
_EVENTS_SHOWN: Final = 8


class Screen(Protocol):
    """A progress display."""

    def show(self, cluster: ClusterT, view: View[ClusterT]) -> None:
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


def headline(cluster: ClusterT, view: View[ClusterT]) -> str:
    """Return a one-line progress summary for any scenario."""
    if cluster.latest is None:
        return f"starting {len(cluster.up)} nodes" if cluster.up else "all nodes have left"
    return ", ".join(view.headline(cluster))


class PlainScreen:
    """One line every few seconds, and one per event."""

    def __init__(self, began_s: float, stream: IO[str]) -> None:
        self._began_s = began_s
        self._stream = stream
        self._line_s = 0.0

    def show(self, cluster: ClusterT, view: View[ClusterT]) -> None:
        self.progress(headline(cluster, view))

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
        from rich.console import Console
        from rich.live import Live

        self._began_s = began_s
        self._console: Console = Console(file=stream)
        self._events: deque[str] = deque(maxlen=_EVENTS_SHOWN)
        self._columns: Sequence[str] = ()
        self._rows: Sequence[Sequence[str]] = ()
        self._headline = ""
        self._live = Live(console=self._console, auto_refresh=False)
        self._live.start()

    def show(self, cluster: ClusterT, view: View[ClusterT]) -> None:
        self._rows = [
            (snapshot.name, snapshot.role, snapshot.state, *view.cells(snapshot))
            for snapshot in cluster.snapshots
        ]
        self._columns = ("node", "role", "state", *view.columns)
        self.progress(headline(cluster, view))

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
            self._table(),
            *(Text(event) for event in self._events),
        )

    def _table(self) -> Table:
        from rich.table import Table
        from rich.text import Text

        table = Table(box=None, pad_edge=False)
        for name in self._columns:
            table.add_column(name, justify="left" if name in ("node", "role", "state") else "right")
        for name, role, state, *cells in self._rows:
            table.add_row(name, role, Text(state, style=_STYLES.get(state, "")), *cells)
        return table


_STYLES: Final = {"serving": "green", "killed": "red", "drained": "dim", "syncing": "yellow"}

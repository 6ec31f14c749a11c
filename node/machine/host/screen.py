"""A terminal whose last line is redrawn in place, below the lines that stay."""

from __future__ import annotations

import os
import shutil
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, Final

from rich.cells import cell_len, set_cell_size

_ERASE: Final = "\r\x1b[K"


class Screen:
    """Any thread may use it. A closed terminal is not an error.

    Args:
      may_redraw: False if something else writes to the terminal too.
    """

    def __init__(self, *, may_redraw: bool = True) -> None:
        self.redraws = may_redraw and sys.stdout.isatty() and os.environ.get("TERM") != "dumb"
        self._status = ""
        self._lock = threading.RLock()

    def say(self, *lines: str) -> None:
        self._above(sys.stdout, "".join(f"{line}\n" for line in lines))

    def write(self, text: str, /) -> None:
        """Print whole lines on standard error, as the stream of a log handler."""
        self._above(sys.stderr, text)

    def show_status(self, text: str) -> None:
        """Replace the last line. Without a terminal, nothing is shown."""
        width = max(4, shutil.get_terminal_size().columns - 1)
        if cell_len(text) > width:
            text = set_cell_size(text, width - 3) + "..."
        with self._lock:
            if self.redraws and text != self._status:
                self._status = text
                _put(sys.stdout, f"{_ERASE}{text}\r")  # other output starts at the margin

    @contextmanager
    def busy(self, activity: str) -> Iterator[None]:
        """Show a status meanwhile."""
        self.show_status(activity)
        try:
            yield
        finally:
            self.show_status("")

    def _above(self, stream: IO[str], text: str) -> None:
        with self._lock:
            status = self._status
            self.show_status("")
            _put(stream, text)
            self.show_status(status)


def _put(stream: IO[str], text: str) -> None:
    encoding = getattr(stream, "encoding", None) or "utf-8"
    with suppress(OSError):
        stream.write(text.encode(encoding, "replace").decode(encoding))
        stream.flush()

"""Real daemons whose clocks can be set."""

from __future__ import annotations

from pathlib import Path

from testkit.node.processes import REPOSITORY, environment

OWN_CLOCK = """\
import os, time

_right = time.time

def _time():
    with open(os.environ["CLOCK_AHEAD"]) as file:
        return _right() + float(file.read() or 0)

time.time = _time
"""
"""Python runs this before anything else, in the daemon and in its dht process alike."""


class Board:
    """A computer whose clock the test sets."""

    def __init__(self, folder: Path) -> None:
        self._ahead = folder / "ahead"
        (folder / "clock").mkdir()
        (folder / "clock" / "sitecustomize.py").write_text(OWN_CLOCK)
        self.environ = {
            **environment(folder),
            "PYTHONPATH": f"{folder / 'clock'}:{REPOSITORY}",
            "CLOCK_AHEAD": str(self._ahead),
        }

    def set_clock(self, *, ahead_s: float) -> None:
        new = self._ahead.with_suffix(".new")
        new.write_text(str(ahead_s))
        new.replace(self._ahead)

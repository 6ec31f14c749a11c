"""A file in a run's directory which shows that its node is restarting itself, as for a pause.

Meanwhile the node holds no lock and has no control socket.
"""

from __future__ import annotations

import math
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.paths import Paths

_MARK: Final = "restarting"


def mark_restart(folder: Path) -> None:
    with suppress(OSError):
        (folder / _MARK).touch()
        os.utime(folder / _MARK, (unix_s(), unix_s()))  # a file server has its own clock


def clear_marks(paths: Paths) -> None:
    """Of all runs, because a team's node may restart into another one."""
    for mark in _marks(paths):
        mark.unlink(missing_ok=True)


def mark_age_s(folder: Path) -> float:
    """Return infinity if there is no mark. A node that is killed while it restarts leaves one."""
    try:
        return abs(unix_s() - (folder / _MARK).stat().st_mtime)
    except OSError:
        return math.inf


def is_restarting(paths: Paths, within_s: float) -> bool:
    """Return whether an unfinished restart has begun this recently."""
    return any(mark_age_s(mark.parent) < within_s for mark in _marks(paths))


def _marks(paths: Paths) -> list[Path]:
    with suppress(OSError):
        return list(paths.state_dir.glob(f"runs/*/{_MARK}"))
    return []

"""One real daemon on one core."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from murmura.node.machine.control.local import MURMURA, LocalNode

_TIMEOUT_S: Final = 1200.0
_POLL_S: Final = 1.0
"""Long, because the daemon answers on the core that it trains on."""


def start_daemon(state_dir: Path, run_file: Path, core: int) -> LocalNode:
    """Start a daemon that trains in float32, and shares one core with its child processes."""
    flags = ("--run", str(run_file), "--device", "cpu", "--threads", "1", "--nice", "0")
    pinned = ("taskset", "--cpu-list", str(core), *MURMURA)
    return LocalNode(state_dir, *flags, "--no-cpu-bfloat16", "--notices", "off", command=pinned)


def finish(daemon: LocalNode, export: Path) -> float:
    """Wait for the last step, export the adapters, and return the seconds spent in training steps."""
    deadline_s = time.monotonic() + _TIMEOUT_S
    while not (status := daemon.ask("status")["services"].get("collective", {})).get("finished"):
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"the daemon has not finished: {daemon.tail()}")
        time.sleep(_POLL_S)
    daemon.ask("export", timeout_s=_TIMEOUT_S, path=str(export), dtype="float32")
    daemon.stop()
    return float(status["training_seconds"])

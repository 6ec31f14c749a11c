"""Watch daemons from outside: their peak resident memory and their liveness probes."""

from __future__ import annotations

import re
import socket
import threading
import urllib.error
import urllib.request
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from murmura.node.machine.control.local import MURMURA, LocalNode

GB: Final = 10**9
_POLL_S: Final = 0.25
_PROBE_S: Final = 5.0
OPENER: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def peak_bytes(pid: int) -> int:
    """Return the kernel's high-water mark of resident memory, or 0 if the process has ended."""
    with suppress(OSError):
        if found := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text()):
            return int(found[1]) << 10
    return 0


class WatchedNode(LocalNode):
    """Its `peak_bytes` adds up the peaks of the daemon and its child processes."""

    def __init__(self, state_dir: Path, *flags: str, command: Sequence[str] = MURMURA) -> None:
        with socket.create_server(("127.0.0.1", 0)) as unused:
            self._address = f"127.0.0.1:{unused.getsockname()[1]}"
        usual = (
            "--device",
            "cpu",
            "--nice",
            "0",
            "--notices",
            "off",
            "--http-listen",
            self._address,
        )
        super().__init__(state_dir, *usual, *flags, command=command)
        self.peak_bytes = self.probes = self.failed_probes = 0
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()

    def _watch(self) -> None:
        while not self._closed.wait(_POLL_S) and (pids := self.family()):
            self.peak_bytes = max(self.peak_bytes, sum(map(peak_bytes, pids)))
            try:
                OPENER.open(f"http://{self._address}/healthz", timeout=_PROBE_S).close()
            except (urllib.error.HTTPError, TimeoutError):
                self.failed_probes += 1
            except OSError:
                continue  # it is not listening yet, or no longer
            self.probes += 1

    def close(self) -> None:
        self._closed.set()
        self._thread.join()
        super().close()

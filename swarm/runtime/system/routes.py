"""Reads the machine's routing table."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

_DEFAULT_ROUTE: Final = re.compile(r"(?m)^\S+\s+0{8}\s+(?!0{8})(\w{8})(?:\s+\w+){3}\s+(\d+)\s+0{8}")


def gateway_address() -> str:
    """Return the default gateway's IPv4 address; empty if there is none. Blocks. Raises OSError."""
    with suppress(FileNotFoundError):
        return gateway_in(Path("/proc/net/route").read_text(errors="replace"))
    command = ["/sbin/route", "-n", "get", "default"]  # macOS
    done = subprocess.run(command, capture_output=True, check=False)
    found = re.search(rb"gateway: (\d+(\.\d+){3})\s", done.stdout)
    return found[1].decode() if found else ""


def gateway_in(routes: str) -> str:
    """Read Linux's routing table. Of several default routes, the lowest metric wins."""
    found = sorted(_DEFAULT_ROUTE.findall(routes), key=lambda route: int(route[1]))
    return socket.inet_ntoa(int(found[0][0], 16).to_bytes(4, sys.byteorder)) if found else ""

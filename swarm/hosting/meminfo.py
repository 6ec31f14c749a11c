"""The machine's memory according to the kernel. Does not import torch."""

from contextlib import suppress
from pathlib import Path


def meminfo_bytes(key: str) -> int | None:
    """Return a value of /proc/meminfo, such as `MemAvailable`; None if it cannot be read."""
    with suppress(OSError, ValueError, IndexError):
        for line in Path("/proc/meminfo").read_text("ascii").splitlines():
            if line.startswith(f"{key}:"):
                return int(line.split()[1]) << 10
    return None

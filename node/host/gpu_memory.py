"""The size of the GPU that a node would use. A child process finds out, so this one loads no torch."""

from __future__ import annotations

import functools
import subprocess
import sys
from pathlib import Path
from typing import Final

_DRIVERS: Final = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")
"""NVIDIA, AMD and WSL."""
_QUERY: Final = (sys.executable, "-P", "-m", "murmura.node.host.gpu_memory")
_TIMEOUT_S: Final = 120.0


@functools.cache
def gpu_memory_bytes(wanted: str) -> int:
    """Return the free memory of the GPU for a `device` setting, or 0 if none would be used.

    On a machine with a GPU the first call takes seconds, so make it before the event loop starts.
    """
    if wanted == "cpu" or not any(Path(driver).exists() for driver in _DRIVERS):
        return 0
    try:
        done = subprocess.run(
            [*_QUERY, wanted], capture_output=True, timeout=_TIMEOUT_S, check=True
        )
        return int(done.stdout.rpartition(b"\n")[2])
    except (OSError, ValueError, subprocess.SubprocessError):
        return 0  # training and `murmura doctor` report the cause


def _main(wanted: str) -> None:
    from murmura.swarm.hosting.device import find_device, free_bytes

    device = find_device(wanted)
    sys.stdout.write(f"\n{0 if device == 'cpu' else free_bytes(device)}")


if __name__ == "__main__":
    _main(sys.argv[1])

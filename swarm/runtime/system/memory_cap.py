"""A memory limit for a child process that handles untrusted input."""

from __future__ import annotations

import mmap
import os
import resource
import signal
import threading
import time
from contextlib import suppress
from typing import Final

_CHECK_S: Final = 0.02
_THREAD_POOLS: Final = (
    "ARROW_IO_THREADS",
    "BLIS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "OMP_NUM_THREADS",  # also Arrow's pool for computation
    "OPENBLAS_NUM_THREADS",
    "RAYON_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS",
)


def single_threaded_environment() -> dict[str, str]:
    """Return the environment for a child that calls `cap_memory`.

    Libraries start a thread per core, and the limit counts what each reserves: 40 MiB in OpenBLAS.
    """
    return os.environ | dict.fromkeys(_THREAD_POOLS, "1")


def cap_memory(limit_bytes: int) -> None:
    """Make this process's allocations beyond the limit fail, and prevent core dumps.

    macOS does not enforce such a limit. There, a thread kills the process soon after it is exceeded.
    """
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_DATA, (limit_bytes, limit_bytes))
    try:
        mmap.mmap(-1, limit_bytes, flags=mmap.MAP_PRIVATE).close()
    except OSError:
        return
    from murmura.swarm.runtime.system.readings import resident_bytes

    def watch() -> None:
        while resident_bytes() <= limit_bytes:
            time.sleep(_CHECK_S)
        os.kill(os.getpid(), signal.SIGKILL)

    threading.Thread(target=watch, name="memory cap", daemon=True).start()

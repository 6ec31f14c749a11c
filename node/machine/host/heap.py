"""Return freed memory to the system.

glibc reuses the memory of freed tensors poorly: a step that needs 100 MB of activations can leave
600 MB resident. Trimming costs page faults later, so it is done only above a target.
"""

from __future__ import annotations

import ctypes
from typing import Final

import trio

from murmura.swarm.runtime.system.readings import resident_bytes

_CHECK_S: Final = 0.05
_GROWTH_BYTES: Final = 64 << 20
"""Growth required between two trims, in case the memory above the target is in use."""


async def trim_above(target_bytes: int) -> None:
    """Trim the heap whenever this process grows past the target. Returns at once without glibc."""
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    lowest = 0
    while trim is not None:
        resident = resident_bytes()
        lowest = min(lowest, resident)
        if resident > max(target_bytes, lowest + _GROWTH_BYTES):
            await trio.to_thread.run_sync(trim, ctypes.c_size_t(0))
            lowest = resident_bytes()
        await trio.sleep(_CHECK_S)

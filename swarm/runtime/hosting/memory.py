"""Recognizes failed allocations, and decides when to try using more memory again."""

from __future__ import annotations

import errno
from typing import Final

import torch

_DEVICE_MESSAGES: Final = (
    "MPS backend out of memory",
    "Invalid buffer size: ",  # larger than any that Metal allows
    "CUDA error: out of memory",
    "HIP error: out of memory",
    "_STATUS_ALLOC_FAILED",  # cuBLAS, cuDNN and hipBLAS
)
"""Only torch's own CUDA allocator raises `torch.OutOfMemoryError`."""
_CALLS_MIN: Final = 16
_CALLS_MAX: Final = 1024


def is_device_full(error: BaseException) -> bool:
    """Tell whether a GPU of any kind has run out of memory. Such errors are RuntimeErrors."""
    return isinstance(error, torch.OutOfMemoryError) or (
        isinstance(error, RuntimeError) and any(text in str(error) for text in _DEVICE_MESSAGES)
    )


def is_out_of_memory(error: BaseException) -> bool:
    """Tell whether a GPU or the host has run out of memory."""
    return (
        is_device_full(error)
        or isinstance(error, MemoryError)
        or (isinstance(error, OSError) and error.errno == errno.ENOMEM)
        or (isinstance(error, RuntimeError) and "DefaultCPUAllocator" in str(error))
    )


class Shortage:
    """Says when to lift the limits that a lack of memory has imposed.

    Another program may have returned the memory. If the limits are needed again, the interval
    doubles, so a device that is simply small repeats little work.
    """

    def __init__(self) -> None:
        self._interval = _CALLS_MIN
        self._calls = 0
        self.is_limiting = False

    def occurred(self) -> None:
        self._calls = 0
        self.is_limiting = True

    def may_be_over(self) -> bool:
        """Count one computation, and return True once per interval."""
        self._calls += 1
        if self._calls < self._interval:
            return False
        self._interval = min(2 * self._interval, _CALLS_MAX) if self.is_limiting else _CALLS_MIN
        self._calls = 0
        self.is_limiting = False
        return True

"""Recognize failed allocations, and tell the user what to do about them."""

from __future__ import annotations

import errno
from typing import Final

import torch

_SMALLER_RUN: Final = (
    "A new run needs less with LoRA, model.base_bits = 4, optimizer.state_bits = 8,"
    " a shorter context or pipeline stages"
)


def memory_problem(error: Exception, activity: str) -> str | None:
    """Return the text for the status, or None if the error is not a lack of memory."""
    if isinstance(error, torch.OutOfMemoryError):
        where, advice = (
            "GPU",
            "Stop other programs that use it and restart, or use `murmura run --device cpu`",
        )
    elif (
        isinstance(error, MemoryError)
        or (isinstance(error, OSError) and error.errno == errno.ENOMEM)
        or (isinstance(error, RuntimeError) and "DefaultCPUAllocator" in str(error))
    ):
        where, advice = "machine", "Free some memory and restart"
    else:
        return None
    return f"the {where} ran out of memory while {activity}. {advice}. {_SMALLER_RUN}"

"""Recognize failed allocations, and tell the user what to do about them."""

from __future__ import annotations

import errno
import logging
from typing import Final

import torch

log = logging.getLogger(__name__)

LEAVE_S: Final = 15.0
"""The time in which a node leaves its run after running out of memory."""
_SMALLER_RUN: Final = (
    "A new run needs less with LoRA, model.base_bits = 4, optimizer.state_bits = 8,"
    " a shorter context or pipeline stages"
)


def memory_problem(error: Exception, activity: str) -> str | None:
    """Log a lack of memory and return its text for the status. None for any other error."""
    if isinstance(error, torch.OutOfMemoryError):
        where = "GPU"
        advice = "Stop other programs that use it and restart, or use `murmura run --device cpu`"
    elif (
        isinstance(error, MemoryError)
        or (isinstance(error, OSError) and error.errno == errno.ENOMEM)
        or (isinstance(error, RuntimeError) and "DefaultCPUAllocator" in str(error))
    ):
        where = "machine"
        advice = "Free some memory and restart"
    else:
        return None
    problem = f"the {where} ran out of memory while {activity}. {advice}. {_SMALLER_RUN}"
    log.error("not training: %s (%s)", problem, repr(error))  # its traceback holds the model
    return problem

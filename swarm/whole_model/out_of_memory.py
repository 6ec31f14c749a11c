"""Tells the user what to do about a lack of memory."""

from __future__ import annotations

import logging
from typing import Final

from murmura.swarm.runtime.hosting.memory import is_device_full, is_out_of_memory

log = logging.getLogger(__name__)

LEAVE_S: Final = 15.0
"""The time in which a node leaves its run after running out of memory."""
_SMALLER_RUN: Final = (
    "A new run needs less with LoRA, model.base_bits = 4, optimizer.state_bits = 8,"
    " a shorter context or pipeline stages"
)


def memory_problem(error: Exception, activity: str) -> str | None:
    """Log a lack of memory and return its text for the status. None for any other error."""
    if is_device_full(error):
        where = "GPU"
        advice = "Training resumes when other programs free some; otherwise use `murmura run --device cpu`"
    elif is_out_of_memory(error):
        where = "machine"
        advice = "Free some memory and restart"
    else:
        return None
    problem = f"the {where} ran out of memory while {activity}. {advice}. {_SMALLER_RUN}"
    log.error("not training: %s (%s)", problem, repr(error))  # its traceback holds the model
    return problem

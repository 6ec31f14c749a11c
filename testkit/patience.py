"""How long a test waits for something that must happen, by the machine's own clock.

Only a test that hangs ever waits so long. Machines differ threefold in speed and do other things besides, so nothing that is
true of the product alone may depend on a shorter time.
"""

import time
from collections.abc import Callable
from typing import TypeVar

ResultT = TypeVar("ResultT")
PATIENCE_S = 150.0


def until(
    condition: Callable[[], ResultT | None], *, every_s: float = 0.5, timeout_s: float = PATIENCE_S
) -> ResultT:
    """Return the first true result of `condition`."""
    deadline_s = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline_s, "the condition never held"
        time.sleep(every_s)
    return result

"""Pinning to cores, which benchmarks that compare core counts need. Only Linux has it."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable

_NEEDS_LINUX = "this benchmark pins processes to cores, which needs Linux"


def allowed_cores() -> list[int]:
    if sys.platform == "linux":
        return sorted(os.sched_getaffinity(0))
    else:
        raise SystemExit(_NEEDS_LINUX)


def pin(cores: Iterable[int]) -> None:
    """Restrict this thread, and whatever it starts, to these cores."""
    if sys.platform == "linux":
        os.sched_setaffinity(0, cores)
    else:
        raise SystemExit(_NEEDS_LINUX)

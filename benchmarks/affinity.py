"""Pinning to cores, which benchmarks that compare core counts need. Only Linux has it."""

from __future__ import annotations

import multiprocessing
import os
import sys
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing.queues import SimpleQueue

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


def simulation_pool(workers: int) -> ProcessPoolExecutor:
    """Return a pool whose workers each keep to one core, if there is a worker for every core.

    The threads of a simulated world take turns. If they may change cores, they wait behind those of
    another world while their own core is idle.
    """
    cores = allowed_cores() if sys.platform == "linux" else []
    if workers != len(cores):
        return ProcessPoolExecutor(workers)
    free: SimpleQueue[int] = multiprocessing.SimpleQueue()
    for core in cores:
        free.put(core)
    return ProcessPoolExecutor(workers, initializer=_take_core, initargs=(free,))


def _take_core(free: SimpleQueue[int]) -> None:
    pin([free.get()])

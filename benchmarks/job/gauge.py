"""The speed of the cores during a job. On a shared machine it can halve from one job to the next."""

from __future__ import annotations

import itertools
import statistics
import threading
import time
from collections.abc import Sequence
from typing import Final, Self

import numpy as np

from benchmarks.affinity import pin

_SHAPE: Final = (256, 64, 64)
"""Products of this size stay on one thread, and take a few milliseconds together."""
_EVERY_S: Final = 0.5


class Gauge:
    """Times matrix products on each of these cores in turn, for as long as the block lasts."""

    def __init__(self, cores: Sequence[int]) -> None:
        self._cores = cores
        self._rates: list[float] = []
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._measure)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._ended.set()
        self._thread.join()

    @property
    def gflops(self) -> float:
        return statistics.fmean(self._rates) / 1e9

    def _measure(self) -> None:
        left, right, product = np.ones((3, *_SHAPE), np.float32)
        for core in itertools.cycle(self._cores):
            pin([core])
            began_s = time.thread_time()  # which omits the time that the job has the core
            np.matmul(left, right, out=product)
            self._rates.append(2 * left.size * _SHAPE[-1] / (time.thread_time() - began_s))
            if self._ended.wait(_EVERY_S):
                return

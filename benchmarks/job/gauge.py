"""The speed of the cores during a job. On a shared machine it can halve from one job to the next."""

from __future__ import annotations

import itertools
import statistics
import threading
import time
from collections.abc import Sequence
from typing import Final, Self

from benchmarks.affinity import pin
from murmura.node.stored.forecast.cpu_speed import product_flops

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
        for core in itertools.cycle(self._cores):
            pin([core])
            self._rates.append(product_flops(time.thread_time))  # without the job's turns
            if self._ended.wait(_EVERY_S):
                return

"""Benchmark helpers for `swarm.mode_info.ModeInfo.measure`. Does not import torch."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

_WARM_CALLS: Final = 2
"""Warmup calls select kernels and touch memory. One is enough if calls are slow."""


@dataclass(frozen=True, slots=True)
class Measured:
    """One benchmark result."""

    name: str
    value: float
    unit: str


def rate(call: Callable[[], object], seconds: float) -> float:
    """Return calls per second, measured over about `seconds`. Makes at least one call."""
    began_s = time.perf_counter()
    for _ in range(_WARM_CALLS):
        call()
        if time.perf_counter() > began_s + seconds:
            break
    count = 0
    began_s = time.perf_counter()
    while True:
        call()
        count += 1
        took_s = time.perf_counter() - began_s
        if took_s >= seconds:
            return count / took_s

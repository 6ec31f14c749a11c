"""Benchmark helpers for `swarm.mode_info.ModeInfo.measure`. Does not import torch."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

_WARM_CALLS: Final = 2
"""Warmup calls select kernels and touch memory. One is enough if calls are slow."""
_OVERHEAD_SHARE_MAX: Final = 0.99


@dataclass(frozen=True, slots=True)
class Measured:
    """One benchmark result."""

    name: str
    value: float
    unit: str
    overhead_share: float = 0.0
    """The part of a step's time that a smaller batch does not save, if it was measured."""


def rate(call: Callable[[], object], seconds: float, *, is_warm: bool = False) -> float:
    """Return calls per second, measured over about `seconds`. Makes at least one call.

    Args:
      is_warm: a slow first call is not slow because it is the first. Warmup calls that take all of
        the time are then the measurement.
    """
    began_s = time.perf_counter()
    for count in range(1, _WARM_CALLS + 1):
        call()
        if (took_s := time.perf_counter() - began_s) > seconds:
            if is_warm:
                return count / took_s
            break
    count = 0
    began_s = time.perf_counter()
    while True:
        call()
        count += 1
        took_s = time.perf_counter() - began_s
        if took_s >= seconds:
            return count / took_s


def overhead_share(small: tuple[int, float], full: tuple[int, float]) -> float:
    """Fit the fixed share of a full step's time to two pairs of batch size and samples per second.

    Noise cannot make the overhead negative, or samples free.
    """
    (few, few_s), (batch, step_s) = ((size, size / rate) for size, rate in (small, full))
    if batch <= few:
        return 0.0
    sample_s = (step_s - few_s) / (batch - few)
    return min(_OVERHEAD_SHARE_MAX, max(0.0, 1 - batch * sample_s / step_s))

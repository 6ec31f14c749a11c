"""Divides a batch among devices so that they finish together. Does not import torch."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Final

_NEW_WEIGHT: Final = 0.1
"""Of one measurement. Single steps are noisy, and the first ones are slow."""
_RATIO_MAX: Final = 2.0
_RETRY_RATIO: Final = 1.1


class Shares:
    """Learns the relative speeds of the devices from the time that they take."""

    def __init__(self, devices: int) -> None:
        self._speeds = [1.0] * devices

    def divide(self, costs: Sequence[int]) -> list[list[int]]:
        """Return the rows of each device. The costliest go first, to where they end soonest."""
        rows: list[list[int]] = [[] for _ in self._speeds]
        loads = [0] * len(rows)
        for row in sorted(range(len(costs)), key=lambda row: -costs[row]):
            ends = [(n + costs[row]) / speed for n, speed in zip(loads, self._speeds, strict=True)]
            device = ends.index(min(ends))
            rows[device].append(row)
            loads[device] += costs[row]
        return [sorted(own) for own in rows]

    def measured(self, loads: Sequence[int], seconds: Sequence[float]) -> None:
        """Record one batch. A device without rows gains a little, so that it is tried again."""
        rates = {i: n / s for i, (n, s) in enumerate(zip(loads, seconds, strict=True)) if n and s}
        if not rates:
            return
        unit = statistics.fmean(rates.values()) / statistics.fmean(self._speeds[i] for i in rates)
        for device, speed in enumerate(self._speeds):
            found = rates[device] / unit if device in rates else speed * _RETRY_RATIO
            found = min(max(found, speed / _RATIO_MAX), speed * _RATIO_MAX)
            self._speeds[device] += _NEW_WEIGHT * (found - speed)
        fastest = max(self._speeds)
        self._speeds = [speed / fastest for speed in self._speeds]

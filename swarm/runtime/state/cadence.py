"""Decides at which versions a part is checkpointed. Pure: versions and times are passed in.

Replicas and pipeline stages must save the same steps without coordination, or no step is complete
across their disks. Each saves at multiples of the smallest power of two that takes at least `every_s`
at its own step rate. Differing rates or intervals change this by a power of two, so the checkpoints
of the less frequent writer are a subset of the others'.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

_PACE_OVER: Final = 32
"""Number of versions over which the step rate is measured."""
_PACE_MIN: Final = 4
BYTES_PER_S: Final = 2.5e6
"""A node's mean write rate, 9 GB an hour. Saving a large model every minute wears out a disk in a year."""
LOSS_MAX_S: Final = 3600.0
"""The longest spacing for the disk's sake. `Cadence` may double it by rounding."""
_PACE_KNOWN_S: Final = 300.0
"""After this time, the step rate counts as known regardless of the number of versions."""


def spacing_s(every_s: float, size_bytes: int) -> float:
    """Return the least time between checkpoints, if all of a node's parts together have this size."""
    return max(every_s, min(size_bytes / BYTES_PER_S, LOSS_MAX_S))


class Cadence:
    """The checkpoint schedule of one part.

    Args:
      every_s: Minimum seconds between checkpoints.
      every: Versions between checkpoints. Overrides `every_s`.
    """

    def __init__(self, *, every_s: float, every: int | None = None) -> None:
        self._every_s = every_s
        self._every = every
        self._seen: deque[tuple[float, int]] = deque(maxlen=_PACE_OVER)
        self.size_bytes = 0
        """The size of all parts on this node. Large ones are written less often."""

    def is_due(self, now_s: float, version: int) -> bool:
        """Record that a version was reached, and return whether to save it."""
        if self._seen and version <= self._seen[-1][1]:
            self._seen.clear()  # it went back: an older state was loaded
        self._seen.append((now_s, version))
        interval = self._every or self._interval()
        return version > 0 and interval is not None and version % interval == 0

    def _interval(self) -> int | None:
        """Return the power of two, or None while the step rate is unknown."""
        first_s, first = self._seen[0]
        last_s, last = self._seen[-1]
        if last - first < _PACE_MIN and last_s - first_s < _PACE_KNOWN_S:
            return None
        per_version_s = max((last_s - first_s) / (last - first), 1e-6)
        versions = spacing_s(self._every_s, self.size_bytes) / per_version_s
        exponent = math.ceil(math.log2(max(1.0, versions)))
        return 1 << min(exponent, 62)


class OwnCadence:
    """Like `Cadence`, but unaligned, for a part that no other node saves, such as an expert."""

    def __init__(self, *, every_s: float, every: int | None = None) -> None:
        self._every_s = every_s
        self._every = every
        self._written: tuple[float, int] | None = None
        self.size_bytes = 0
        """The size of all parts on this node. Large ones are written less often."""

    def is_due(self, now_s: float, version: int) -> bool:
        """Return whether to save this version. The first with any progress to lose is saved."""
        if self._written is None:
            return version > 0
        written_s, before = self._written
        if version == before:
            return False
        if self._every is not None:
            return abs(version - before) >= self._every
        return now_s - written_s >= spacing_s(self._every_s, self.size_bytes)

    def wrote(self, now_s: float, version: int) -> None:
        self._written = now_s, version

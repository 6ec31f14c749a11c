"""Divides the run's order of samples without a coordinator.

A member reads one chunk and reserves the next, and reports both. So a clash is usually resolved
before either side reads the chunk, and fast members simply take more. A lost report only repeats
some samples. The order has no end, so later chunks replace those that a departed member reserved.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Final

from murmura.protocols.gossip.roster import Roster
from murmura.protocols.ids import PeerID

_CHUNKS: Final = 1024
_BATCHES_MAX: Final = 64
_REMEMBERED: Final = 4096


class Chunks:
    def __init__(self, roster: Roster, *, steps: int, batch: int) -> None:
        self._roster = roster
        self.size = batch * min(max(1, steps // _CHUNKS), _BATCHES_MAX)
        self.held: list[int] = []
        """The current chunk and the reserved one."""
        self._read = 0
        """Samples taken from the current chunk."""
        self._first = 0
        """Earlier chunks count as taken."""
        self._taken: set[int] = set()

    @property
    def upcoming(self) -> tuple[range, ...]:
        return tuple(range(chunk * self.size, (chunk + 1) * self.size) for chunk in self.held)

    def skip_to(self, position: int) -> None:
        """Continue after work whose reports we have missed."""
        self._forget_before(-(-position // self.size))
        self.held = []
        self._read = 0

    def take(self, count: int, position: int) -> tuple[int, ...]:
        """Return our next samples, when the team has trained `position`."""
        self._forget_before(position // self.size - 2 * self._roster.size)
        if not self.held:
            self.held = [self._reserve(), self._reserve(skipped=self._roster.size - 1)]
        samples: list[int] = []
        while len(samples) < count:
            if self._read == self.size:
                self.held = [self.held[1], self._reserve()]
                self._read = 0
            more = self.upcoming[0][self._read :][: count - len(samples)]
            self._read += len(more)
            samples += more
        return tuple(samples)

    def claimed(self, peer: PeerID, chunks: Sequence[int]) -> None:
        """Give up our reservation if the member reads that chunk, or reserves it with priority."""
        self._taken.update(chunk for chunk in chunks if 0 <= chunk - self._first < _REMEMBERED)
        prior = chunks if peer < self._roster.own else chunks[:1]
        if self.held and self.held[1] in prior and self.held[1] - self._first < _REMEMBERED:
            self.held[1] = self._reserve()

    def _reserve(self, skipped: int = 0) -> int:
        """Members that choose at the same time take different free chunks, by their rank."""
        free = (chunk for chunk in itertools.count(self._first) if chunk not in self._taken)
        chunk = next(itertools.islice(free, self._roster.rank + skipped, None))
        self._taken.add(chunk)
        return chunk

    def _forget_before(self, first: int) -> None:
        if first > self._first:
            self._first = first
            self._taken = {chunk for chunk in self._taken if chunk >= first}

"""A peer's wait for the samples of its next step, which is no job and so blocks none.

| The wait | What the peer does |
|---|---|
| Has just begun | Nothing different: the rows are probably being tokenized |
| Is late | Joins an announced round with the work that it has |
| Has stalled | Submits its work, and then lets the others continue without it |
"""

from __future__ import annotations

import math
from typing import Final

from murmura.protocols.collective.events import PrepareSamples

LATE_S: Final = 1.0
STALLED_S: Final = 30.0
"""A shorter download is not worth a change of the group."""


class DataWait:
    """One wait lasts until any samples are ready, however often the plan changes them.

    Args:
      is_streamed: samples must be prepared. Otherwise all are ready at any time.
    """

    def __init__(self, *, is_streamed: bool) -> None:
        self.is_streamed = is_streamed
        self._wanted: tuple[int, ...] = ()
        self._requested: tuple[int, ...] = ()
        self._since_s = math.inf
        self.has_withdrawn = False
        """The peer has been in a round without any work, so its group no longer expects it."""

    @property
    def is_waiting(self) -> bool:
        return self._since_s < math.inf

    def is_late(self, now_s: float) -> bool:
        return now_s >= self._since_s + LATE_S

    def has_stalled(self, now_s: float) -> bool:
        return self.has_withdrawn or now_s >= self._since_s + STALLED_S

    def changes_at_s(self, now_s: float) -> float:
        times = (self._since_s + LATE_S, self._since_s + STALLED_S)
        return next((at_s for at_s in times if at_s > now_s), math.inf)

    def want(self, now_s: float, positions: tuple[int, ...]) -> None:
        """Wait for these samples, in place of others. With none, stop waiting."""
        if not self.is_streamed or positions == self._wanted:
            return
        self._wanted = positions
        self._since_s = min(self._since_s, now_s)
        if not positions:
            self.prepared(positions)

    def prepared(self, positions: tuple[int, ...]) -> None:
        if positions == self._wanted:
            self._since_s = math.inf
            self.has_withdrawn = False

    def requests(self) -> list[PrepareSamples]:
        """Return the effect that tells the shell what is wanted, if that has changed."""
        if self._wanted == self._requested:
            return []
        self._requested = self._wanted
        return [PrepareSamples(self._wanted)]

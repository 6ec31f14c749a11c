"""Before a member leaves for good, the others download whatever only it has.

One member is enough for base weights. While no download advances, further ones try in turn, and in
the end the leaver gives up.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from murmura.protocols.pipeline.copies.holdings import Holdings
from murmura.protocols.pipeline.copies.messages import Copy

TURN_S: Final = 20.0
STALLED_S: Final = 90.0


class Departure:
    def __init__(self) -> None:
        self.weights: list[int] = []
        """The stages whose base weights would leave with this member."""
        self.copies: list[Copy] = []
        """The copies that the run needs, and that would leave with this member."""
        self.weights_to_fetch: list[int] = []
        """The stages whose base weights this member should take over."""
        self._fewest = 0
        """The fewest transfers that have been pending. Training keeps adding best models."""
        self._idle_s = 0.0
        self._idle_since_s: float | None = None

    @property
    def is_stalled(self) -> bool:
        return self._idle_s >= STALLED_S

    def look(self, now_s: float, holdings: Holdings) -> None:
        own = holdings.inventories[holdings.me]
        leaving = holdings.leaving_weights
        held = (own.built, *own.weights) if own.for_good else ()
        self.weights = [stage for stage in leaving if stage in held]
        self.copies = sorted(set(_last_copies(holdings))) if own.for_good else []
        pending = len(leaving) + len(self.copies)
        if pending < self._fewest or not self._fewest:
            self._fewest = pending
            self._idle_s = 0.0
        elif self._idle_since_s is not None:
            self._idle_s += now_s - self._idle_since_s
        is_busy = any(found.busy for found in holdings.inventories.values() if not found.leaving)
        self._idle_since_s = now_s if pending and not is_busy else None
        rank = sum(peer < holdings.me for peer in holdings.staying)
        is_due = not own.leaving and rank * TURN_S <= self._idle_s
        self.weights_to_fetch = leaving if is_due else []


def _last_copies(holdings: Holdings) -> Iterator[Copy]:
    for alike in _needed(holdings):
        holders = {peer for copy in alike for peer in holdings.holders.get(copy, ())}
        if holdings.me in holders and holders.isdisjoint(holdings.staying):
            yield alike[-1]


def _needed(holdings: Holdings) -> Iterator[list[Copy]]:
    """Yield groups of interchangeable copies. While all stages have hosts, those write new ones."""
    if (handover := holdings.inventories[holdings.me].handover) is not None:
        yield [handover]
    for stage in range(holdings.settings.stages):
        yield holdings.best(stage)
        if stage in holdings.lost:
            yield holdings.current(stage)
        if holdings.lost and holdings.available is not None:
            yield holdings.states(stage, holdings.available.step)

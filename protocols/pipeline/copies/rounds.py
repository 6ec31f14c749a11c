"""The leader chooses the step that all stages copy next, as soon as the last round has spread."""

from __future__ import annotations

import math
from typing import Final

from murmura.protocols.pipeline.copies.holdings import Holdings

INTERVAL_S: Final = 30.0
_WRITE_BYTES_PER_S: Final = 2.5e6
"""On a fast link, this limits the wear of the disk."""
_NOTICE_S: Final = 1.0
"""The time that members get to hear of a round."""
_STEP_S_MIN: Final = 0.01
"""A step's duration may come from another member's certificate."""


class Rounds:
    def __init__(self) -> None:
        self.next_step = 0
        self._began_s = -math.inf
        self._busy_s = -math.inf
        """When this member last worked on the round."""

    def look(self, now_s: float, holdings: Holdings) -> None:
        situation = holdings.situation
        if situation.leader != holdings.me and situation.leader in holdings.inventories:
            self.next_step = holdings.inventories[situation.leader].next_step
        if holdings.inventories[holdings.me].busy:
            self._busy_s = now_s
        if situation.record.step < self.next_step:
            self._began_s = now_s
        elif situation.leader == holdings.me and self._has_ended(now_s, holdings):
            ahead = math.ceil(_NOTICE_S / max(situation.step_s or _NOTICE_S, _STEP_S_MIN))
            self.next_step = min(situation.record.step + ahead, holdings.settings.steps)
            self._began_s = now_s

    def _has_ended(self, now_s: float, holdings: Holdings) -> bool:
        if not self.next_step:
            return True
        written = sum(c.byte_count for c in holdings.own if c.round == holdings.complete)
        interval_s = max(INTERVAL_S, written / _WRITE_BYTES_PER_S)
        if any(inventory.busy for inventory in holdings.inventories.values()):
            # A slow member must not make everyone's copies old.
            interval_s = 4 * max(interval_s, self._busy_s - self._began_s)
        return now_s >= self._began_s + interval_s

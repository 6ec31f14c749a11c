"""Eviction of a member that holds up a step, whatever progress it claims.

Trainers name the member that they have waited for longest. The leader acts on that only when its own
clock shows that nothing has been counted for too long.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.view import ROUND_MAX

STALL_ROUND: Final = ROUND_MAX
"""Marks a `ReduceStuck` as a trainer's complaint. No all-reduce has it, so earlier releases ignore it."""
_PATIENCE: Final = 10
"""The stall timeout, in step times or in deadlines, whichever is longer."""
_HISTORY: Final = 8


class Waits:
    """The members that one trainer is waiting for."""

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._since_s: dict[PeerID, float] = {}
        self._named_s = -math.inf

    def clear(self) -> None:
        self._since_s.clear()

    def overdue(self, now_s: float, awaited: Iterable[PeerID]) -> PeerID | None:
        """Record the awaited members, and return the one to complain about, at most once per period."""
        self._since_s = {peer: self._since_s.get(peer, now_s) for peer in sorted(awaited)}
        peer = min(self._since_s, key=self._since_s.__getitem__, default=None)
        if peer is None or now_s < max(self._since_s[peer], self._named_s) + self._period_s:
            return None
        self._named_s = now_s
        return peer


class StallClock:
    """The leader's timer for a step that makes no progress."""

    def __init__(self, settings: LedgerSettings) -> None:
        self._settings = settings
        self._steps_s: deque[float] = deque(maxlen=_HISTORY)
        self._opened_s: float | None = None
        self._advanced_s = 0.0
        self._fewest_missing = math.inf
        self._upheld: set[PeerID] = set()

    @property
    def limit_s(self) -> float:
        """The timeout. It follows the fastest recent step or, before there is one, the size of the run."""
        usual_s = _PATIENCE * min(self._steps_s, default=math.inf)
        return max(_PATIENCE * self._settings.reduce_s, min(usual_s, self._settings.work_s_max))

    def open_step(self, now_s: float, *, from_start: bool) -> None:
        if self._opened_s is not None:
            self._steps_s.append(now_s - self._opened_s)
        self._opened_s = now_s if from_start else None
        self._advanced_s = now_s
        self._fewest_missing = math.inf
        self._upheld.clear()

    def member_left(self, now_s: float) -> None:
        """Restart the timer, because a removed member's work must be repeated."""
        self._advanced_s = now_s
        self._fewest_missing = math.inf

    def counted(self, now_s: float, missing: int) -> None:
        """Note how many microbatches the step lacks. Repeating discarded work is no progress."""
        if missing < self._fewest_missing:
            self._advanced_s = now_s
            self._fewest_missing = missing

    def upholds(self, now_s: float, trainer: PeerID) -> bool:
        """Decide on a complaint. Each trainer gets one per step, so false ones cannot crowd out the rest."""
        if trainer in self._upheld or now_s - self._advanced_s <= self.limit_s:
            return False
        self._upheld.add(trainer)
        self._advanced_s = now_s
        return True

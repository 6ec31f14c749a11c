"""Schedules DHT lookups of prefixes: first those that searches wait for, then due refreshes."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from murmura.protocols.moe.uid import Prefix
from murmura.protocols.moe.view import HostStatement, PrefixView

LOOKS_AT_ONCE: Final = 16
PATIENCE_S: Final = 1.0
"""A search proceeds without the lookups that take longer than this."""
LATE_S: Final = 5.0
"""A slower lookup stops blocking others. Its result is still used unless a later one has arrived."""
TOLD_S: Final = 1.0
"""Reporting interval while lookups are always in flight, as when many prefixes are watched."""
AGAIN_S: Final = 0.5
"""Minimum interval between lookups of a prefix, however many calls fail."""
TICK_S: Final = 0.1
"""Polling interval for due lookups."""


class LookUps:
    """One node's lookups. Call `begin` every TICK_S, and after a lookup is requested or ends."""

    def __init__(self, view: PrefixView) -> None:
        self._view = view
        self._hurried: deque[Prefix] = deque()
        self._in_flight: dict[Prefix, float] = {}
        """Start time of each lookup in flight."""
        self._failed_s: dict[Prefix, float] = {}
        """Start time of the latest failed lookup, until a later one succeeds."""
        self._told_s = -math.inf

    def hurry(self, prefixes: Iterable[Prefix], now_s: float) -> None:
        """Prioritize these prefixes: a search waits for them, or their cached records proved wrong."""
        known = {*self._hurried}
        self._hurried.extend(
            prefix
            for prefix in dict.fromkeys(prefixes)
            if prefix not in known and now_s - self._view.asked_s(prefix) >= AGAIN_S
        )

    def begin(self, now_s: float) -> Sequence[Prefix]:
        """Return the lookups to start now."""
        begun = []
        for prefix in [p for p, at_s in self._in_flight.items() if now_s - at_s >= LATE_S]:
            del self._in_flight[prefix]
        for prefix in [*self._hurried, *self._view.due(now_s)]:
            if len(self._in_flight) >= LOOKS_AT_ONCE:
                break
            failed_s = self._failed_s.get(prefix, -math.inf)
            if prefix not in self._in_flight and now_s - failed_s >= AGAIN_S:
                self._in_flight[prefix] = now_s
                begun.append(prefix)
        started = {*begun}
        self._hurried = deque(prefix for prefix in self._hurried if prefix not in started)
        return begun

    def began_to_answer(
        self, prefix: Prefix, statements: Iterable[HostStatement], *, asked_s: float
    ) -> None:
        """Record the first non-empty response, so a search with no cached data need not wait for all."""
        self._view.learn(prefix, statements, asked_s=asked_s, whole=False)

    def ended(
        self,
        prefix: Prefix,
        statements: Iterable[HostStatement] | None,
        *,
        asked_s: float,
        now_s: float,
    ) -> bool:
        """Record the result of a lookup; None means that it failed.

        Returns whether to report the view now: when no lookup is in flight, and every TOLD_S.
        """
        if self._in_flight.get(prefix, math.inf) <= asked_s:
            del self._in_flight[prefix]
        # Responses may be reordered: a late one must not hide the failure of a later lookup.
        failed_s = self._failed_s.get(prefix, -math.inf)
        if statements is None:
            self._failed_s[prefix] = max(asked_s, failed_s)
        else:
            if asked_s >= failed_s:
                self._failed_s.pop(prefix, None)
            self._view.learn(prefix, statements, asked_s=asked_s)
        if self._in_flight and now_s - self._told_s < TOLD_S:
            return False
        self._told_s = now_s
        return True

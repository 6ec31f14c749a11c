"""The work that members have delivered in recent rounds, timed by this peer's own clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from murmura.protocols.collective.plan import Plan, WorkReport

_ROUNDS_MIN: Final = 2
_ROUNDS_MAX: Final = 6
_DELIVERED_SHARE: Final = 1 / 3
"""A round that others begin can halve an honest member's work."""


@dataclass(frozen=True, slots=True)
class _Work:
    planned: int
    delivered: int
    seconds: float


class Deliveries:
    """Rates are in samples per second, including all waits. Delaying a round does not raise one."""

    def __init__(self) -> None:
        self._rounds: dict[bytes, deque[_Work]] = {}
        self._totals: dict[bytes, _Work] = {}

    def record(self, plan: Plan, reports: Mapping[bytes, WorkReport], seconds: float) -> None:
        """Add a round. A member's first one is left out, because its speed was unknown."""
        shares = [share for share in plan.shares if share.name in reports and share.age]
        self._rounds = {s.name: self._rounds.get(s.name, deque(maxlen=_ROUNDS_MAX)) for s in shares}
        for share in shares:
            delivered = min(reports[share.name].samples, share.backlog + share.count)
            self._rounds[share.name].append(_Work(share.target, delivered, seconds))
        totals = {
            name: _Work(
                sum(work.planned for work in rounds),
                sum(work.delivered for work in rounds),
                sum(work.seconds for work in rounds),
            )
            for name, rounds in self._rounds.items()
            if len(rounds) >= _ROUNDS_MIN
        }
        self._totals = {
            name: work for name, work in totals.items() if work.planned and work.seconds
        }

    def rate(self, name: bytes) -> float | None:
        """Return what a member delivers; None until it is measured."""
        work = self._totals.get(name)
        return work.delivered / work.seconds if work else None

    def best_rate(self, name: bytes) -> float:
        """Return what a member would deliver in rounds like the smoothest recent one."""
        if (total := self._totals.get(name)) is None:
            return 0.0
        rounds = (work for work in self._rounds[name] if work.seconds)
        return max(work.planned / work.seconds for work in rounds) * _credible(total)

    def speeds(self, plan: Plan) -> dict[bytes, float]:
        """Return the samples per second of computing that members state, as far as they deliver."""
        return {
            share.name: _credible(work) / share.sample_s
            for share in plan.shares
            if share.sample_s and (work := self._totals.get(share.name))
        }


def _credible(work: _Work) -> float:
    """Return the share of its stated speed that a member's deliveries support."""
    return min(1.0, max(1, work.delivered) / work.planned / _DELIVERED_SHARE)

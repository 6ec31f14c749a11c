"""Adaptive rebalancing: moves members to the bottleneck stage (SWARM, arXiv:2301.11913, section 3.2).

Every microbatch passes through all stages, so the stage with the lowest total throughput limits the run.

Rules:
  - A change involves two stages: the slower one gets a member of the faster one, or they swap a member each.
  - A move must justify its state transfer: the slower stage must gain a quarter of the incoming member's throughput.
    Measurement noise therefore does not move members back and forth.
  - A moved member serves nothing for a while. A stage is left alone while a member fetches its state or wants to
    leave, and until joining peers have measured their throughput.
  - A stage has a cooldown after each move. All stages have one after a change of leader, which does not know of the
    last move.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.members.placement import MemberStatus, Staffing

_LOOK_SHARE: Final = 0.1
"""The interval between checks, as a fraction of the cooldown."""
_GAIN_MIN: Final = 0.25
"""The minimum gain, as a fraction of the incoming member's throughput."""
_STAY_MIN: Final = 2
"""The minimum number of members that a stage keeps in a move without a swap."""


class Balance:
    """Decides when and how to rebalance. It lasts as long as its leader.

    Args:
      period_s: A stage's cooldown; 0 disables rebalancing.
    """

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._due_s: float | None = None
        self._rests_until_s: dict[int, float] = {}

    def is_due(self, now_s: float) -> bool:
        """Return whether a check is due. With thousands of members, checking at every step would be too slow."""
        if self._due_s is None:
            self._due_s = now_s + self._period_s
        return self._period_s > 0 and now_s >= self._due_s

    def moves(self, now_s: float, staffing: Staffing) -> dict[PeerID, int]:
        """Return the members to move and their new stages. Each stage takes part in at most one change."""
        self._due_s = now_s + _LOOK_SHARE * self._period_s
        free = [
            stage
            for stage in sorted(range(staffing.stages), key=staffing.speed)
            if now_s >= self._rests_until_s.get(stage, -math.inf) and staffing.is_settled(stage)
        ]
        found: dict[PeerID, int] = {}
        while len(free) > 1:
            slow = free[0]
            fast = free.pop()
            exchange = _exchange(staffing, slow, fast)
            if exchange:
                found |= exchange
                free.remove(slow)
                for stage in (slow, fast):
                    self._rests_until_s[stage] = now_s + self._period_s
        return found


def _exchange(staffing: Staffing, slow: int, fast: int) -> dict[PeerID, int]:
    """Choose a member to move to the slower stage and, for a swap, one to move to the faster stage."""
    gap = staffing.speed(fast) - staffing.speed(slow)
    givers = staffing.staying(fast)
    takers = staffing.staying(slow)
    movers = [status for status in givers if status.can_host(slow)]
    returners = [status for status in takers if status.can_host(fast)]
    if movers and len(givers) > _STAY_MIN:
        mover = _best(staffing, movers, gap, back=0.0)
        if mover is not None:
            return {mover.member.peer: slow}
    if min(len(givers), len(takers)) < _STAY_MIN or not (movers and returners):
        return {}
    slowest = min(returners, key=lambda s: (staffing.speed_of(s), s.member.peer))
    mover = _best(staffing, movers, gap, back=staffing.speed_of(slowest))
    return {mover.member.peer: slow, slowest.member.peer: fast} if mover is not None else {}


def _best(
    staffing: Staffing, givers: Sequence[MemberStatus], gap: float, *, back: float
) -> MemberStatus | None:
    """Return the member whose move gains the most for the slower stage, or None if the gain is too small.

    Args:
      gap: The difference between the two stages' throughputs.
      back: The throughput of the member that moves the other way.
    """

    def gain(status: MemberStatus) -> float:
        moved = staffing.speed_of(status) - back
        return min(moved, gap - moved)

    best = min(givers, key=lambda status: (-gain(status), status.member.peer))
    return best if gain(best) >= _GAIN_MIN * staffing.speed_of(best) else None

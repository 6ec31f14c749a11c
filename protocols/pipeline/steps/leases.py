"""The leader's assignment of microbatches to trainers. Leases avoid duplicate work; correctness never depends on them.

Rules:
  - A trainer holds a microbatch until the step commits, since a fence may require it again. An idle trainer takes over
    an overdue microbatch only when nothing else is left.
  - A microbatch that was assigned once is never *fresh* again: its next holder first asks the members what they counted.
  - Generations only grow, also across leaders: their high bits are the leader's record index and ballot round.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import ids_of

TRAINERS_MAX: Final = 16384
"""The limit on a run's members. Further trainers get no reply until others fall silent."""
_COUNTER_BITS: Final = 20
_ROUND_BITS: Final = 12
_DOUBLINGS_MAX: Final = 6


def first_generation(index: int, ballot_round: int) -> int:
    """Return a generation above all those of earlier indices, and of earlier rounds of this index."""
    return ((index << _ROUND_BITS) + min(ballot_round, (1 << _ROUND_BITS) - 1)) << _COUNTER_BITS


@dataclass(slots=True)
class _Assignment:
    """The last time that a microbatch was assigned or adopted."""

    since_s: float
    times: int = 1
    extended_s: float = 0.0


class Leases:
    """The leases of one step under one leader.

    Args:
      step: The step whose microbatches are assigned.
      known: Whether this leader has assigned the step from its start. If not, no microbatch is fresh.
      grace_s: How long a lease may be in flight before its trainer must confirm it.
      lease_s: How long a trainer may hold a microbatch while another is idle.
    """

    __slots__ = (
        "_assigned",
        "_generation",
        "_grace_s",
        "_held",
        "_held_by_any",
        "_lease_s",
        "_none_overdue_until_s",
        "_unseen",
        "step",
        "touched",
    )

    def __init__(
        self,
        step: int,
        *,
        generation: int,
        known: bool,
        all_ids: int,
        grace_s: float,
        lease_s: float = 60.0,
    ) -> None:
        self.step = step
        self.touched = 0 if known else all_ids
        self._generation = generation
        self._grace_s = grace_s
        self._lease_s = lease_s
        self._held: dict[PeerID, int] = {}
        self._held_by_any = 0
        self._none_overdue_until_s = -math.inf
        self._unseen: dict[PeerID, dict[int, tuple[int, float]]] = {}
        self._assigned: dict[int, _Assignment] = {}

    def raise_generation(self, generation: int) -> None:
        """Move to a new index, so that later leases outrank any that a rival leader assigned under an older one."""
        self._generation = max(self._generation, generation)
        self._none_overdue_until_s = -math.inf  # the needed set may have changed

    def held(self) -> int:
        """The microbatches that some trainer holds."""
        return self._held_by_any

    def held_by(self, trainer: PeerID) -> int:
        return self._held.get(trainer, 0)

    def renew(self, now_s: float, trainer: PeerID, holding: int, seen: int) -> int:
        """Record the microbatches that a trainer reports. Adopt the unheld ones, and return those held by others.

        A lease of a generation that the trainer has not seen is in flight or lost. It stays reserved for `grace_s`.
        """
        if trainer not in self._held and len(self._held) >= TRAINERS_MAX:
            return 0
        on_its_way = 0
        unseen = self._unseen.get(trainer)
        if unseen:
            for microbatch, (generation, assigned_s) in list(unseen.items()):
                if generation > seen and now_s - assigned_s <= self._grace_s:
                    on_its_way |= 1 << microbatch
                else:
                    del unseen[microbatch]
        before = self._held.get(trainer, 0)
        lost = 0
        if holding & ~before:
            lost = holding & ~before & self._held_by_any
            holding &= ~lost
            for microbatch in ids_of(holding & ~before):
                self._assigned.setdefault(microbatch, self._assigned_now(now_s))
            self.touched |= holding
        self._hold(trainer, holding | on_its_way & before)
        return lost

    def extend(self, now_s: float, ids: int, most_s: float) -> None:
        """Restart the timers of microbatches that a member is computing, up to `most_s` after their assignment."""
        for microbatch in ids_of(ids & self._held_by_any):
            assigned = self._assigned[microbatch]
            assigned.extended_s = min(now_s - assigned.since_s, most_s)

    def _hold(self, trainer: PeerID, ids: int) -> None:
        """Record a trainer's microbatches, none of which another trainer holds."""
        self._held_by_any = self._held_by_any & ~self._held.get(trainer, 0) | ids
        self._held[trainer] = ids

    def expire(self, trainer: PeerID) -> None:
        """Revoke the leases of a silent trainer."""
        self._held_by_any &= ~self._held.pop(trainer, 0)
        self._unseen.pop(trainer, None)

    def trainers(self) -> list[PeerID]:
        return list(self._held)

    def assign(
        self, now_s: float, trainer: PeerID, slots: int, needed: int
    ) -> tuple[int, int, bool]:
        """Lease up to `slots` of the unheld `needed` microbatches: fresh ones first, never mixed with others.

        If all are held, overdue ones are reassigned, including the trainer's own: its new claim recovers lost replies.

        Returns:
          (ids, generation, fresh). `ids` is 0 if there is nothing to assign.
        """
        if slots <= 0 or trainer not in self._held:
            return 0, self._generation, True
        free = needed & ~self._held_by_any
        fresh = free & ~self.touched
        wanted = fresh or free or self._overdue(now_s, needed)
        chosen = _lowest(wanted, slots)
        if not chosen:
            return 0, self._generation, True
        self._generation += 1
        self._give(now_s, trainer, chosen)
        return chosen, self._generation, bool(fresh)

    def _give(self, now_s: float, trainer: PeerID, chosen: int) -> None:
        if chosen & self._held_by_any:
            for other, ids in self._held.items():
                self._held[other] = ids & ~chosen
        self._hold(trainer, self._held[trainer] | chosen)
        self.touched |= chosen
        unseen = self._unseen.setdefault(trainer, {})
        for microbatch in ids_of(chosen):
            unseen[microbatch] = (self._generation, now_s)
            assigned = self._assigned.get(microbatch)
            times = assigned.times + 1 if assigned is not None else 1
            self._assigned[microbatch] = self._assigned_now(now_s, times)

    def _assigned_now(self, now_s: float, times: int = 1) -> _Assignment:
        due_s = now_s + self._lease_s
        self._none_overdue_until_s = min(self._none_overdue_until_s, due_s)
        return _Assignment(now_s, times)

    def _overdue(self, now_s: float, needed: int) -> int:
        """Return the overdue microbatches. Each reassignment doubles a microbatch's timeout.

        Every idle trainer's request leads here, so an empty result is cached.
        """
        if now_s < self._none_overdue_until_s:
            return 0
        overdue = 0
        next_s = math.inf
        for microbatch in ids_of(needed):
            assigned = self._assigned[microbatch]
            lease_s = self._lease_s * 2 ** min(assigned.times - 1, _DOUBLINGS_MAX)
            due_s = assigned.since_s + assigned.extended_s + lease_s
            if now_s > due_s:
                overdue |= 1 << microbatch
            else:
                next_s = min(next_s, due_s)
        if not overdue:
            self._none_overdue_until_s = next_s
        return overdue


def _lowest(ids: int, count: int) -> int:
    """Return the `count` lowest microbatches of a set."""
    chosen = 0
    while ids and count > 0:
        low = ids & -ids
        chosen |= low
        ids ^= low
        count -= 1
    return chosen

"""Lets a neighbour that is far behind catch up before its models are averaged into ours.

An average gives our own model little weight, so a stale one would undo most of our progress. A
batch count cannot tell a stale neighbour from a slow one. So the count matters only at the first
contact, and only until the neighbour has averaged with enough of our pushes to be close to us.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from murmura.protocols.gossip.messages import Push

LEAD_MIN: Final = 32
"""A lead of more batches than this is worth protecting."""
EXCHANGES: Final = 16
"""Pushes of each part by each side, and averages by the neighbour, before its models count again.
Its screen leaves out our first models, so this must exceed the probation in `trust`.
"""
BATCHES_PER_AVERAGE: Final = 8
"""The longest wait for each of those averages. Two peers that each seem ahead, as on a slow link,
would otherwise refuse each other's models forever.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Goal:
    """The counts at which a neighbour has caught up."""

    own_sequence: int = 0
    sequence: int = 0
    averages: int = 0
    trained: int = 0

    @classmethod
    def after(cls, push: Push, own_sequence: int, parts: int) -> _Goal:
        exchanges = EXCHANGES * parts
        return cls(
            own_sequence=own_sequence + exchanges,
            sequence=push.sequence + exchanges,
            averages=push.averages + exchanges,
            trained=push.trained + exchanges * BATCHES_PER_AVERAGE,
        )

    def is_reached(self, push: Push, own_sequence: int) -> bool:
        have_pushed = own_sequence >= self.own_sequence and push.sequence >= self.sequence
        # While it waits for a silent neighbour, it pushes far more often than it averages.
        has_averaged = push.averages >= self.averages or push.trained >= self.trained
        return have_pushed and has_averaged


@dataclass(slots=True)
class CatchingUp:
    """One neighbour's state. It is forgotten when the peer stops being a neighbour."""

    parts: int = 0
    """The number of averages that must still be checked for harm."""
    knows_us: bool = True
    """False while it refuses our pushes because it has not found us in the DHT."""
    _epoch: int = -1
    _goal: _Goal = _Goal()

    def is_behind(self, push: Push, *, lead: int, sequence: int, parts: int) -> bool:
        """Return whether to leave this model out.

        Args:
          lead: the batches by which our model is ahead, beyond those between two pushes.
          sequence: of our newest snapshot.
        """
        if push.epoch > self._epoch:
            self._epoch = push.epoch
            is_stale = lead > LEAD_MIN
            self._goal = _Goal.after(push, sequence, parts) if is_stale else _Goal()
            self.parts = parts if is_stale else 0
        is_behind = not self._goal.is_reached(push, sequence)
        if is_behind and not self.knows_us:  # it cannot catch up yet
            self._goal = _Goal.after(push, sequence, parts)
        return is_behind

    def averaged(self) -> bool:
        """Note an average with its model. Return whether the model may still be stale."""
        was_behind = self.parts > 0
        self.parts = max(0, self.parts - 1)
        return was_behind

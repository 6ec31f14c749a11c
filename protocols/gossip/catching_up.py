"""Lets a neighbour that is far behind catch up before its models are averaged into ours.

An average gives our own model little weight, so a stale one would undo most of our progress. A
batch count cannot tell a stale neighbour from a slow one. So the count matters only at the first
contact, and only until both sides have pushed often enough for the neighbour to be close to us.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from murmura.protocols.gossip.messages import Push

LEAD_MIN: Final = 32
"""A lead of more batches than this is worth protecting."""
EXCHANGES: Final = 16
"""Pushes of each part, by each side, before the neighbour's models count again."""


@dataclass(slots=True)
class CatchingUp:
    """One neighbour's state. It is forgotten when the peer stops being a neighbour."""

    parts: int = 0
    """The number of averages that must still be checked for harm."""
    knows_us: bool = True
    """False while it refuses our pushes because it has not found us in the DHT."""
    _epoch: int = -1
    _until: tuple[int, int] = (0, 0)
    """Our sequence number and the neighbour's."""

    def is_behind(self, push: Push, *, lead: int, sequence: int, parts: int) -> bool:
        """Return whether to leave this model out.

        Args:
          lead: the batches by which our model is ahead, beyond those between two pushes.
          sequence: of our newest snapshot.
        """
        until = sequence + EXCHANGES * parts, push.sequence + EXCHANGES * parts
        if push.epoch > self._epoch:
            self._epoch = push.epoch
            self._until, self.parts = (until, parts) if lead > LEAD_MIN else ((0, 0), 0)
        is_behind = sequence < self._until[0] or push.sequence < self._until[1]
        if is_behind and not self.knows_us:  # it cannot catch up yet
            self._until = until
        return is_behind

    def averaged(self) -> bool:
        """Note an average with its model. Return whether the model may still be stale."""
        was_behind = self.parts > 0
        self.parts = max(0, self.parts - 1)
        return was_behind

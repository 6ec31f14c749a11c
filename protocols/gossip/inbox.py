"""Buffers for received models awaiting averaging: at most one per part and neighbour.

Each part has its own buffer and is averaged separately. Pushing a quarter of the tensors gives four.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from murmura.protocols.gossip.messages import Push, Verdict
from murmura.protocols.ids import PeerID

REPLACED_MAX: Final = 16
"""Maximum models examined per sender and part between two of our batches. A peer 16 times faster is
plausible; beyond that we would spend more time on its models than on our own.
"""


@dataclass(frozen=True, slots=True)
class Held:
    """A buffered model."""

    handle: int
    age: tuple[int, int]


@dataclass(slots=True)
class _Sender:
    newest: tuple[int, int]
    looked_at: int = 0
    """Models examined since our last batch."""


class Inbox:
    """The buffers of one peer, one for each part."""

    def __init__(self, parts: int) -> None:
        self._held: list[dict[PeerID, Held]] = [{} for _ in range(parts)]
        self._senders: dict[tuple[PeerID, int], _Sender] = {}

    def offer(self, peer: PeerID, push: Push, handle: int) -> tuple[Verdict, int | None]:
        """Buffer a neighbour's validated model if it is new. Also returns the handle that it replaces."""
        sender = self._senders.get((peer, push.part))
        if sender is None:
            sender = self._senders[peer, push.part] = _Sender((-1, -1))
        if push.age <= sender.newest:
            return "old", None
        sender.looked_at += 1
        if sender.looked_at > REPLACED_MAX:
            return "too-often", None
        sender.newest = push.age
        buffer = self._held[push.part]
        replaced = buffer.get(peer)
        buffer[peer] = Held(handle, push.age)
        return "taken", replaced.handle if replaced is not None else None

    def batch_done(self) -> None:
        """Reset the per-sender rate limits."""
        for sender in self._senders.values():
            sender.looked_at = 0

    def count(self, part: int) -> int:
        """Return how many distinct senders' models wait."""
        return len(self._held[part])

    def total(self) -> int:
        return sum(map(len, self._held))

    def take(self, part: int) -> tuple[tuple[PeerID, int], ...]:
        """Empty a buffer: each model is averaged once."""
        taken = tuple((peer, held.handle) for peer, held in sorted(self._held[part].items()))
        self._held[part] = {}
        return taken

    def keep_only(
        self, peers: Collection[PeerID], known: Collection[PeerID] | None = None
    ) -> list[int]:
        """Drop the models of former neighbours, and return their handles.

        A peer's newest position is remembered while it is `known` (None: while it is a neighbour), so
        that its old models are still refused if it becomes a neighbour again.
        """
        remembered = peers if known is None else known
        for key in [key for key in self._senders if key[0] not in remembered]:
            del self._senders[key]
        dropped: list[int] = []
        for buffer in self._held:
            gone = [peer for peer in buffer if peer not in peers]
            dropped.extend(buffer.pop(peer).handle for peer in gone)
        return dropped

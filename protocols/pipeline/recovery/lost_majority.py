"""Decides when the members of a stuck run roll back to their checkpoints.

Ending one's membership is always safe, because a crash does the same. The node then resumes from disk (`restart`).

**Too few members are left** (`LostMajority`, at every member). A member without a majority waits, since the others may be
partitioned from it and still deciding. But a node that returns from disk proves that its former incarnation has ended.
Once the incarnations that may still be alive form no quorum, this term can decide nothing more.

**A stage's state is lost** (`LostStages`, at the leader). All replicas of a stage crashed and rejoined with only older
checkpoints. If no peer brings the newest state in time, the leader tells all members to roll back (`GoBack`) to the newest
complete checkpoint.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import MEMBERS_MAX, Member, Record


class LostMajority:
    """The incarnations that have ended, as reported by the nodes that returned."""

    def __init__(self) -> None:
        self._over: set[Member] = set()

    def back(
        self, record: Record, peer: PeerID, incarnation: int, suspended: Collection[PeerID] = ()
    ) -> bool:
        """Record that a peer returned with this incarnation. Return whether the record's other members are no longer a quorum."""
        member = record.view.find(peer)
        if member is None or member.incarnation == incarnation:
            return False
        self._over = {m for m in record.members if m in self._over} | {member}
        living = [m.peer for m in record.members if m not in self._over and m.peer not in suspended]
        return not record.view.is_quorum(living)


LOST_SILENCES: Final = 20.0
"""How long to wait, in `silence_s`, for a replica that may only be partitioned. Its state is newer than any checkpoint."""


class LostStages:
    """The stages of which members have checkpoints, and how long the run has needed them.

    Args:
      patience_s: How long to wait for a peer with the newest state.
    """

    def __init__(self, *, patience_s: float) -> None:
        self._patience_s = patience_s
        self._on_disk: dict[PeerID, frozenset[int]] = {}
        self._since_s: float | None = None

    def back(self, peer: PeerID, stages: Collection[int]) -> None:
        """Record that a peer has returned with checkpoints of these stages."""
        self._on_disk.pop(peer, None)
        if len(self._on_disk) >= MEMBERS_MAX:
            del self._on_disk[next(iter(self._on_disk))]
        self._on_disk[peer] = frozenset(stages)

    def are_due(self, now_s: float, record: Record, lost: Collection[int]) -> bool:
        """Return whether to roll back: the wait for the lost stages is over, and members have checkpoints of all of them.

        Args:
          lost: The stages whose state no member has. Empty unless this node is the leader.
        """
        found = {stage for m in record.members for stage in self._on_disk.get(m.peer, ())}
        if not lost or not found.issuperset(lost):
            self._since_s = None
            return False
        if self._since_s is None:
            self._since_s = now_s
        return now_s - self._since_s >= self._patience_s

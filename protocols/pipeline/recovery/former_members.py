"""Former members whose checkpoints a run may resume from, although they have no vote.

Each departure shrinks the membership, and only the last members decide how to resume (`restart`). The checkpoints that
they need may be with members that left earlier, such as the only replica of a stage.

Rules:
  - A node listens to every peer that its records name since its oldest checkpoint. Members that left before that have
    no matching checkpoint. A node without a checkpoint, which joined after the last step, listens to all of them: it may be
    the only voter, and then depends on their checkpoints.
  - A node that waits long introduces its former members to each other, because the holders of a step and the voters
    may never have met. That gives the introducer no power that its own offers lack. An introduced peer is listened to,
    but not waited for.
  - In a private run, such a node also listens to an unknown peer whose record continues its own and names them both:
    that peer was admitted while this node was cut off. Records are not signed, so in a public run anyone could say that.
  - Former members cannot make a node abandon a history that is longer than theirs: one of them may have forced a term
    of its own while the others continued.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import Record, View, is_of_history

FORMER_MEMBERS_MAX: Final = 1024
"""Only the most recent former members are kept.

Each is sent this node's offers twice per `silence_s`, and further replicas of a stage would be of no use.
"""
_ALONE_SILENCES: Final = 20.0
"""How long to wait for former members, in `silence_s`, before following a history that they started without this node."""


class FormerMembers:
    """Collects the peers that have been members since a checkpoint.

    Args:
      since: The record that committed the checkpoint's step. If None, there is no checkpoint, and all records count.
    """

    def __init__(self, since: Record | None) -> None:
        self._since = _order(since) if since is not None else None
        self._named: dict[PeerID, None] = {}
        """Ordered by the last record that named them, oldest first."""

    def add(self, record: Record) -> None:
        """Add the journal's next record. Gaps are allowed."""
        if self._since is not None and _order(record) < self._since:
            # The preceding record still counts: its members reduced that step, and its record may have released them.
            self._named.clear()
        for peer in (*(member.peer for member in record.members), *record.let_go):
            self._named.pop(peer, None)
            self._named[peer] = None

    @property
    def peers(self) -> tuple[PeerID, ...]:
        return tuple(self._named)[-FORMER_MEMBERS_MAX:]


def decides_after(record: Record, peer: PeerID | None) -> bool:
    """Return whether a peer votes on how to resume, if `record` was the last record."""
    return peer in (record.view.voters if record.members else record.let_go)


class Circle:
    """The peers with which a returning node exchanges checkpoint offers, besides the newest record's members.

    Args:
      me, incarnation: The returning node.
      others: Its former fellow members.
    """

    def __init__(
        self, me: PeerID, incarnation: int, others: Iterable[PeerID], silence_s: float
    ) -> None:
        self._me = me
        self._incarnation = incarnation
        self._patience_s = _ALONE_SILENCES * silence_s
        self._lacks_since_s = math.inf
        self.others = frozenset(others)
        self.introduced: frozenset[PeerID] = frozenset()

    def audience(self, members: Iterable[PeerID]) -> list[PeerID]:
        """Return the recipients of this node's offers."""
        return sorted({*members, *self.others, *self.introduced} - {self._me})

    def learned(self, before: Iterable[PeerID]) -> None:
        """Add the members of a superseded record, which may still have checkpoints."""
        if len(self.others) < 2 * FORMER_MEMBERS_MAX:  # more suggests fabricated members
            self.others |= frozenset(before)

    def meet(self, peers: Iterable[PeerID]) -> None:
        """Add peers that this node has not been in the run with, as far as it knows."""
        if len(self.introduced) < FORMER_MEMBERS_MAX:
            self.introduced |= frozenset(peers)

    def look(self, now_s: float, *, lacks_stages: bool) -> None:
        """Record whether a quorum is present but no step is complete."""
        self._lacks_since_s = min(self._lacks_since_s, now_s) if lacks_stages else math.inf

    def follows(
        self, now_s: float, peer: PeerID, theirs: Record, ours: Record, members: View
    ) -> bool:
        """Return whether to believe a peer's claim that the run continues with the record `theirs`.

        A member is always believed. Other peers are believed if following them loses nothing, if their record names
        this incarnation (as a forced term may), or if this node has waited long for missing stages that they may hold.
        """
        if peer in members or continues_from(theirs, ours):
            return True
        named = theirs.view.find(self._me)
        if named is not None and named.incarnation == self._incarnation:
            return True
        return now_s >= self._lacks_since_s + self._patience_s


def continues_from(theirs: Record, ours: Record) -> bool:
    """Return whether the history of `theirs` includes that of `ours`, so that following it loses nothing."""
    return _order(theirs) >= _order(ours) and is_of_history(theirs, ours.epoch, ours.step)


def _order(record: Record) -> tuple[int, int]:
    return record.epoch, record.index

"""Former members whose checkpoints a run may resume from, although they have no vote.

Each departure shrinks the membership, and only the last members decide how to resume (`restart`). The checkpoints that
they need may be with members that left earlier, such as the only replica of a stage.

Rules:
  - A node listens to every peer that its records name since its oldest checkpoint. Members that left before that have
    no matching checkpoint.
  - Former members cannot draw a node out of a history that is longer than theirs: one of them may have forced a term
    of its own while the others continued.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import Record, View, is_of_history

COMPANIONS_MAX: Final = 1024
"""Those named last. Each is told twice in `silence_s` what we have, and a stage has no more replicas that are of use."""
_ALONE_SILENCES: Final = 20.0
"""So long those who left before are waited for, before the run that they have begun without us is taken for ours."""


class Companions:
    """Collects the peers that have been members since a checkpoint.

    Args:
      since: The record that committed the checkpoint's step. If None, there is no checkpoint, and only the last record counts.
    """

    def __init__(self, since: Record | None) -> None:
        self._since = _order(since) if since is not None else None
        self._named: dict[PeerID, None] = {}
        """Whoever was named last is the last."""

    def add(self, record: Record) -> None:
        """Take the next record of the journal; some may be missing."""
        if self._since is None or _order(record) < self._since:
            # The last one before still counts: its members have reduced that step, and may have left by its record.
            self._named.clear()
        for peer in (*(member.peer for member in record.members), *record.let_go):
            self._named.pop(peer, None)
            self._named[peer] = None

    @property
    def peers(self) -> tuple[PeerID, ...]:
        return tuple(self._named)[-COMPANIONS_MAX:]


def decides_after(record: Record, peer: PeerID | None) -> bool:
    """Tell whether a peer is one of those who left last, if this was the last record."""
    return peer in (record.view if record.members else record.let_go)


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

    def audience(self, members: Iterable[PeerID]) -> list[PeerID]:
        """Return whom we tell what we have."""
        return sorted({*members, *self.others} - {self._me})

    def learned(self, before: Iterable[PeerID]) -> None:
        """A newer record is known: who was a member before it may still have something."""
        if len(self.others) < 2 * COMPANIONS_MAX:  # else somebody makes members up
            self.others |= frozenset(before)

    def look(self, now_s: float, *, lacks_stages: bool) -> None:
        """Note whether those who decide are there, and no step is whole."""
        self._lacks_since_s = min(self._lacks_since_s, now_s) if lacks_stages else math.inf

    def follows(
        self, now_s: float, peer: PeerID, theirs: Record, ours: Record, members: View
    ) -> bool:
        """Tell whether a peer's word counts that the run goes on with this record: a member's always does.

        That of others does if nothing is lost by it; if it counts on us as we are now, as an operator's may; or if we have
        waited long for those without whom we cannot go on, and they may be there.
        """
        if peer in members or goes_on_from(theirs, ours):
            return True
        named = theirs.view.find(self._me)
        if named is not None and named.incarnation == self._incarnation:
            return True
        return now_s >= self._lacks_since_s + self._patience_s


def goes_on_from(theirs: Record, ours: Record) -> bool:
    """Tell whether the run of `theirs` contains all that `ours` ends, so that nothing is lost by following it."""
    return _order(theirs) >= _order(ours) and is_of_history(theirs, ours.epoch, ours.step)


def _order(record: Record) -> tuple[int, int]:
    return record.epoch, record.index

"""Resolves a fork: decides which of two histories of a run ends when they meet.

An operator can force a term without a majority (`--new-epoch`), so others may have done the same elsewhere. A member of
a forced history looks for the members that were absent (`Fork.absent`), and sends them its newest record. If they are in
another history, the losing one is abandoned, and each of its nodes joins the other as a new peer.

Rules:
  - Only a history that was forced since the fork can lose. One agreed by a quorum wins, whatever a peer claims,
    unless it is behind and lacks stages. Then both remain or, if the owner allows failovers, the forced one wins.
  - Of two forced histories, the one with more steps wins. The larger term, that is the larger nonce, breaks ties.
  - A member whose history has lost its majority, for example because the others have already left it, queries its
    former fellow members and follows them.
  - Only absent members of the last common record are believed, and only about a history of which they are members.
    Claims of non-members, or of members of this history, change nothing.
  - Their claims are not verified: records are unsigned, and nothing proves a step. See README.md.
  - Each node decides alone, so one side may briefly disagree, and both sides may yield at once. That loses nothing:
    a node that is not admitted resumes from disk (`restart`).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import Fork, Record, shape_problem

CALL_SILENCES: Final = 2.0
"""The interval between calls to absent members, in `silence_s`."""
_ANSWER_SILENCES: Final = 0.25


@dataclass(frozen=True, slots=True)
class Call:
    """Send a peer the newest record of this history."""

    peer: PeerID


@dataclass(frozen=True, slots=True)
class Ask:
    """Ask a peer whether its history is making progress, because this one is not."""

    peer: PeerID


@dataclass(frozen=True, slots=True)
class GiveWay:
    """Abandon this history, and join that of this record as a new peer."""

    record: Record


MergeEffect: TypeAlias = Call | Ask | GiveWay


class Merge:
    """One member's fork resolution. It lasts as long as the membership.

    Args:
      may_replace: Whether a peer's forced history may replace one that a quorum has agreed on.
    """

    def __init__(
        self,
        me: PeerID,
        silence_s: float,
        stages: int,
        *,
        now_s: float,
        may_replace: Callable[[PeerID], bool] = lambda peer: False,
    ) -> None:
        self._me = me
        self._may_replace = may_replace
        self._silence_s = silence_s
        self._stages = stages
        self._next_call_s = now_s
        self._answered_s: dict[PeerID, float] = {}
        """When each peer of another history was last answered."""

    @property
    def wake_at_s(self) -> float:
        return self._next_call_s

    def tick(self, now_s: float, ours: Record, *, majority: bool) -> list[MergeEffect]:
        """Contact the members that were absent at a fork or, without a majority, all current and absent members.

        Args:
          majority: Whether this history has a majority, and so can make progress.
        """
        if now_s < self._next_call_s:
            return []
        self._next_call_s = now_s + CALL_SILENCES * self._silence_s
        absent = _absent(ours.forks)
        if majority:
            return [Call(peer) for peer in sorted(absent) if peer not in ours.view]
        return [Ask(peer) for peer in sorted({*absent, *ours.view} - {self._me})]

    def told(
        self, now_s: float, ours: Record, peer: PeerID, theirs: Record, *, majority: bool
    ) -> list[MergeEffect]:
        """Handle a peer's claim that it is in a history whose newest record is `theirs`.

        Args:
          majority: Whether this history has a majority, and so can make progress.
        """
        if shape_problem(theirs, stages=self._stages) is not None or peer not in theirs.view:
            return []
        if not majority:
            knew = peer in ours.view or peer in _absent(ours.forks)
            return [GiveWay(theirs)] if knew and theirs.epoch != ours.epoch else []
        if gives_way(ours, theirs, speaker=peer):
            return [GiveWay(theirs)]
        if peer not in ours.view and _parted(theirs, ours):
            if _is_stranded(ours, theirs) and self._may_replace(peer):
                return [GiveWay(theirs)]
            return self._answer(now_s, peer)
        return []

    def _answer(self, now_s: float, peer: PeerID) -> list[MergeEffect]:
        """Tell a peer that this history continues. Rate-limited, because two equally long ones would answer each other forever."""
        self._answered_s = {
            known: at_s
            for known, at_s in self._answered_s.items()
            if now_s < at_s + _ANSWER_SILENCES * self._silence_s
        }
        if peer in self._answered_s:
            return []
        self._answered_s[peer] = now_s
        return [Call(peer)]


def gives_way(ours: Record, theirs: Record, *, speaker: PeerID) -> bool:
    """Return whether the history of `ours` loses to that of `theirs`, as reported by its member `speaker`."""
    own = _parted(ours, theirs)
    if speaker not in _absent(own) or speaker not in theirs.view:
        return False
    other = _parted(theirs, ours)
    if not other:
        # Theirs has always had a majority. But a replaced host that returns must not end the run.
        return not _is_stranded(theirs, ours)
    return (theirs.step, other[0].epoch) > (ours.step, own[0].epoch)


def shared_step(ours: Record, theirs: Record) -> int:
    """Return the last step that two histories have in common."""
    forks = (*_parted(ours, theirs), *_parted(theirs, ours))
    rollbacks = set(ours.began) ^ set(theirs.began)
    return min(ours.step, theirs.step, *(f.step for f in forks), *(term.step for term in rollbacks))


def _is_stranded(record: Record, other: Record) -> bool:
    """Return whether a history is behind another, and lacks hosts that it would need to catch up."""
    return record.step < other.step and _stages(record) < _stages(other)


def _stages(record: Record) -> int:
    return len({member.stage for member in record.view.hosts})


def _parted(record: Record, other: Record) -> tuple[Fork, ...]:
    """Return the forced terms in the history of `record` since it diverged from that of `other`, oldest first."""
    common = {fork.epoch for fork in other.forks}
    return tuple(fork for fork in record.forks if fork.epoch not in common)


def _absent(forks: tuple[Fork, ...]) -> set[PeerID]:
    return {peer for fork in forks for peer in fork.absent}

"""The leader's view of an all-reduce: which members have finished, and which are blocked by whom."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection
from statistics import median_low
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.messages import Reduced
from murmura.protocols.pipeline.progress import RATE_MIN
from murmura.protocols.pipeline.steps.rejections import is_rejection, outvoted
from murmura.protocols.pipeline.view import StageCommit, View

_NORM_RATIO_MAX: Final = 100.0
"""A norm that no second replica confirms is capped at this multiple of the other stages' median, or of 1."""
_SQUARED_NORM_MAX: Final = 1e100
"""Above any gradient that a stage counts, and small enough to add up."""


class Reducers:
    """The all-reduce status of one view's members. Each record has a new one."""

    __slots__ = ("_me", "_progress", "_stages", "_view", "advanced_s", "done", "given_up", "stuck")

    def __init__(self, me: PeerID, view: View, *, stages: int) -> None:
        self._me = me
        self._view = view
        self._stages = stages
        self.done: dict[PeerID, Reduced] = {}
        self.stuck: dict[PeerID, PeerID] = {}
        """Maps each blocked member to the peer that it reports as blocking it."""
        self.given_up: Collection[PeerID] = ()
        """The lost members without which the others continue the all-reduce."""
        self.advanced_s = -math.inf
        """The time up to which the all-reduce is known to have made progress."""
        self._progress: dict[PeerID, tuple[int, float]] = {}

    def advanced(self, now_s: float, peer: PeerID, byte_count: int, *, since_s: float) -> None:
        """Credit a member's new bytes with the time that they take at the lowest rate, but never in advance."""
        before, until_s = self._progress.get(peer, (0, since_s))
        if byte_count > before and peer not in self.done:
            until_s = min(now_s, max(until_s, since_s) + (byte_count - before) / RATE_MIN)
            self._progress[peer] = byte_count, until_s
            self.advanced_s = max(self.advanced_s, until_s)

    def take(self, peer: PeerID, message: Reduced) -> bool:
        """Record that a member has finished, and return whether all awaited members have."""
        self.done[peer] = message
        self.stuck.pop(peer, None)
        return len(self.done) + len(self.given_up) >= len(self._view)

    def all_but(self, gone: Collection[PeerID]) -> bool:
        """Return whether all members except those in `gone` have finished, and so hold their contributions.

        In a replicated stage, at least two replicas must have finished, so that their hashes can be compared.
        """
        if len(self.done) + len(gone) < len(self._view):
            return False
        if any(peer not in self.done for peer in self._view if peer not in gone):
            return False
        return not gone or all(
            len(self.at(stage)) >= min(2, len(self._view.replicas(stage)))
            for stage in range(self._stages)
        )

    def at(self, stage: int) -> list[Reduced]:
        """Return the results of a stage's finished replicas."""
        replicas = self._view.replicas(stage)
        return [self.done[m.peer] for m in replicas if m.peer in self.done]

    def commits(self) -> tuple[StageCommit, ...]:
        """Return each stage's entry in the step record. Every stage must have a finished replica."""
        found = []
        squares = [min(self.at(s)[0].squared_norm, _SQUARED_NORM_MAX) for s in range(self._stages)]
        for stage in range(self._stages):
            held = self.at(stage)
            state_hash = next((reduced.state_hash for reduced in held if reduced.state_hash), b"")
            square = squares[stage]
            others = squares[:stage] + squares[stage + 1 :]
            if (
                len(held) == 1 and others
            ):  # clipping by a huge norm would erase the other stages' step
                square = min(square, _NORM_RATIO_MAX**2 * max(1.0, median_low(others)))
            found.append(StageCommit(held[0].gradient_hash, square, state_hash))
        return tuple(found)

    def accused(self) -> set[PeerID]:
        """Return the members whose gradient or sum enough replicas have rejected."""
        hashes = {peer: reduced.gradient_hash for peer, reduced in self.done.items()}
        found: set[PeerID] = set()
        for stage in {m.stage for m in self._view.members if is_rejection(hashes.get(m.peer, b""))}:
            replicas = self._view.replicas(stage)
            found |= outvoted({m.peer: hashes.get(m.peer, b"") for m in replicas}, self._me)
        return found

    def in_disagreement(self) -> set[PeerID]:
        """Return all replicas of the stages whose results differ, as after corruption in transit. They must restart the step."""
        first: dict[int, Reduced] = {}
        split = set()
        for member in self._view.members:
            reduced = self.done.get(member.peer)
            if reduced is not None and not _alike(reduced, first.setdefault(member.stage, reduced)):
                split.add(member.stage)
        return {m.peer for m in self._view.members if m.stage in split}

    def late(self, disputed: set[PeerID]) -> set[PeerID]:
        """Return the members to drop from a stuck all-reduce: the one that blocks the others, or else the unfinished ones.

        A single complaint about a finished member is ignored unless it is the leader's, since its sender may be at
        fault. Disputed members contribute nothing, so they are chosen last. If the rest would be no quorum, the chosen
        members are fenced instead: they may have been asked to reduce microbatches that they never counted (seed 478).
        """
        late = {m.peer for m in self._view.members if m.peer not in self.done} - {self._me}
        votes = Counter(self.stuck.values())
        believed = {p for p, count in votes.items() if p in late or count > 1}
        believed |= {self.stuck[self._me]} if self._me in self.stuck else set()
        believed.discard(self._me)
        if believed:
            return {max(believed, key=lambda peer: (votes[peer], peer))}
        return late - disputed or late


def _alike(one: Reduced, other: Reduced) -> bool:
    """Return whether two replicas hold the same gradient. Their norms may differ slightly, with the order of summation."""
    same_norm = math.isclose(one.squared_norm, other.squared_norm, rel_tol=1e-6)
    return (
        one.gradient_hash == other.gradient_hash
        and same_norm
        and not is_rejection(one.gradient_hash)
    )

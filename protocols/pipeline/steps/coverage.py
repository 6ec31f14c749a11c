"""The microbatches of the current step that each stage has counted, according to its members' reports.

If two replicas claim the same microbatch, their gradients cannot both enter the sum, and the leader cannot tell whether
either is Byzantine. The first claim stands. The later one is *disputed*: everything that its member counted is left out
until a record fences or removes one of the two.

Updates are incremental, because a leader of thousands of members receives thousands of reports a second.
"""

from __future__ import annotations

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import Member, MemberTally, pack_ids


class Coverage:
    """The counted microbatches of one step, per stage.

    Args:
      full: The set of all microbatches of a step.
    """

    __slots__ = ("_by_stage", "_counted", "_full", "disputed", "done")

    def __init__(self, stages: int, full: int) -> None:
        self._full = full
        self._by_stage: list[int] = [0] * stages
        self._counted: list[dict[PeerID, int]] = [{} for _ in range(stages)]
        self.done = 0
        """The microbatches that every stage has counted."""
        self.disputed: set[PeerID] = set()
        """The members whose claims contradict their own, or an earlier claim by another replica."""

    @property
    def begun(self) -> bool:
        """Whether any microbatch has been counted."""
        return any(self._by_stage)

    @property
    def complete(self) -> bool:
        """Whether every stage has counted every microbatch."""
        return self.done == self._full

    def add(self, member: Member, counted: int) -> None:
        """Add a member's latest tally. Tallies only grow, because a fence starts a new Coverage."""
        counts = self._counted[member.stage]
        new = counted & ~counts.get(member.peer, 0)
        if not new:
            return
        if new & self._by_stage[member.stage]:
            self.dispute(member)
        elif member.peer not in self.disputed:
            counts[member.peer] = counted
            self._by_stage[member.stage] |= new
            self._add_up()

    def holders(self, ids: int) -> tuple[MemberTally, ...]:
        """Return the members' tallies, restricted to these microbatches."""
        return tuple(
            MemberTally(peer, pack_ids(counted & ids))
            for counts in self._counted
            for peer, counted in counts.items()
            if counted & ids
        )

    def dispute(self, member: Member) -> None:
        """Exclude a member's whole tally."""
        self.disputed.add(member.peer)
        self._counted[member.stage].pop(member.peer, None)
        self._by_stage[member.stage] = 0
        for ids in self._counted[member.stage].values():
            self._by_stage[member.stage] |= ids
        self._add_up()

    def _add_up(self) -> None:
        done = self._full
        for ids in self._by_stage:
            done &= ids
        self.done = done

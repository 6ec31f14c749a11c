"""Members move between stages for a reason, and not all the time."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.sim.engine.checker import on
from tests.sim.pipeline.checkers.checker import Checker
from tests.sim.pipeline.notes import Decided

if TYPE_CHECKING:
    from murmura.protocols.ids import PeerID
    from murmura.protocols.pipeline.view import Member, Record
    from tests.sim.pipeline.peer import PipelinePeer
    from tests.sim.pipeline.world import PipelineWorld

_GAIN = 1.01
_KNOWN_SILENCES = 10


class MovesAreWorthIt(Checker):
    """Looks at each step's record by which members change places while every stage has two: that is done for speed alone.

    The slower of the two stages must become faster, by the speeds that the members really have, where none has changed
    lately; and under one leader a stage rests after a move for as long as the run file says.
    """

    promise = "moves are worth it"

    def __init__(self, world: PipelineWorld) -> None:
        super().__init__(world)
        self._moved_s: dict[int, float] = {}
        self._leader: PeerID | None = None
        self._speeds: dict[PeerID, tuple[float, float]] = {}
        """With the time since when."""

    def looked(self) -> None:
        for peer_id, peer in self.world.peers.items():
            if self._speeds.get(peer_id, (0.0, 0.0))[0] != peer.speed:
                self._speeds[peer_id] = peer.speed, self.world.clock.now_s

    def _is_steady(self, member: Member) -> bool:
        """Tell whether the leader must know by now how fast this one is."""
        speed, since_s = self._speeds.get(member.peer, (0.0, 0.0))
        known_s = since_s + _KNOWN_SILENCES * self.world.settings.silence_s
        return speed == self.world.peers[member.peer].speed and self.world.clock.now_s > known_s

    @on(Decided)
    def decided(self, peer: PipelinePeer, what: Decided) -> None:
        record, before = what.record, what.before
        if before is None or not record.commits_step or record.lead != self._leader:
            self._leader, self._moved_s = record.lead, {}
        if before is None or not record.commits_step:
            return
        moved = {
            member.peer: (former.stage, member.stage)
            for member in record.members
            if (former := before.view.find(member.peer)) is not None
            and former.stage != member.stage
        }
        stages = {stage for move in moved.values() for stage in move}
        if not moved or any(len(before.view.replicas(stage)) < 2 for stage in stages):
            return  # for the sake of a stage that one more loss would end
        if not self.world.settings.rebalance_s:
            raise self.broken(f"record {record.index} moves {len(moved)} members for nothing")
        now_s = self.world.clock.now_s
        for stage in stages:
            since_s = now_s - self._moved_s.get(stage, -self.world.settings.rebalance_s)
            if since_s < 0.9 * self.world.settings.rebalance_s:
                raise self.broken(f"stage {stage} was changed {since_s:.1f} s ago already")
            self._moved_s[stage] = now_s
        if not all(self._is_steady(m) for m in before.members if m.stage in stages):
            return
        for pair in {tuple(sorted(move)) for move in moved.values()}:
            was = min(self._speed(before, record, stage) for stage in pair)
            will_be = min(self._speed(record, record, stage) for stage in pair)
            if will_be < _GAIN * was:
                raise self.broken(
                    f"the slower of stages {pair} did {was:.3g}, and then {will_be:.3g}"
                )

    def _speed(self, members: Record, after: Record, stage: int) -> float:
        """Add up what those of a stage can do who stay in the run."""
        staying = (m.peer for m in members.view.replicas(stage) if m.peer in after.view)
        return sum(self.world.peers[peer].speed for peer in staying)

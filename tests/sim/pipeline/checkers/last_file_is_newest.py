"""What a member writes when it stops is the newest step of its stage: none is committed with it afterwards."""

from __future__ import annotations

from typing import TYPE_CHECKING

from murmura.protocols.ids import PeerID
from tests.sim.engine.checker import on
from tests.sim.pipeline.checkers.checker import Checker
from tests.sim.pipeline.notes import Decided, LastWritten

if TYPE_CHECKING:
    from tests.sim.pipeline.peer import PipelinePeer
    from tests.sim.pipeline.world import PipelineWorld


class LastFileIsNewest(Checker):
    """Else the files of a run that is stopped node by node end a step apart, and no step is whole."""

    promise = "last file is newest"

    def __init__(self, world: PipelineWorld) -> None:
        super().__init__(world)
        self._written: dict[PeerID, tuple[int, int]] = {}
        """Who has written its last file -> of which step, as whom."""

    @on(LastWritten)
    def written(self, peer: PipelinePeer, what: LastWritten) -> None:
        self._written[peer.peer_id] = what.step, peer.ledger.incarnation

    @on(Decided)
    def decided(self, peer: object, what: Decided) -> None:
        record, before = what.record, what.before
        if not record.commits_step or before is None:
            return
        for peer_id, (step, incarnation) in self._written.items():
            member = before.view.find(peer_id)
            took_part = member is not None and member.incarnation == incarnation
            stays = record.view.find(peer_id) is not None or peer_id in record.let_go
            if step < record.step and took_part and stays:
                raise self.broken(
                    f"{peer_id.decode()} has written step {step}, and {record.step} is committed with it"
                )

"""The shell of `protocols.pipeline.recovery.merge`: looks for other histories of the run while this node is a member."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import trio

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.consensus.member import Ledger
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.recovery.merge import (
    Ask,
    Call,
    GiveWay,
    Merge,
    MergeEffect,
    shared_step,
)
from murmura.protocols.pipeline.recovery.restart_messages import Back, Running
from murmura.protocols.pipeline.term import history_of, shown
from murmura.protocols.pipeline.view import Record
from murmura.protocols.shown import counted
from murmura.swarm.mode import RestartNeededError
from murmura.swarm.pipeline.transfer.rpcs import RESTART
from murmura.swarm.runtime.calls import Caller

log = logging.getLogger(__name__)


_MET_MAX: Final = 64
_LOOK_S: Final = 0.5


class HistoryEndsError(RestartNeededError):
    """This node's history has lost a fork. The service that raises this is restarted, and joins the other history."""

    def __init__(self, ours: Record, theirs: Record) -> None:
        super().__init__(
            f"the run has forked, and the other history wins: term {shown(theirs.epoch)} at step {theirs.step}."
            f" This node abandons term {shown(ours.epoch)} at step {ours.step}, sets its checkpoints aside and rejoins as a"
            " new peer. One side continued without a majority, after --new-epoch, `murmura resume --force` or a failover"
        )
        self.ours = ours
        self.theirs = theirs

    @property
    def warnings(self) -> tuple[str, ...]:
        """What the status says once this node has joined the other history."""
        shared = shared_step(self.ours, self.theirs)
        if shared == self.ours.step:
            return ()
        return (
            "the members were separated, and this node has joined the other side: it discarded"
            f" {counted(self.ours.step - shared, 'step')} after step {shared:,}",
        )


class Merging:
    """Runs one member's fork resolution.

    Args:
      ledger: Returns the current ledger.
      may_replace: See `Merge`.
    """

    def __init__(
        self,
        me: PeerID,
        settings: LedgerSettings,
        caller: Caller,
        ledger: Callable[[], Ledger],
        may_replace: Callable[[PeerID], bool] = lambda peer: False,
    ) -> None:
        self._caller = caller
        self._ledger = ledger
        self._core = Merge(
            me,
            settings.silence_s,
            settings.stages,
            now_s=trio.current_time(),
            may_replace=may_replace,
        )
        self.ended: HistoryEndsError | None = None
        """Set when this node's history has lost a fork."""
        self._changed = trio.Event()
        self._met: set[int] = set()
        """The other histories that have been logged."""

    async def run(self) -> None:
        """Look for other histories until cancelled. Raises HistoryEndsError if this node must abandon its own."""
        while self.ended is None:
            record = self._record()
            if record is not None:
                now_s = trio.current_time()
                majority = not self._ledger().lacks_majority
                self._do(self._core.tick(now_s, record, majority=majority), record)
            with trio.move_on_at(max(self._core.wake_at_s, trio.current_time() + _LOOK_S)):
                await self._changed.wait()
        raise self.ended

    def told(self, peer: PeerID, theirs: Record) -> None:
        """Handle a peer's claim that it is in a history whose newest record is `theirs`."""
        ledger = self._ledger()
        ours = self._record()
        if ours is None:
            return
        effects = self._core.told(
            trio.current_time(), ours, peer, theirs, majority=not ledger.lacks_majority
        )
        if Call(peer) in effects and any(peer in fork.absent for fork in ours.forks):
            self._say_that_it_stays(ours, theirs)
        self._do(effects, ours)

    def _say_that_it_stays(self, ours: Record, theirs: Record) -> None:
        """Log that this history wins, once for each other history."""
        history = history_of(theirs.epoch)
        if history in self._met or len(self._met) >= _MET_MAX:
            return
        self._met.add(history)
        log.warning(
            "the run has forked, and this node's history wins: term %s at step %d here, term %s at step %d there."
            " The other side's nodes rejoin as new peers",
            shown(ours.epoch),
            ours.step,
            shown(theirs.epoch),
            theirs.step,
        )

    def _record(self) -> Record | None:
        ledger = self._ledger()
        return ledger.record if ledger.member is not None else None

    def _do(self, effects: list[MergeEffect], record: Record) -> None:
        for effect in effects:
            match effect:
                case Call(peer):
                    self._tell(peer, record)
                case Ask(peer):
                    back = Back(self._ledger().incarnation, record, (), may_vote=False)
                    RESTART.tell(self._caller, peer, back)
                case GiveWay(theirs):
                    self.ended = HistoryEndsError(record, theirs)
                    self._changed.set()

    def _tell(self, peer: PeerID, record: Record) -> None:
        RESTART.tell(self._caller, peer, Running(record))

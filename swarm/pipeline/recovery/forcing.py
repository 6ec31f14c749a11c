"""Continues a run without its missing members, on command or after `deadlines.failover_s`."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final, Protocol

import trio

from murmura.protocols.pipeline.recovery.failover import FailoverTimer
from murmura.protocols.shown import duration
from murmura.swarm.pipeline.recovery.restarting import Restarting
from murmura.swarm.pipeline.recovery.rollback import Member, Rollback

log = logging.getLogger(__name__)

_LOOK_S: Final = 1.0


class Peer(Member, Protocol):
    """The part of the peer's interface that forcing uses."""

    restarting: Restarting | None
    rollback: Rollback


def lacks_quorum(peer: Peer) -> bool:
    """Return whether too few members are present to decide a record, or to resume from disk."""
    is_resuming = peer.restarting is not None and peer.restarting.mutes_ledger
    return is_resuming or peer.ledger.lacks_majority


class Forcing:
    """It lasts across the restart with which a forced term begins."""

    def __init__(self, failover_s: float) -> None:
        self.skips_waiting = False
        """Until the next step, a lost stage returns to its copy as soon as it has a host."""
        self.awaits_term = False
        """Until this node is a member again, it resumes without a quorum."""
        self._timer = FailoverTimer(failover_s)

    @property
    def countdown(self) -> str:
        """Says when the wait ends by itself; empty if it does not."""
        if (remaining_s := self._timer.remaining_s) is None:
            return ""
        return f"no command is needed: the failover ends this wait in {duration(remaining_s)}"

    def force(self, peer: Peer) -> None:
        self.skips_waiting = True
        self.awaits_term |= lacks_quorum(peer)
        self._timer.reset()
        if peer.ledger.lacks_majority:
            peer.rollback.request()
        elif peer.restarting is not None:
            peer.restarting.core.force()

    def admitted(self) -> None:
        self.awaits_term = False

    def stepped(self) -> None:
        self.skips_waiting = False
        self._timer.reset()

    async def run(self, peer: Peer, is_waiting: Callable[[], bool]) -> None:
        """Until cancelled. `is_waiting` returns whether only an operator could end the wait."""
        while True:
            await trio.sleep(_LOOK_S)
            self._timer.look(trio.current_time(), is_waiting=not self.awaits_term and is_waiting())
            if self._timer.is_due:
                log.warning("the missing members have not returned: continuing without them")
                self.force(peer)

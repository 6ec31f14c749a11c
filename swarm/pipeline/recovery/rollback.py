"""The shell of `protocols.pipeline.recovery.lost_majority`: detects that a run must roll back, and tells the other members."""

from __future__ import annotations

import logging
from typing import Final, Protocol

import trio

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.consensus.member import Ledger
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.recovery.lost_majority import (
    LOST_SILENCES,
    LostMajority,
    LostStages,
)
from murmura.protocols.pipeline.recovery.restart_messages import Back, GoBack, RestartCast, Running
from murmura.protocols.pipeline.view import Record
from murmura.swarm.pipeline.transfer.rpcs import RESTART
from murmura.swarm.runtime.calls import Caller

log = logging.getLogger(__name__)

_TOLD_S: Final = 1.0
"""The time allowed for the casts to be sent."""


class Member(Protocol):
    """The part of the peer's interface that a rollback uses."""

    ledger: Ledger
    draining: bool
    settings: LedgerSettings
    suspended: frozenset[PeerID]


class Rollback:
    """Sets `due` when this node must end its membership and resume from disk."""

    def __init__(self, member: Member, caller: Caller) -> None:
        self.due = trio.Event()
        self._requested = trio.Event()
        self._member = member
        self._caller = caller
        self._lost_majority = LostMajority()
        self._lost = LostStages(patience_s=LOST_SILENCES * member.settings.silence_s)

    async def run(self) -> None:
        """While this node leads, check whether the run must roll back. Return when this node must."""
        while not self.due.is_set():
            with trio.move_on_after(self._member.settings.silence_s):
                await self._requested.wait()
            ledger = self._member.ledger
            lost = ledger.lead.lost_stages() if ledger.lead is not None else []
            record = ledger.record
            if self._requested.is_set():
                if record is not None and not self._member.draining:
                    await self.order(record)
                return
            if record is None or self._member.draining:
                continue
            if self._lost.are_due(trio.current_time(), record, lost):
                log.warning(
                    "no member has the state of stages %s: rolling back to a checkpoint", lost
                )
                await self.order(record)

    def request(self) -> None:
        """Without a majority, make the remaining members roll back: a new term needs their stages."""
        self._requested.set()

    async def order(self, record: Record) -> None:
        """Make all members roll back."""
        for member in record.members:
            if member != self._member.ledger.member:
                RESTART.tell(self._caller, member.peer, GoBack(record.index))
        await trio.sleep(_TOLD_S)
        self.due.set()

    def heard(self, peer: PeerID, message: RestartCast, record: Record) -> None:
        """Handle a cast of the `restart` service, as a member of `record`."""
        match message:
            case Back():
                self._meet_back(peer, message, record)
            case GoBack(index) if self._obeys(peer):
                if index >= record.index and not self._member.draining:
                    log.warning("a member requests a rollback to a checkpoint: peer=%s", peer.short)
                    self.due.set()
            case _:
                pass  # the other messages are for returning nodes

    def _obeys(self, peer: PeerID) -> bool:
        ledger = self._member.ledger
        return peer == ledger.leader_peer or (ledger.lacks_majority and peer in ledger.view)

    def _meet_back(self, peer: PeerID, back: Back, record: Record) -> None:
        """Tell a returning node that the run is in progress, if it has a majority. Roll back if it can never regain one."""
        self._lost.back(peer, {claim.stage for claim in back.claims})
        if self._lost_majority.back(record, peer, back.incarnation, self._member.suspended):
            if not self._member.draining:
                self.due.set()
        elif not self._member.ledger.lacks_majority:
            RESTART.tell(self._caller, peer, Running(record))

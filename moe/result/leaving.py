"""`murmura leave`: members write to their disks whatever only this node holds.

A deposit needs no memory for hosting, so it also works when all members are full. A member that is
leaving accepts none, and passes on those that it has accepted before.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import trio

from murmura.moe.calls.members import LOOK_S, Members
from murmura.moe.result.ending import Ending
from murmura.moe.result.gathering import LiveExperts
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.assignment import preference
from murmura.protocols.moe.messages import SnapshotOffer, uid_untrusted
from murmura.protocols.moe.result.deposit import judge_deposit
from murmura.protocols.moe.result.messages import Deposit, Deposited
from murmura.protocols.moe.result.setbacks import named_experts
from murmura.protocols.moe.uid import ExpertUID
from murmura.swarm.runtime.state.transfer import FetchError

log = logging.getLogger(__name__)

_DEPOSIT_S: Final = 30.0
_BYTES_PER_S_MIN: Final = 256 * 1024
_AT_ONCE: Final = 4
_TRIES: Final = 3
_AGAIN_S: Final = 3.0
"""Lets a member see in the DHT who has signed a snapshot."""
_STALLED_S: Final = 40.0


async def wait_while_advancing(left: Callable[[], int]) -> None:
    """Return once nothing is `left`, or that has stopped decreasing."""
    least = left()
    until_s = trio.current_time() + _STALLED_S
    while (count := left()) > 0 and trio.current_time() < until_s:
        if count < least:
            least = count
            until_s = trio.current_time() + _STALLED_S
        await trio.sleep(LOOK_S)


class Leaving:
    """Both sides of a deposit."""

    def __init__(self, experts: LiveExperts, members: Members, ending: Ending) -> None:
        self._context = experts.context
        self._server = experts.peer.server
        self._placing = experts.placing
        self._snapshots = experts.placing.snapshots
        self._members = members
        self._ending = ending
        self._limit = trio.CapacityLimiter(_AT_ONCE)
        self.is_leaving = False
        self.holders: dict[ExpertUID, PeerID] = {}
        self.pending: set[ExpertUID] = set()

    # --- on the leaving node ---

    async def deposit_all(self) -> list[str]:
        """Return what no member has stored."""
        self.pending = {*self._placing.core.hosting, *self._snapshots.kept}
        for attempt in range(_TRIES):
            await trio.sleep(_AGAIN_S if attempt else 0.0)
            await self._members.refresh()
            async with trio.open_nursery() as nursery:
                for uid in sorted(self.pending):
                    nursery.start_soon(self._deposit, uid)
            if not self.pending:
                break
        if self._staying:
            await wait_while_advancing(self._final_parts_left)
        remaining = [f"the last state of {named_experts(self.pending)}"] if self.pending else []
        return remaining + (["the final model"] if self._final_parts_left() > 0 else [])

    async def release_experts(self, left: trio.Event) -> None:
        """Move the experts to members with room, and keep the rest from changing."""
        self._snapshots.keeps_released = True  # a successor may be leaving too
        self._placing.drain()
        await wait_while_advancing(lambda: 0 if left.is_set() else 1 + len(self._placing.core.own))
        for expert in self._server.hosted:
            expert.frozen = True
        self._server.is_final = True  # for calls that are already queued

    @property
    def _staying(self) -> list[PeerID]:
        return [peer for peer, report in self._members.reports.items() if not report.is_leaving]

    def _final_parts_left(self) -> int:
        if self._ending.model is None:
            return 0
        reports = self._members.reports
        theirs = (reports[peer].stored for peer in self._ending.holders if peer in self._staying)
        return len(self._ending.parts.stored) - max(theirs, default=-1)

    async def _deposit(self, uid: ExpertUID) -> None:
        async with self._limit:
            last = self._placing.core.memories[uid].last_host
            for peer in sorted(preference(uid, self._staying), key=lambda peer: peer != last):
                held = await self._snapshots.newest(uid) or self._snapshots.held(uid)
                if held is None:  # it has just moved to another host
                    self.pending.discard(uid)
                    return
                deadline_s = _DEPOSIT_S + held.snapshot.data.nbytes / _BYTES_PER_S_MIN
                is_last = self._server.is_final and uid in self._placing.core.own
                reply = await self._members.ask(
                    peer, Deposit(held.offer, is_last), Deposited, deadline_s
                )
                if reply is not None and reply.is_stored:
                    self.holders[uid] = peer
                    self.pending.discard(uid)
                    return

    # --- on a member ---

    async def accept(self, sender: PeerID, offer: SnapshotOffer) -> bool:
        """Return whether that state or a further one is on disk now. Raises RemoteProtocolError."""
        uid = uid_untrusted(offer.uid)
        memory = self._placing.core.memories.get(uid)
        if memory is None or not self._snapshots.is_signed(offer):
            raise RemoteProtocolError("a deposit must be a signed snapshot of the run's experts")
        if not self._can_store:
            return False

        def judge() -> str:
            is_hosted = uid in self._placing.core.own
            here = self._snapshots.age_of(uid)
            has_result = self._ending.model is not None
            return judge_deposit(
                sender, offer, here, memory, is_hosted=is_hosted, has_result=has_result
            )

        if judge() == "fetch":
            try:
                state = await self._placing.fetched(uid, offer, [sender])
            except (FetchError, RemoteProtocolError) as error:
                log.info("cannot fetch a deposit: expert=%s reason=%s", uid, error)
                return False
            held = await self._snapshots.rebuilt(uid, offer, state.tensors)
            if held is not None and judge() == "fetch":
                self._snapshots.shelve(uid, held)
        is_stored = judge() == "kept" and await self._snapshots.save(uid, self._placing.expected)
        return is_stored and self._can_store

    @property
    def _can_store(self) -> bool:
        return self._context.checkpoints.enabled and not self.is_leaving

"""The owner's side of `protocols.member.delivery`."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from murmura.node.daemon.completion.service import Completion
from murmura.node.daemon.participation.participation import Participation
from murmura.node.errors import NodeError
from murmura.node.stored.amendments.keys import find_key
from murmura.protocols.ids import PeerID
from murmura.protocols.member.delivery import SERVICE, Receipt, claim
from murmura.protocols.network.invite import check_address
from murmura.protocols.status.services import ServiceSection
from murmura.protocols.wire.formats import EMPTY, plain
from murmura.swarm.runtime.calls import CALL_FAILURES
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.state.final import revision_of
from murmura.swarm.runtime.waiting import GrowingPause

DELIVERY: Final = Rpc(SERVICE, plain(Receipt), EMPTY, timeout_s=10.0)
_LOOK_S: Final = 2.0
_RETRY_MAX_S: Final = 120.0
"""For peers outside the run. A member must know its owner before that can fail."""
_FAREWELL_S: Final = 3.0


class Receipts:
    """Service that tells the members whether the owner has the result. It ends on other nodes."""

    name = "receipts"

    def __init__(self, participation: Participation, completion: Completion) -> None:
        self._participation = participation
        self._machine = participation.machine
        self._completion = completion
        self._proof = b""
        self._has_result = False
        self._sent: dict[PeerID, Receipt] = {}
        self._connected: set[PeerID] = set()
        self._informed: set[PeerID] = set()
        """The peers for which `_inform` is running."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        await self._participation.joining.run_known.wait()
        if self._machine.config.train:
            with suppress(NodeError, OSError):  # this node does not have the key
                self._proof = self._sign()
        async with trio.open_nursery() as nursery:
            while self._proof:
                self._connected = set(await self._machine.host.peers())
                for peer in sorted(self._connected - self._informed):
                    self._informed.add(peer)
                    nursery.start_soon(self._inform, peer)
                await trio.sleep(_LOOK_S)

    async def drain(self, deadline_s: float) -> None:
        """A job may exit as soon as it has its result, or before it has seen a new member."""
        if not self._proof:
            return
        with trio.move_on_after(min(deadline_s, _FAREWELL_S)):
            async with trio.open_nursery() as nursery:
                for peer in sorted(await self._machine.host.peers()):
                    nursery.start_soon(self._send, peer)

    def status(self) -> ServiceSection:
        return {}

    def _sign(self) -> bytes:
        """Raises NodeError."""
        membership = self._participation.membership
        if (owner := self._participation.owner_key()) is None:
            return b""
        key = find_key(owner, self._participation.key_directories())
        return key.sign(claim(membership.run_id, self._machine.peer_id))

    def _receipt(self) -> Receipt:
        participation = self._participation
        self._has_result |= self._completion.has_result
        return Receipt(
            proof=self._proof,
            revision=revision_of(participation.run) if self._has_result else b"",
            has_left=participation.has_left,
        )

    async def _inform(self, peer: PeerID) -> None:
        """Keep a member up to date for as long as it is connected."""
        pause = GrowingPause(first_s=_LOOK_S, longest_s=_RETRY_MAX_S)
        due_s = trio.current_time()
        try:
            while peer in self._connected:
                is_member = peer in map(check_address, self._participation.membership.remembered)
                if is_member or trio.current_time() >= due_s:
                    if await self._send(peer):
                        pause.reset()
                    else:
                        pause.double()
                    due_s = trio.current_time() + pause.seconds
                await trio.sleep(_LOOK_S)
        finally:
            self._informed.discard(peer)
            self._sent.pop(peer, None)

    async def _send(self, peer: PeerID) -> bool:
        if self._sent.get(peer) != (receipt := self._receipt()):
            try:
                await DELIVERY.ask(self._participation.caller, peer, receipt)
            except CALL_FAILURES:
                return False
            self._sent[peer] = receipt
        return True

"""Keeps a node connected to its run's standalone relay, and greets the members that it lists."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from murmura.node.machine.machine import Machine
from murmura.node.machine.reachability.punching import Punching
from murmura.node.machine.reachability.rpcs import ROOM
from murmura.protocols.ids import PeerID
from murmura.protocols.network.addresses import is_open
from murmura.protocols.network.relay_access import RELAY_PUNCH_SERVICE, RelayPass
from murmura.protocols.status.services import RelayLinkSection
from murmura.protocols.wire.replies import ErrorReply, Hello
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, CallError, Service
from murmura.swarm.runtime.calls.endpoints import SHORT

log = logging.getLogger(__name__)

ENTER_EVERY_S: Final = 5.0

PEERS_WANTED: Final = 8
"""A node with this many peers finds the others in the DHT."""
_REFUSED: Final = "it refuses this token or invite; ask for a current one"


class RelayLink:
    """The relay is no member: it bypasses the allowlist, and may call only one service.

    Args:
      greet: connects to a member. Raises one of CALL_FAILURES.
    """

    name = "relay"

    def __init__(
        self,
        machine: Machine,
        relay: RelayPass,
        punching: Punching,
        greet: Callable[[PeerID], Awaitable[None]],
    ) -> None:
        self._machine = machine
        self._at = relay.at
        self._greet = greet
        host = machine.network.use_relay(relay.at.peer) or machine.host
        self._caller = Caller(host, hello=Hello(run=relay.room), run_key=relay.key, limits=SHORT)
        machine.relay_callers[relay.at.peer] = self._caller
        self._punches = Service(
            host,
            RELAY_PUNCH_SERVICE,
            answer=punching.answer_punch,
            accept=self._accept,
            limits=SHORT,
        )
        self._greeting: set[PeerID] = set()
        self._others: Sequence[PeerID] | None = None
        self._problem = ""
        self._has_failed = False

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        if not any(map(is_open, self._machine.host.addresses())):
            self._machine.network.listen_by_quic()  # so that the first dial can punch a hole
        await self._punches.start()
        async with trio.open_nursery() as nursery:
            await nursery.start(self._caller.run)
            task_status.started()
            while True:
                await self._enter()
                known = {*await self._machine.host.peers(), *self._greeting}
                missing = sorted({*(self._others or ())} - known)
                self._machine.rng.shuffle(missing)
                for peer in missing[: max(0, PEERS_WANTED - len(known))]:
                    nursery.start_soon(self._meet, peer)
                await trio.sleep(ENTER_EVERY_S)

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> RelayLinkSection:
        return {
            "address": self._at.addresses[0],
            "others": None if self._others is None else len(self._others),
            "problem": self._problem or None,
        }

    async def _enter(self) -> None:
        self._machine.network.remember(self._at.peer, self._at.addresses)
        try:
            self._others = (await ROOM.ask(self._caller, self._at.peer, None)).peers
            self._problem = ""
            self._has_failed = False
        except CALL_FAILURES as error:
            problem = f"cannot use the relay at {self._at.addresses[0]}: {_reason(error)}"
            if self._has_failed and problem != self._problem:  # a restart of p2pd fails once
                log.warning("relay: %s", problem)
                self._problem = problem
            self._others = None
            self._has_failed = True

    async def _meet(self, peer: PeerID) -> None:
        self._greeting.add(peer)
        try:
            with suppress(*CALL_FAILURES):
                await self._greet(peer)
                self._machine.lifecycle.redial.set()
        finally:
            self._greeting.discard(peer)

    def _accept(self, peer: PeerID, hello: Hello) -> ErrorReply | None:
        if peer == self._at.peer:
            return None
        return ErrorReply(code="wrong-key", reason="only this node's relay may ask for this")


def _reason(error: Exception) -> str:
    if isinstance(error, CallError):
        return _REFUSED if error.code == "wrong-key" else str(error)
    return "it does not answer; check that it is running and that its port is open"

"""Hole punching: a common peer makes two unreachable members dial each other simultaneously."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from murmura.node.machine.machine import Machine
from murmura.node.machine.reachability.introducer import ASK_S, QUIET_S, Introducer
from murmura.node.machine.reachability.rpcs import INTRODUCE, PUNCH
from murmura.protocols.ids import PeerID
from murmura.protocols.network.punching import (
    INTRODUCERS,
    PUNCH_SERVICE,
    IntroduceRequest,
    PunchReply,
    PunchRequest,
    Retries,
    begins,
    ports_of,
)
from murmura.protocols.network.relaying import relays_between
from murmura.protocols.status.services import PunchingSection
from murmura.protocols.wire.ports import PeerUnreachableError
from murmura.swarm.runtime.calls import CALL_FAILURES, Answer, Caller, CallError, Incoming, Refusal

LOOK_S: Final = 2.0
"""Interval between checks for relayed peers. Even a dialable one is lost if its relay dies."""
AT_ONCE: Final = 8
"""Limit on concurrent dial requests from peers."""


class Punching:
    """Service that upgrades relayed connections and serves both kinds of hole-punching request."""

    name = "punching"

    def __init__(self, machine: Machine, caller: Caller) -> None:
        self._machine = machine
        self._caller = caller
        self._introducer = Introducer(
            caller,
            PUNCH_SERVICE,
            machine.direct_peers,
            lambda asker, wanted: machine.guard.has_accepted(wanted),
        )
        self._nursery: trio.Nursery | None = None
        self._dialling = 0
        self._attempts = 0
        self._punched = 0

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve requests and periodically retry relayed peers until cancelled."""
        self._machine.network.introduce_by(self.introduce)
        retries = Retries()
        try:
            async with trio.open_nursery() as self._nursery:
                task_status.started()
                while True:
                    await trio.sleep(LOOK_S)
                    relayed = self._machine.network.relayed_peers()
                    for peer in retries.due(trio.current_time(), relayed):
                        if begins(self._machine.peer_id, peer):
                            await self.try_again(peer)
        finally:
            self._nursery = None

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> PunchingSection:
        return {"attempts": self._attempts, "punched": self._punched}

    async def introduce(self, peer: PeerID, *, again: bool = False) -> Sequence[str]:
        """Have a peer dial us. Return its addresses to dial, or none if no common peer reaches it."""
        direct = await self._machine.network.direct_peers()
        common = iter(relays_between(self._machine.peer_id, peer, direct))
        found: tuple[str, ...] = ()

        async def ask() -> None:
            nonlocal found
            for introducer in common:
                ports = ports_of(self._machine.host.addresses(), direct.get(introducer, ""))
                request = IntroduceRequest(peer=peer, ports=ports, again=again)
                caller = self._machine.relay_callers.get(introducer, self._caller)
                try:
                    reply = await INTRODUCE.ask(caller, introducer, request, timeout_s=deadline_s)
                    found = reply.addresses
                    nursery.cancel_scope.cancel()
                except CALL_FAILURES as error:
                    if isinstance(error, CallError) and error.code == "not-here":
                        continue  # it has no direct connection to the peer
                return

        deadline_s = ASK_S + (QUIET_S if again else 0.0)
        async with trio.open_nursery() as nursery:
            # If the peer pauses its calls for this, ask only one: a second request would miss the pause.
            for _ in range(1 if again else INTRODUCERS):
                nursery.start_soon(ask)
        return found

    async def try_again(self, peer: PeerID) -> None:
        """Replace a relayed connection with a direct one between calls, or fall back to the relay."""
        async with self._machine.call_pauses.pause(peer, QUIET_S) as quiet:
            if quiet and (addresses := await self.introduce(peer, again=True)):
                await self._punch(peer, addresses, relays=True)

    async def answer_introduce(self, incoming: Incoming) -> Answer:
        """As the common peer, send each end the other's observed addresses."""
        return await self._introducer.answer(incoming)

    @PUNCH.handler
    async def answer_punch(self, incoming: Incoming, request: PunchRequest) -> PunchReply:
        """As the other end, dial the requesting peer once our calls to it have finished."""
        if request.peer in (self._machine.peer_id, incoming.peer):
            raise Refusal("bad-request", "there is no peer to dial")
        introducer = (await self._machine.network.direct_peers()).get(incoming.peer, "")
        if self._nursery is None or self._dialling >= AT_ONCE:
            raise Refusal("busy", "this node is busy dialling other peers", 5.0)
        if not await self._nursery.start(self._dial_back, request):
            raise Refusal("busy", "a call is in progress", 5.0)
        return PunchReply(ports=ports_of(self._machine.host.addresses(), introducer))

    async def _dial_back(
        self,
        request: PunchRequest,
        *,
        task_status: trio.TaskStatus[bool] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        self._dialling += 1
        try:
            if not request.again:
                task_status.started(True)
                await self._punch(request.peer, request.addresses, relays=False)
                return
            async with self._machine.call_pauses.pause(request.peer, QUIET_S) as quiet:
                task_status.started(quiet)
                if quiet:
                    await self._punch(request.peer, request.addresses, relays=False)
        finally:
            self._dialling -= 1

    async def _punch(self, peer: PeerID, addresses: Sequence[str], *, relays: bool) -> None:
        self._attempts += 1
        with suppress(PeerUnreachableError):
            self._punched += await self._machine.network.punch(peer, addresses, relays=relays)

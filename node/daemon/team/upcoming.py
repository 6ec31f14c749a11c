"""Tells followers the names of the queued runs, which only one node stores."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from murmura.node.daemon.participation.participation import Participation
from murmura.node.machine.host.identity import verify_signature
from murmura.node.stored.team.store import Queued
from murmura.protocols.ids import PeerID
from murmura.protocols.owner.team.upcoming import NAME_MAX, SERVICE, QueueQuestion, Upcoming
from murmura.protocols.wire.formats import plain
from murmura.swarm.runtime.calls import CALL_FAILURES, Incoming
from murmura.swarm.runtime.calls.endpoints import SHORT
from murmura.swarm.runtime.calls.rpc import Rpc

QUEUE: Final = Rpc(SERVICE, plain(QueueQuestion), plain(Upcoming), timeout_s=10.0)
_ASK_S: Final = 10.0


class UpcomingRuns:
    def __init__(
        self,
        participation: Participation,
        queued: Callable[[], Sequence[Queued]],
        owner: Callable[[], PeerID | None],
    ) -> None:
        self._participation = participation
        self._queued = queued
        self._owner = owner
        self._endpoints = participation.run_endpoints(SHORT)
        self.names: tuple[str, ...] = ()
        """Another member's queue."""

    async def run(self) -> None:
        """A follower asks the members in turn, and stays with the one that has a queue."""
        machine = self._participation.machine
        await self._endpoints.open(QUEUE.serve(self._answer))
        turn = 0
        peer = None
        while machine.config.follow:
            await trio.sleep(_ASK_S)
            if not self.names:
                turn += 1
                peers = sorted(await machine.host.peers())
                peer = peers[turn % len(peers)] if peers else None
            self.names = await self._ask(peer) if peer else ()

    async def _ask(self, peer: PeerID) -> tuple[str, ...]:
        participation = self._participation
        run = participation.membership.run_id
        with suppress(*CALL_FAILURES):
            reply = await QUEUE.ask(participation.caller, peer, QueueQuestion())
            owner = self._owner() if reply.names else None
            if owner and reply.is_genuine(peer, run, owner, verify_signature):
                return reply.names
        return ()

    @QUEUE.handler
    async def _answer(self, incoming: Incoming, question: QueueQuestion) -> Upcoming:
        queued = self._queued()
        names = tuple(entry.name[:NAME_MAX] for entry in queued)
        return Upcoming(names, queued[0].permit if queued else None)

"""Surveys the members' positions before an amendment is signed."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from typing import Final

import trio

from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.participation.public_status import public_status
from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.standing import MEMBERS_MAX, SERVICE, Standing, Survey
from murmura.protocols.run.public import PublicStatus
from murmura.protocols.wire.formats import EMPTY, plain
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Incoming, Refusal
from murmura.swarm.runtime.calls.rpc import Rpc

STANDING: Final = Rpc(SERVICE, EMPTY, plain(Standing), timeout_s=10.0)


class Surveying:
    def __init__(self, participation: Participation, caller: Caller) -> None:
        self._participation = participation
        self._machine = participation.machine
        self._caller = caller

    @STANDING.handler
    async def answer(self, incoming: Incoming, request: None) -> Standing:
        if self._participation.allowlist.refuses(incoming.peer):
            raise Refusal("not-here", "this node answers members only")
        return self._own()

    async def survey(self) -> Survey:
        """Ask the connected peers, and then the members that any of them names."""
        found = {self._machine.peer_id: self._own()}
        first = {*found[self._machine.peer_id].members, *await self._machine.host.peers()}
        await self._ask_all(first, found)
        await self._ask_all({peer for one in found.values() for peer in one.members} - first, found)
        return Survey(tuple(found.values()))

    def _own(self) -> Standing:
        listed = sorted(self._machine.services.described_peers())
        return replace(
            _standing_of(self._machine.peer_id, public_status(self._participation)),
            keeps_state=self._machine.config.checkpoints,
            origin=self._participation.run.origin.digest,
            members=tuple(map(PeerID.from_text, listed[:MEMBERS_MAX])),
        )

    async def _ask_all(self, peers: Collection[PeerID], found: dict[PeerID, Standing]) -> None:
        wanted = [
            p for p in peers if p not in found and not self._participation.allowlist.refuses(p)
        ]
        async with trio.open_nursery() as nursery:
            for peer in wanted[: MEMBERS_MAX + 1 - len(found)]:
                nursery.start_soon(self._ask, peer, found)

    async def _ask(self, peer: PeerID, found: dict[PeerID, Standing]) -> None:
        with suppress(*CALL_FAILURES):
            found[peer] = replace(await STANDING.ask(self._caller, peer, None), peer=peer)


def _standing_of(peer: PeerID, status: PublicStatus) -> Standing:
    trains = status.in_run and status.role not in ("standby", "suspended")
    return Standing(peer=peer, step=status.step if trains else None, role=status.role or "")

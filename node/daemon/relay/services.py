"""What a standalone relay offers to the holders of a pass."""

from __future__ import annotations

from functools import partial
from typing import Final

from murmura.node.machine.p2pd.relay import Relay
from murmura.node.machine.reachability.introducer import DirectPeers, Introducer
from murmura.node.machine.reachability.reaching import DialBack
from murmura.node.machine.reachability.rpcs import INTRODUCE, REACH, ROOM
from murmura.protocols.ids import PeerID
from murmura.protocols.network.relay_access import RELAY_PUNCH_SERVICE, RelayToken, RoomReply, Rooms
from murmura.protocols.wire.handshake import check_hello, protocol_of
from murmura.protocols.wire.ports import Host
from murmura.protocols.wire.replies import ErrorReply, Hello
from murmura.swarm.runtime.calls import (
    Caller,
    Guard,
    GuardLimits,
    Incoming,
    Rates,
    Refusal,
    Service,
)
from murmura.swarm.runtime.calls.endpoints import SHORT

_LIMITS: Final = GuardLimits(accepted_max=768)
_REFUSAL: Final = ErrorReply(code="wrong-key", reason="this relay needs a valid pass")


class RelayServices:
    """Connects peers only within their room."""

    def __init__(
        self, host: Host, direct_peers: DirectPeers, token: RelayToken, rates: Rates
    ) -> None:
        self._host = host
        self._direct_peers = direct_peers
        self._token = token
        self._rooms = Rooms()
        self._guard = Guard(_LIMITS)
        self.caller = Caller(host, hello=Hello(), limits=SHORT, guard=self._guard)
        self.circuits = Relay(
            host,
            direct_peers=direct_peers,
            guard=self._guard,
            rates=rates,
            may_connect=self._rooms.are_together,
        )

    async def start(self) -> None:
        await self.circuits.start()
        introducer = Introducer(
            self.caller, RELAY_PUNCH_SERVICE, self._direct_peers, self._rooms.are_together
        )
        wire = (
            INTRODUCE.serve(introducer.answer)
            | REACH.serve(DialBack(self._direct_peers, relays=True).answer)
            | ROOM.serve(self._enter)
        )
        for name, endpoint in wire.items():
            await Service(
                self._host,
                name,
                answer=endpoint.answer,
                accept=partial(self._accept, name),
                limits=SHORT,
                limits_for=endpoint.limits_for,
                guard=self._guard,
            ).start()

    def _accept(self, service: str, peer: PeerID, hello: Hello) -> ErrorReply | None:
        if hello.run is None:
            return _REFUSAL
        refusal = check_hello(
            hello,
            run=hello.run,
            run_key=self._token.pass_for(hello.run).key,
            protocol=protocol_of(service),
            opener=peer,
            server=self._host.peer_id,
        )
        return _REFUSAL if refusal else None

    @ROOM.handler
    async def _enter(self, incoming: Incoming, request: None) -> RoomReply:
        assert incoming.hello.run is not None
        reply = self._rooms.enter(incoming.peer, incoming.hello.run, await self._direct_peers())
        if reply is None:
            raise Refusal("busy", "this relay is full")
        return reply

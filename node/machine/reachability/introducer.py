"""The common peer's side of hole punching, on a member or a standalone relay."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from murmura.node.machine.reachability.rpcs import INTRODUCE, PUNCH
from murmura.protocols.ids import PeerID
from murmura.protocols.network.punching import (
    IntroduceReply,
    IntroduceRequest,
    PunchRequest,
    addresses_at,
)
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Incoming, Refusal

ASK_S: Final = 2.0
"""Time for the common peer to contact the other end and respond: two round trips."""
QUIET_S: Final = 2.0
"""Time for in-flight calls to a relayed peer to finish before its connection is replaced."""

DirectPeers: TypeAlias = Callable[[], Awaitable[Mapping[PeerID, str]]]


@dataclass(frozen=True, slots=True)
class Introducer:
    caller: Caller
    punch_service: str
    direct_peers: DirectPeers
    may_connect: Callable[[PeerID, PeerID], bool]

    @INTRODUCE.handler
    async def answer(self, incoming: Incoming, request: IntroduceRequest) -> IntroduceReply:
        """Send each end the other's observed addresses."""
        direct = await self.direct_peers()
        asker = direct.get(incoming.peer)
        wanted = direct.get(request.peer)
        if asker is None or wanted is None or not self.may_connect(incoming.peer, request.peer):
            raise Refusal("not-here", "this node is not connected to both")
        punch = PunchRequest(
            peer=incoming.peer, addresses=addresses_at(asker, request.ports), again=request.again
        )
        rpc = replace(PUNCH, name=self.punch_service)
        timeout_s = ASK_S + (QUIET_S if request.again else 0.0)
        try:
            ports = (await rpc.ask(self.caller, request.peer, punch, timeout_s=timeout_s)).ports
        except CALL_FAILURES as error:
            raise Refusal("busy", "the other peer declined") from error
        return IntroduceReply(addresses=addresses_at(wanted, ports))

"""Port mapping by NAT-PMP."""

from __future__ import annotations

from ipaddress import IPv4Address
from typing import Final

import trio

from murmura.node.machine.router.gateway import LEASE_S, RouterError
from murmura.protocols.network import nat_pmp

_WAITS_S: Final = (0.25, 0.5)
"""The start of the RFC's sequence. A router that is slower gets its turn in the next attempt."""
_PACKET_BYTES_MAX: Final = 64


class NatPmpRouter:
    """Implements `Router`."""

    def __init__(self, host: str, port: int = nat_pmp.PORT) -> None:
        self._address = host, port

    async def public_address(self) -> IPv4Address:
        if address := nat_pmp.address_untrusted(await self._ask(nat_pmp.ADDRESS_REQUEST)):
            return address
        raise RouterError("NAT-PMP tells no address")

    async def map(self, *, inner: int, outer: int) -> nat_pmp.Lease:
        reply = await self._ask(nat_pmp.mapping_request(inner=inner, outer=outer, seconds=LEASE_S))
        if lease := nat_pmp.lease_untrusted(reply, inner):
            return lease
        raise RouterError("NAT-PMP refuses a port")

    async def unmap(self, *, inner: int, outer: int) -> None:
        await self._ask(nat_pmp.mapping_request(inner=inner, outer=0, seconds=0))

    async def _ask(self, request: bytes) -> bytes:
        with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock:
            await sock.connect(self._address)
            for wait_s in _WAITS_S:
                await sock.send(request)
                with trio.move_on_after(wait_s):
                    while True:
                        if nat_pmp.is_reply(packet := await sock.recv(_PACKET_BYTES_MAX), request):
                            return packet
        raise RouterError("no answer by NAT-PMP")

"""Finds the default gateway, and says what a protocol for port mapping must offer."""

from __future__ import annotations

import socket
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import Final, Protocol

import trio

from murmura.protocols.network.nat_pmp import PORT, Lease
from murmura.swarm.runtime.system.routes import gateway_address

LEASE_S: Final = 3600
"""How long the mapping of a node that has crashed remains."""


class RouterError(Exception):
    """The router has refused a request, or has not answered it properly."""


class PortTakenError(RouterError):
    """It may grant another outer port."""


class Router(Protocol):
    """Each method raises RouterError or OSError."""

    async def public_address(self) -> IPv4Address: ...

    async def map(self, *, inner: int, outer: int) -> Lease: ...

    async def unmap(self, *, inner: int, outer: int) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Gateway:
    address: str
    own_address: str
    """This machine's, in the gateway's network."""


async def default_gateway() -> Gateway | None:
    """Sends no packet."""
    with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
        if address := await trio.to_thread.run_sync(gateway_address, abandon_on_cancel=True):
            probe.connect((address, PORT))
            return Gateway(address=address, own_address=probe.getsockname()[0])
    return None

"""Finds the default gateway, and says what a protocol for port mapping must offer."""

from __future__ import annotations

import re
import socket
import sys
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import Final, Protocol

import trio

from murmura.protocols.nat_pmp import PORT, Lease

LEASE_S: Final = 3600
"""How long the mapping of a node that has crashed remains."""
_DEFAULT_ROUTE: Final = re.compile(r"(?m)^\S+\s+0{8}\s+(?!0{8})(\w{8})(?:\s+\w+){3}\s+(\d+)\s+0{8}")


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
        if address := await _default_route():
            probe.connect((address, PORT))
            return Gateway(address=address, own_address=probe.getsockname()[0])
    return None


def gateway_in(routes: str) -> str:
    """Read Linux's routing table. Of several default routes, the lowest metric wins."""
    found = sorted(_DEFAULT_ROUTE.findall(routes), key=lambda route: int(route[1]))
    return socket.inet_ntoa(int(found[0][0], 16).to_bytes(4, sys.byteorder)) if found else ""


async def _default_route() -> str:
    with suppress(FileNotFoundError):
        return gateway_in(await trio.Path("/proc/net/route").read_text(errors="replace"))
    command = ["/sbin/route", "-n", "get", "default"]  # macOS
    done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
    found = re.search(rb"gateway: (\d+(\.\d+){3})\s", done.stdout)
    return found[1].decode() if found else ""

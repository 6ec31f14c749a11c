"""Keeps one TCP port forwarded, at the same outer port across restarts, since invites name it."""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

from murmura.node.errors import NodeError
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.logs import DISPLAY
from murmura.node.machine.router.gateway import Gateway, PortTakenError, Router, RouterError
from murmura.node.machine.router.nat_pmp import NatPmpRouter
from murmura.node.machine.router.upnp import upnp_routers
from murmura.protocols.network.addresses import is_public
from murmura.protocols.network.nat_pmp import Lease

log = logging.getLogger(__name__)

_OTHER_PORTS: Final = range(20_000, 60_000)
_OTHER_PORTS_TRIED: Final = 3

Search: TypeAlias = Callable[[Gateway], Awaitable[Sequence[Router]]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Forwarding:
    """What a router has confirmed."""

    gateway: Gateway
    router: Router
    inner: int
    lease: Lease
    address: str


async def _nat_pmp_routers(gateway: Gateway) -> list[Router]:
    return [NatPmpRouter(gateway.address)]


class PortMapping:
    """Calls must not overlap.

    Args:
      path: stores the outer port.
    """

    def __init__(
        self,
        path: Path,
        rng: random.Random,
        searches: Sequence[Search] = (_nat_pmp_routers, upnp_routers),
    ) -> None:
        self._path = path
        self._rng = rng
        self._searches = searches
        self._outer = _read_port(path)
        self._reasons: list[str] = []
        self.held: Forwarding | None = None

    async def renew(self, gateway: Gateway, inner: int) -> None:
        """Extend the mapping, or ask for one. This also learns of a changed public address."""
        reasons: list[str] = []
        if (held := self.held) and (held.gateway, held.inner) == (gateway, inner):
            with suppress(RouterError, OSError):
                return await self._map(gateway, held.router, inner)
        for search in self._searches:
            routers: Sequence[Router] = ()
            try:
                routers = await search(gateway)
            except (RouterError, OSError) as error:
                reasons.append(str(error))
            for router in routers:
                try:
                    return await self._map(gateway, router, inner)
                except (RouterError, OSError) as error:
                    reasons.append(str(error))
        if self.held or reasons != self._reasons:
            log.info("the router forwards no port: %s", "; ".join(reasons))
        self.held, self._reasons = None, reasons
        return None

    async def release(self) -> None:
        held, self.held = self.held, None
        if held:
            with suppress(RouterError, OSError):
                await held.router.unmap(inner=held.inner, outer=held.lease.port)

    async def _map(self, gateway: Gateway, router: Router, inner: int) -> None:
        host = await router.public_address()
        if host.is_multicast or host.is_reserved or not is_public(f"/ip4/{host}"):
            raise RouterError(f"it is behind another router, at {host}")
        lease = await self._lease(router, inner)
        address = f"/ip4/{host}/tcp/{lease.port}"
        if not self.held or self.held.address != address:
            log.info("the router forwards a port: address=%s", address)
        self.held = Forwarding(
            gateway=gateway, router=router, inner=inner, lease=lease, address=address
        )
        self._keep(lease.port)

    async def _lease(self, router: Router, inner: int) -> Lease:
        others = self._rng.sample(_OTHER_PORTS, _OTHER_PORTS_TRIED)
        *ports, last = dict.fromkeys([self._outer or inner, inner, *others])
        for outer in ports:
            with suppress(PortTakenError):
                return await router.map(inner=inner, outer=outer)
        return await router.map(inner=inner, outer=last)

    def _keep(self, outer: int) -> None:
        if outer == self._outer:
            return
        if self._outer:
            log.info(
                "The router has replaced port %d with %d. `murmura invite` prints a new invite.",
                self._outer,
                outer,
                extra=DISPLAY,
            )
        self._outer = outer
        try:
            write_atomically(self._path, str(outer).encode())
        except NodeError as error:
            log.warning("cannot save the port for the next start: %s", error)


def _read_port(path: Path) -> int:
    """Return 0 if the file is missing or corrupt."""
    try:
        port = int(path.read_bytes())
    except (OSError, ValueError):
        return 0
    return port if 0 < port < 1 << 16 else 0

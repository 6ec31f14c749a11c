"""The node's addresses at its router: a forwarded port, and what the user states or STUN reports."""

from __future__ import annotations

import logging
import math
import secrets
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from ipaddress import IPv4Address
from typing import Final, Protocol

import trio

from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.router.gateway import default_gateway
from murmura.node.machine.router.mapping import PortMapping
from murmura.protocols.ids import PeerID
from murmura.protocols.network import stun
from murmura.protocols.network.addresses import is_loopback, is_public
from murmura.protocols.network.punching import ports_of
from murmura.swarm.runtime.waiting import GrowingPause

log = logging.getLogger(__name__)

DEFAULT_STUN: Final = "stun.cloudflare.com"
"""Contacted only with the setting `internet`."""
CHECK_S: Final = 120.0
"""A router forgets its mappings when it restarts, and may get another address at any time."""
_CHECK_FIRST_S: Final = 5.0
"""Then the interval doubles. A service may start before its network."""
_FRESH_S: Final = 30.0
"""The control page asks for an invite with every status."""
_WAIT_S: Final = 3.0
"""How long an invite waits for answers, and a stopping node for its router."""
_START_S: Final = 8.0
_ASK_S: Final = 5.0
_RESEND_S: Final = 1.0
_PACKET_BYTES_MAX: Final = 1500


def consent_text(config: NodeConfig) -> str:
    """Say what the setting `internet` allows."""
    return (
        f"If so, Murmura may ask {config.stun or DEFAULT_STUN} for your public address (STUN),"
        " repeatedly, and your router to open a port (UPnP, NAT-PMP)."
    )


def maps_port(config: NodeConfig) -> bool:
    return config.port_map or config.internet


def has_router_address(addresses: Iterable[str]) -> bool:
    """Tell whether one of these is from STUN or the setting `public_ip`."""
    return any(a.startswith("/ip4/") and "/udp/" in a and is_public(a) for a in addresses)


class Transport(Protocol):
    @property
    def listen(self) -> Sequence[str]: ...

    def advertise(self, addresses: Sequence[str]) -> None: ...

    async def peers(self) -> Sequence[PeerID]: ...


class PublicAddresses:
    """Keeps the transport's advertised addresses current. Sends nothing unless the settings allow it.

    Args:
      fixed: further addresses to advertise.
    """

    def __init__(self, transport: Transport, mapping: PortMapping, fixed: Sequence[str]) -> None:
        self._transport = transport
        self._mapping = mapping
        self._fixed = fixed
        self._config = NodeConfig()
        self._lock = trio.Lock()
        self._checked_s = -math.inf
        self._seen_at: tuple[str, int] | None = None
        """The host and port from which this node's QUIC packets appear to come."""

    @asynccontextmanager
    async def kept_current(self, config: NodeConfig) -> AsyncIterator[None]:
        """Find the addresses, check them while the block runs, and then remove the mapping."""
        try:
            await self.configure(config)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._check_regularly)
                yield
                nursery.cancel_scope.cancel()
        finally:
            with trio.move_on_after(_WAIT_S, shield=True):
                await self._mapping.release()

    async def configure(self, config: NodeConfig) -> None:
        """Apply the settings, at the start or after a change."""
        async with self._lock:
            self._config = config
            self._seen_at = None
            with trio.move_on_after(_START_S):
                await self._check(asks_stun=True, asks_router=True, is_first=True)

    async def refresh(self) -> None:
        """Ask again before the addresses are given to a person, as far as that is quick."""
        with trio.move_on_after(_WAIT_S):
            async with self._lock:
                if trio.current_time() >= self._checked_s + _FRESH_S:
                    await self._check(asks_stun=True, asks_router=self._mapping.held is not None)

    async def _check_regularly(self) -> None:
        pause = GrowingPause(first_s=_CHECK_FIRST_S, longest_s=CHECK_S)
        while True:
            held = self._mapping.held
            lease_s = held.lease.seconds if held else math.inf
            await trio.sleep(max(_CHECK_FIRST_S, min(pause.seconds, lease_s / 2)))
            is_alone = not await self._transport.peers()
            async with self._lock:
                await self._check(asks_stun=is_alone, asks_router=True)
            is_lost = held and not self._mapping.held
            if is_lost:
                pause.reset()
            else:
                pause.double()

    async def _check(self, *, asks_stun: bool, asks_router: bool, is_first: bool = False) -> None:
        if asks_stun:
            self._checked_s = trio.current_time()
        try:
            async with trio.open_nursery() as nursery:
                if asks_stun:
                    nursery.start_soon(self._find_own_address, is_first)
                if asks_router:
                    nursery.start_soon(self._renew_mapping)
        finally:
            held, seen_at = self._mapping.held, self._seen_at
            forwarded = [held.address] if held else []
            quic = [f"/ip4/{seen_at[0]}/udp/{seen_at[1]}/quic-v1"] if seen_at else []
            self._transport.advertise([*self._fixed, *forwarded, *quic])

    async def _renew_mapping(self) -> None:
        listen = [address for address in self._transport.listen if not is_loopback(address)]
        if listen and maps_port(self._config) and (gateway := await default_gateway()):
            hosts = ("/ip4/0.0.0.0/", f"/ip4/{gateway.own_address}/")
            plain = (a for a in listen if a.startswith(hosts) and not a.endswith("/ws"))
            if port := ports_of(plain).tcp:
                await self._mapping.renew(gateway, port)
                return
        await self._mapping.release()

    async def _find_own_address(self, is_first: bool) -> None:
        """An address is kept while the server does not answer."""
        config = self._config
        server = config.stun or (DEFAULT_STUN if config.internet else "")
        if not (config.public_ip or server):
            return
        ports = ports_of(a for a in self._transport.listen if a.startswith("/ip4/0.0.0.0/"))
        if not (port := ports.quic or ports.tcp):
            if is_first:
                log.warning(
                    "--internet, --public-ip and --stun have no effect unless the node listens on"
                    " 0.0.0.0"
                )
            return
        if config.public_ip:
            self._seen_at = config.public_ip.strip(), port
            return
        # Later, p2pd may bind the QUIC port at any moment.
        source = port if is_first and not ports.quic else 0
        if mapped := await _ask(stun.server_from_text(server), source):
            outer = mapped[1] if source else self._seen_at[1] if self._seen_at else port
            if source and outer != port:
                log.warning(
                    "the router changes ports, so reply codes may fail; `murmura relay` works"
                )
            self._seen_at = str(mapped[0]), outer
        elif is_first:
            log.warning("no answer from the STUN server %s; UDP may be blocked", server)


async def _ask(server: tuple[str, int], port: int) -> tuple[IPv4Address, int] | None:
    transaction = secrets.token_bytes(stun.TRANSACTION_BYTES)
    with (
        suppress(OSError),
        trio.move_on_after(_ASK_S),
        trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock,
    ):
        await sock.bind(("0.0.0.0", port))
        await sock.connect(server)
        while True:
            await sock.send(stun.binding_request(transaction))
            with trio.move_on_after(_RESEND_S):
                while True:
                    packet = await sock.recv(_PACKET_BYTES_MAX)
                    if mapped := stun.mapped_address_untrusted(packet, transaction):
                        return mapped
    return None

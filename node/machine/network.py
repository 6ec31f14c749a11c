"""Opens the node's transport (p2pd) and the DHT process on top of it.

The DHT runs as a service after READY, because its process takes a second of CPU time to start.
Earlier lookups are served from memory.
"""

from __future__ import annotations

import os
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Protocol

import trio

from murmura.node.machine.dht.client import DhtDirectory
from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.http_address import parse_address
from murmura.node.machine.host.identity import Identity, verify_signature
from murmura.node.machine.host.paths import Paths
from murmura.node.machine.p2pd.addresses import at_announced_ports, of_this_machine
from murmura.node.machine.p2pd.dialling import Introduce
from murmura.node.machine.p2pd.host import P2pdHost
from murmura.node.machine.p2pd.kept_ports import KeptPorts
from murmura.node.machine.p2pd.memory import transport_limit_bytes
from murmura.node.machine.p2pd.process import P2pdOptions
from murmura.node.machine.public_address import PublicAddresses
from murmura.node.machine.rented import with_mapped_port
from murmura.node.machine.router.mapping import PortMapping
from murmura.node.services import Service
from murmura.protocols.ids import PeerID
from murmura.protocols.status.node import TransportStatus
from murmura.protocols.wire.ports import Directory, Host


async def _nobody() -> Mapping[PeerID, str]:
    return {}


class Punch(Protocol):
    """Dials a peer that is dialling us. Returns True if there is a direct connection."""

    async def __call__(self, peer: PeerID, addresses: Sequence[str], *, relays: bool) -> bool: ...


async def _always_there(peer: PeerID, seconds: float) -> bool:
    return True


async def _no_router(request: object) -> None:
    pass


async def _punch_nothing(peer: PeerID, addresses: Sequence[str], *, relays: bool) -> bool:
    return False


@dataclass(frozen=True, slots=True, kw_only=True)
class Network:
    """The network interface that the rest of the node uses."""

    host: Host
    directory: Directory
    services: Sequence[Service] = ()
    """Background services for the node's supervisor to run."""
    peer_connected: Callable[[], None] = lambda: None
    """Call after dialling a peer, so that the DHT contacts it immediately."""
    unix_s: Callable[[], float] = unix_s
    """The wall clock by which records are signed."""
    clock_set: Callable[[], None] = lambda: None
    """Call after a wall clock jump, since peers reject records timestamped before it."""
    direct_peers: Callable[[], Awaitable[Mapping[PeerID, str]]] = _nobody
    """Return the directly connected peers and their remote addresses."""
    relayed_peers: Callable[[], Collection[PeerID]] = tuple
    """Return the peers with only relayed connections, as of the last check."""
    remember: Callable[[PeerID, Sequence[str]], None] = lambda peer, addresses: None
    """Store a peer's announced addresses, each without its /p2p/ part."""
    ping: Callable[[PeerID, float], Awaitable[bool]] = _always_there
    """Return whether a peer's transport responds within the given number of seconds."""
    introduce_by: Callable[[Introduce], None] = lambda introduce: None
    """Set the callback that asks common peers for help when a peer cannot be dialled."""
    punch: Punch = _punch_nothing
    """Hole-punch with that help, replacing any relayed connection."""
    listen_by_quic: Callable[[], None] = lambda: None
    """Call once this node is known to be unreachable: hole punching does not work over TCP."""
    open_router: Callable[[Sequence[str]], Awaitable[None]] = _no_router
    """Make our router admit packets from these QUIC addresses for some seconds."""
    restart: Callable[[], None] = lambda: None
    """Restart the transport, so that it forgets failed dials."""
    find_addresses: Callable[[NodeConfig], Awaitable[None]] = _no_router
    """Apply a change of the setting `internet`."""
    refresh_addresses: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    """Call before an invite or a reply code is made: the public address may have changed."""
    use_relay: Callable[[PeerID], Host | None] = lambda relay: None
    """Stop counting a standalone relay as a peer. Return the unfiltered host, if there is one."""
    transport_status: Callable[[], TransportStatus] = TransportStatus
    """Facts about the transport for `status`."""


@asynccontextmanager
async def open_network(
    config: NodeConfig, paths: Paths, identity: Identity, rng: random.Random
) -> AsyncIterator[Network]:
    """Start p2pd and keep it running until the block ends. Raises NodeError: port in use, p2pd missing, ..."""
    ports = KeptPorts(paths.ports)
    asked = at_announced_ports(of_this_machine(config.listen), config.announce)
    asked, mapped = with_mapped_port(asked, {} if config.announce else os.environ)
    options = P2pdOptions(
        identity_path=paths.identity,
        runtime_dir=paths.runtime_dir,
        listen=ports.wished(asked),
        announce=config.announce,
        metrics_listen=_metrics_listen(config),
        memory_max_bytes=transport_limit_bytes(config),
    )
    async with P2pdHost.open(options, identity.peer_id) as p2pd, AsyncExitStack() as stack:
        ports.keep(asked, p2pd.listen)
        public = PublicAddresses(p2pd, PortMapping(paths.outer_port, rng), mapped)
        await stack.enter_async_context(public.kept_current(config))
        directory = DhtDirectory(
            p2pd_socket=p2pd.control_path,
            runtime_dir=paths.runtime_dir,
            signer=identity,
            verify=verify_signature,
            peers=p2pd.peers,
            now_s=unix_s,
            rng=rng,
            is_transport_up=lambda: p2pd.is_up,
        )

        async def replace_directory() -> None:
            directory.transport_restarted()

        p2pd.on_restart(replace_directory)
        yield Network(
            host=p2pd,
            directory=directory,
            services=(directory,),
            peer_connected=directory.peer_connected,
            clock_set=directory.clock_set,
            direct_peers=p2pd.direct_peers,
            relayed_peers=p2pd.relayed_peers,
            remember=p2pd.remember,
            ping=p2pd.ping,
            introduce_by=p2pd.introduce_by,
            punch=p2pd.punch,
            listen_by_quic=p2pd.listen_by_quic,
            open_router=p2pd.open_router,
            restart=p2pd.restart,
            find_addresses=public.configure,
            refresh_addresses=public.refresh,
            use_relay=p2pd.use_relay,
            transport_status=lambda: {
                "pid": p2pd.p2pd_pid,
                "restarts": p2pd.restarts,
                "streams_refused": p2pd.streams_refused,
                "memory_bytes": p2pd.memory_bytes,
                "memory_max_bytes": options.memory_max_bytes,
                "memory_restarts": p2pd.memory_restarts,
            },
        )


def _metrics_listen(config: NodeConfig) -> str:
    text = config.transport_metrics_listen
    return str(parse_address(text)) if text else ""

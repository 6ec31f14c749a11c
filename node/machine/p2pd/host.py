"""The production Host: libp2p through a supervised p2pd.

    async with P2pdHost.open(options, identity.peer_id) as host: ...

If p2pd dies, hangs or exceeds its memory limit, it is restarted with the same identity and port.
Handlers and subscriptions are re-registered, connected peers are redialled, and `on_restart` hooks
run. Open streams are lost, and opening a new one waits for a bounded time. Higher layers see only
a pause.
"""

from __future__ import annotations

import dataclasses
import logging
import os
import socket
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from murmura.node.errors import NodeError
from murmura.node.machine.p2pd import sockets
from murmura.node.machine.p2pd.addresses import (
    can_be_dialled,
    is_relayed,
    quic_beside,
    split_peer,
    with_port_of,
)
from murmura.node.machine.p2pd.client import ControlClient, P2pdGoneError, P2pdRefusedError
from murmura.node.machine.p2pd.dialling import Dialler, Introduce
from murmura.node.machine.p2pd.inbound import InboundStreams
from murmura.node.machine.p2pd.known_peers import KnownPeers
from murmura.node.machine.p2pd.memory import wait_until_above
from murmura.node.machine.p2pd.overlay import overlay_addresses, overlay_interfaces
from murmura.node.machine.p2pd.process import P2pdOptions, P2pdProcess, P2pdStartError, running_p2pd
from murmura.node.machine.p2pd.pubsub import Inbox, listen_to_topic
from murmura.node.machine.p2pd.sockets import P2pdStream, UnixStream
from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.network.addresses import is_open
from murmura.protocols.wire.ports import (
    Notice,
    NotServedError,
    PeerUnreachableError,
    Stream,
    StreamClosedError,
    StreamHandler,
)
from murmura.swarm.runtime.system.readings import resident_bytes_of
from murmura.swarm.runtime.waiting import GrowingPause

log = logging.getLogger(__name__)

RESTART_WAIT_S: Final = 15.0
"""How long a request waits for p2pd to come back; a restart takes about 0.3 s."""
BACKOFF_FIRST_S: Final = 0.1
BACKOFF_MAX_S: Final = 30.0
STEADY_S: Final = 60.0
"""Uptime after which the restart backoff is reset."""
REFRESH_S: Final = 10.0
"""Interval between refreshes of our addresses and connected peers: two small requests to p2pd."""
REFRESH_FIRST_S: Final = 2.0
"""The first interval, which then doubles."""
REFRESH_PAUSE_S: Final = 0.2
"""Debounces refreshes when several peers connect together."""
MISSES_MAX: Final = 3
"""Consecutive unanswered refreshes, 10 s each, after which p2pd counts as stuck."""
PING: Final = "/ipfs/ping/1.0.0"
"""Answered by every libp2p host."""
PING_BYTES: Final = 32
DIRECT_S: Final = 3.0
"""Time for p2pd to open a stream before relays are tried. Routers drop dials rather than refuse."""
RELAYED_S: Final = 0.5
"""The same for a relayed peer: after a disconnect, p2pd waits on a dial that cannot succeed."""
OPEN_ROUTER_S: Final = 1.0
REDIAL_AT_ONCE: Final = 8
REDIAL_SEEN_S: Final = 0.1
"""Kademlia redials a peer it was greeting 5 to 10 ms after a disconnect; a second one sticks."""
DISCONNECTS_MAX: Final = 3
"""Bounded, because a peer can always dial us again. The services reject peers that are not allowed."""


class P2pdHost:
    """Implements protocols.wire.ports.Host. Made by `open`; used from one event loop."""

    def __init__(
        self, options: P2pdOptions, peer_id: PeerID, nursery: trio.Nursery, listener: socket.socket
    ) -> None:
        self._options = options
        self._peer_id = peer_id
        self._nursery = nursery
        self._inbound = InboundStreams(listener, heard_from=self._heard_from)
        self._client = ControlClient(options.control_path)
        self._dialler = Dialler(self._client, peer_id, self.direct_peers)
        self._process: P2pdProcess | None = None
        self._hold: UnixStream | None = None
        self._up = trio.Event()
        self._addresses: list[str] = []
        self._advertised: Sequence[str] = ()
        self._relays: set[PeerID] = set()
        self._known = KnownPeers()
        self._look_again = trio.Event()
        self._restart_hooks: list[Callable[[], Awaitable[None]]] = []
        self._outbound_streams: weakref.WeakSet[P2pdStream] = weakref.WeakSet()
        self._restart_wanted = False
        """p2pd is being stopped in order to restart it with different options."""
        self.restarts = 0
        self.memory_restarts = 0
        """The restarts that the memory limit has caused."""

    @classmethod
    @asynccontextmanager
    async def open(cls, options: P2pdOptions, peer_id: PeerID) -> AsyncIterator[P2pdHost]:
        """Start p2pd and keep it running until the block ends.

        The block runs in a nursery, so its exceptions are wrapped in an ExceptionGroup.

        Args:
          peer_id: the identity's PeerID. It is a bug if p2pd reports another.
        Raises:
          NodeError: the port is in use, a path is too long, or p2pd is missing or fails to start.
        """
        options.check()
        listener = sockets.listen(options.streams_path)
        failure: NodeError | None = None
        try:
            async with trio.open_nursery() as nursery:
                host = cls(options, peer_id, nursery, listener)
                nursery.start_soon(host._inbound.accept, nursery)
                try:
                    await nursery.start(host._keep_running)
                except NodeError as error:
                    failure = error  # raised below: a nursery would wrap it in a group
                else:
                    try:
                        yield host
                    finally:
                        for stream in host._outbound_streams:
                            stream.close()
                host._inbound.close()
                nursery.cancel_scope.cancel()
        finally:
            listener.close()
            options.streams_path.unlink(missing_ok=True)
            options.control_path.unlink(missing_ok=True)
        if failure is not None:
            raise failure

    @property
    def memory_bytes(self) -> int:
        return resident_bytes_of(self._process.pid) if self._process else 0

    @property
    def peer_id(self) -> PeerID:
        return self._peer_id

    @property
    def control_path(self) -> Path:
        """p2pd's control socket, for the DHT process. The path is stable across restarts."""
        return self._options.control_path

    @property
    def listen(self) -> Sequence[str]:
        """The configured listen addresses, with the ports that were chosen."""
        return self._options.listen

    @property
    def p2pd_pid(self) -> int | None:
        """For resource accounting in `status`; None during a restart."""
        return self._process.pid if self._process is not None else None

    @property
    def streams_refused(self) -> int:
        """Inbound streams rejected because too many were open."""
        return self._inbound.refused

    def on_restart(self, hook: Callable[[], Awaitable[None]]) -> None:
        """Run `hook` after each restart, once handlers are in place, so p2pd's clients can reconnect."""
        self._restart_hooks.append(hook)

    def addresses(self) -> Sequence[str]:
        if not self._addresses:
            return []
        # Members store the first address.
        ordered = [*filter(is_open, self._advertised), *self._addresses, *self._advertised]
        return [f"{address}/p2p/{self._peer_id}" for address in dict.fromkeys(ordered)]

    def advertise(self, addresses: Sequence[str]) -> None:
        """Add public addresses that p2pd cannot detect."""
        self._advertised = addresses

    def use_relay(self, relay: PeerID) -> P2pdHost:
        """Leave a standalone relay out of `peers`, and return this host for calling it."""
        self._relays.add(relay)
        return self

    def remember(self, peer: PeerID, addresses: Sequence[str]) -> None:
        """Store a peer's addresses, without the /p2p/ part, as a fallback for p2pd.

        Peers supply these, so invalid ones are dropped: one would make the whole dial fail.
        """
        self._known.remember(peer, [address for address in addresses if can_be_dialled(address)])

    async def connect(self, address: str) -> PeerID:
        """Dial one multiaddr. Raises PeerUnreachableError, or ValueError if it is not a peer's."""
        peer, where = split_peer(address)
        await self._wait_up(peer)
        await self._dialler.dial(peer, list(dict.fromkeys([where, *self._known.addresses(peer)])))
        self._known.remember(peer, [where])
        self._notice(peer)
        return peer

    async def disconnect(self, peer: PeerID) -> None:
        """Close all connections to a peer. Takes a moment, as Kademlia may redial while greeting."""
        await self._wait_up(peer)
        try:
            for _ in range(DISCONNECTS_MAX):
                await self._client.disconnect(peer)
                await trio.sleep(REDIAL_SEEN_S)
                if peer not in await self._client.list_peers():
                    return
        except (P2pdGoneError, P2pdRefusedError) as error:
            raise PeerUnreachableError(peer, str(error)) from error

    async def peers(self) -> Sequence[PeerID]:
        """Return the connected peers; none while p2pd restarts."""
        try:
            connected = await self._client.list_peers()
        except (P2pdGoneError, P2pdRefusedError):
            return []
        return [peer for peer in connected if peer != self._peer_id and peer not in self._relays]

    async def direct_peers(self) -> dict[PeerID, str]:
        """Return the directly connected peers, each with an address; none while p2pd restarts."""
        try:
            connected = await self._client.list_peers()
        except (P2pdGoneError, P2pdRefusedError):
            return {}
        return {
            peer: next(address for address in addresses if not is_relayed(address))
            for peer, addresses in connected.items()
            if peer != self._peer_id and not all(map(is_relayed, addresses))
        }

    def relayed_peers(self) -> frozenset[PeerID]:
        """Return the peers with only relayed connections, as of at most REFRESH_S ago."""
        return self._known.relayed

    async def ping(self, peer: PeerID, seconds: float) -> bool:
        """Return False if a ping of the peer's p2pd times out; True also if it is disconnected."""
        sent = os.urandom(PING_BYTES)
        with trio.move_on_after(seconds) as asking:
            try:
                stream = await self._client.open_stream(peer, PING)
                try:
                    await stream.send_all(sent)
                    await stream.receive_into(memoryview(bytearray(PING_BYTES)))
                finally:
                    stream.close()
            except (P2pdGoneError, P2pdRefusedError, StreamClosedError):
                pass  # the connection is gone already, or p2pd is
        return not asking.cancelled_caught

    def introduce_by(self, introduce: Introduce) -> None:
        """Set the callback that asks common peers for help when a peer cannot be dialled."""
        self._dialler.introduce = introduce

    async def punch(self, peer: PeerID, addresses: Sequence[str], *, relays: bool) -> bool:
        """Dial a peer that is dialling us. Return True if the connection is now direct.

        p2pd never dials a connected peer, so a relayed connection is closed first.
        """
        await self._wait_up(peer)
        try:
            if peer not in await self.direct_peers():
                await self._client.disconnect(peer)
            known = [*addresses, *self._known.addresses(peer)]
            return await self._dialler.punch(peer, list(dict.fromkeys(known)), relays=relays)
        except (P2pdGoneError, P2pdRefusedError) as error:
            raise PeerUnreachableError(peer, str(error)) from error
        finally:
            self._look_again.set()

    def listen_by_quic(self) -> None:
        """Also listen on QUIC, which restarts p2pd.

        QUIC is off at first because p2pd prefers it wherever possible, uses twice the CPU time with
        it, and takes 30 s to notice a dead peer.
        """
        more = quic_beside(self._options.listen)
        if more and self._process is not None:
            log.info("also listening on QUIC: %s", ", ".join(more))
            self._options = dataclasses.replace(
                self._options, listen=[*self._options.listen, *more]
            )
            self.restart()

    @property
    def is_up(self) -> bool:
        return self._up.is_set()

    def restart(self) -> None:
        """Restart p2pd, which also clears its record of failed dials. Requests wait meanwhile."""
        if self._process is not None and self._up.is_set():
            self._restart_wanted = True
            self._up = trio.Event()
            self._process.kill()

    async def open_router(self, addresses: Sequence[str]) -> None:
        """Send packets to these QUIC addresses, so that our router admits packets from them.

        This dials a random ID, because p2pd delays redials of a peer by up to five minutes.
        """
        if not addresses:
            return
        self.listen_by_quic()
        nobody = PeerID.from_ed25519(os.urandom(32))
        with suppress(PeerUnreachableError, P2pdGoneError, P2pdRefusedError):
            await self._wait_up(nobody)
            with trio.move_on_after(OPEN_ROUTER_S):
                await self._client.connect(nobody, addresses)

    async def open_stream(self, peer: PeerID, protocol: str) -> Stream:
        """Open a stream. What is still open when the Host closes is closed with it."""
        await self._wait_up(peer)
        stream: P2pdStream | None = None
        was_relayed = self._known.was_relayed(peer)
        if was_relayed or peer in self._known.connected or not self._known.addresses(peer):
            # p2pd uses an existing connection or finds an address itself, but never tries a relay.
            wait_s = RELAYED_S if was_relayed else DIRECT_S
            with trio.move_on_after(wait_s), suppress(P2pdGoneError, P2pdRefusedError):
                stream = await self._client.open_stream(peer, protocol)
        if stream is None:
            stream = await self._dial_and_open(peer, protocol)
        self._outbound_streams.add(stream)
        return stream

    async def _dial_and_open(self, peer: PeerID, protocol: str) -> P2pdStream:
        """Retry with our stored addresses, since p2pd forgets them on restart and over time."""
        await self._wait_up(peer)
        await self._dialler.dial(peer, self._known.addresses(peer))
        try:
            return await self._client.open_stream(peer, protocol)
        except (P2pdGoneError, P2pdRefusedError) as error:
            if "protocols not supported" in str(error):  # libp2p's wording
                raise NotServedError(peer, protocol) from error
            raise PeerUnreachableError(peer, str(error)) from error

    async def serve(self, protocol: str, handler: StreamHandler) -> None:
        """Serve a protocol. Returns at once while p2pd restarts: the handler is registered when it is back.

        A service that is restarted replaces its handler. p2pd would refuse a second registration.
        """
        is_registered = protocol in self._inbound.handlers
        self._inbound.handlers[protocol] = handler
        if self._up.is_set() and not is_registered:
            # If p2pd dies now, the restart registers the handler.
            with suppress(P2pdGoneError), trio.CancelScope(shield=True):
                await self._client.register_handler(protocol, self._options.streams_path)

    async def publish(self, topic: str, data: bytes) -> None:
        """Publish on a topic, best effort. The message is also lost if p2pd stays down."""
        with trio.move_on_after(RESTART_WAIT_S):
            await self._up.wait()
        try:
            await self._client.publish(topic, data)
        except (P2pdGoneError, P2pdRefusedError) as error:
            log.warning(
                "notice not published: topic=%s bytes=%d reason=%s", topic, len(data), error
            )

    @asynccontextmanager
    async def subscribe(self, topic: str) -> AsyncIterator[AsyncIterator[Notice]]:
        inbox = Inbox()
        scope = trio.CancelScope()
        listen = partial(
            listen_to_topic, self._client, lambda: self._up, self._peer_id, topic, inbox, scope
        )
        self._nursery.start_soon(listen)
        with trio.move_on_after(RESTART_WAIT_S):
            await inbox.subscribed.wait()
        notices = inbox.read()
        try:
            yield notices
        finally:
            scope.cancel()
            await notices.aclose()

    async def _wait_up(self, peer: PeerID) -> None:
        with trio.move_on_after(RESTART_WAIT_S) as scope:
            await self._up.wait()
        if scope.cancelled_caught:
            raise PeerUnreachableError(peer, "this node's transport (p2pd) is restarting")

    # Keeping p2pd alive.

    async def _keep_running(
        self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run p2pd forever. A failed first start raises; later failures are retried with backoff."""
        started = False
        pause = GrowingPause(first_s=BACKOFF_FIRST_S, longest_s=BACKOFF_MAX_S)
        while True:
            began_s = trio.current_time()
            try:
                self._listen_again_if_gone()
                async with running_p2pd(self._options, self._nursery) as process:
                    await self._come_up(process)
                    if not started:
                        task_status.started()
                    started = True
                    code = await self._watch(process)
                    reason = f"code {code}: {process.last_lines()}"
            except NodeError as error:
                if not started:
                    raise
                reason = error.reason
            finally:
                self._go_down()
            self.restarts += 1
            if self._restart_wanted:
                self._restart_wanted = False
                continue
            if trio.current_time() - began_s > STEADY_S:
                pause.reset()
            log.warning(
                "p2pd ended, starting it again: pause_s=%.1f reason=%s", pause.seconds, reason
            )
            await trio.sleep(pause.seconds)
            pause.double()

    def _listen_again_if_gone(self) -> None:
        """Recreate the directory and our socket if e.g. a /tmp cleaner removed them. Raises NodeError."""
        if self._options.streams_path.exists():
            return
        self._options.check()
        self._inbound.listen_on(sockets.listen(self._options.streams_path))

    async def _come_up(self, process: P2pdProcess) -> None:
        peer_id = await process.wait_ready(self._client, self._options.start_s_max)
        if peer_id != self._peer_id:
            raise LocalProtocolError(f"p2pd is {peer_id}, but this node is {self._peer_id}")
        try:
            self._hold = await self._client.hold()
            await self._refresh_addresses()
            await self._register_handlers()
        except (P2pdGoneError, P2pdRefusedError) as error:
            raise P2pdStartError(str(error)) from error
        # Keep the chosen ports across restarts, since peers know them.
        listen = [with_port_of(address, self._addresses) for address in self._options.listen]
        self._options = dataclasses.replace(self._options, listen=listen)
        self._process = process
        self._up.set()

    async def _register_handlers(self) -> None:
        registered: set[str] = set()
        while missing := self._inbound.handlers.keys() - registered:  # one may be added meanwhile
            for protocol in sorted(missing):
                await self._client.register_handler(protocol, self._options.streams_path)
            registered |= missing

    def _go_down(self) -> None:
        if self._hold is not None:
            self._hold.close()
        self._hold = self._process = None
        self._addresses = []
        if self._up.is_set():
            self._up = trio.Event()

    async def _watch(self, process: P2pdProcess) -> int:
        """Monitor a running p2pd until it exits, and return its exit code."""
        async with trio.open_nursery() as nursery:
            if self.restarts:
                nursery.start_soon(self._restore)
            nursery.start_soon(self._refresh_regularly, process)
            nursery.start_soon(self._limit_memory, process)
            code = await process.exited()
            nursery.cancel_scope.cancel()
        return code

    async def _limit_memory(self, process: P2pdProcess) -> None:
        limit_bytes = self._options.memory_max_bytes
        used_bytes = await wait_until_above(process.pid, limit_bytes)
        log.warning(
            "p2pd exceeds transport_memory_max_mb; ending it: used_mb=%d limit_mb=%d",
            used_bytes >> 20,
            limit_bytes >> 20,
        )
        self.memory_restarts += 1
        process.kill()

    async def _restore(self) -> None:
        """After a restart, redial our peers and then notify p2pd's other clients."""
        for hook in self._restart_hooks:
            await hook()
        limiter = trio.CapacityLimiter(REDIAL_AT_ONCE)
        async with trio.open_nursery() as nursery:
            for peer in sorted(self._known.connected):
                nursery.start_soon(self._redial, peer, limiter)

    async def _redial(self, peer: PeerID, limiter: trio.CapacityLimiter) -> None:
        addresses = self._known.addresses(peer)
        if not addresses:
            return
        async with limiter:
            with suppress(PeerUnreachableError):
                await self._dialler.dial(peer, addresses)
                log.debug("peer dialed again: peer=%s", peer)

    async def _refresh_regularly(self, process: P2pdProcess) -> None:
        """Refresh our addresses and connected peers, periodically and soon after a peer connects.

        If p2pd stops responding or its sockets are gone, it is killed so that it restarts.
        """
        misses = 0
        pause = GrowingPause(first_s=REFRESH_FIRST_S, longest_s=REFRESH_S)
        paths = (self._options.control_path, self._options.streams_path)
        while misses < MISSES_MAX and all(path.exists() for path in paths):
            with trio.move_on_after(pause.seconds):
                await self._look_again.wait()
                await trio.sleep(REFRESH_PAUSE_S)
            self._look_again = trio.Event()
            pause.double()
            try:
                await self._refresh_addresses()
                self._known.saw_connected(await self._client.list_peers())
                self._leave_relays()
            except P2pdGoneError:
                misses += 1
                self._look_again.set()
            except P2pdRefusedError as error:
                log.warning("cannot list p2pd's connections: %s", error)
            else:
                misses = 0
        log.warning("p2pd does not answer, or its sockets are gone; ending it: pid=%d", process.pid)
        process.kill()

    def _leave_relays(self) -> None:
        """Mark relayed streams outdated once a direct connection exists. In-flight calls finish."""
        direct = self._known.connected - self._known.relayed
        for stream in self._outbound_streams:
            stream.outdated |= stream.relayed and stream.peer in direct

    def _heard_from(self, peer: PeerID) -> None:
        self._dialler.heard_from(peer)
        self._notice(peer)

    def _notice(self, peer: PeerID) -> None:
        """Schedule a refresh to learn how a new peer is connected.

        After a restart we must dial our peers: after one failure, their p2pd does not retry for 5 s
        or more (go-libp2p's dial backoff).
        """
        if peer not in self._known.connected:
            self._look_again.set()

    async def _refresh_addresses(self) -> None:
        _, reported = await self._client.identify()
        listen = () if self._options.announce else self._options.listen
        tunnelled = overlay_addresses(listen, overlay_interfaces())
        self._addresses = list(dict.fromkeys([*reported, *tunnelled]))

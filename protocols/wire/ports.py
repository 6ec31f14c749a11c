"""The shells' interfaces to the outside world. All implementations of a port pass one contract suite.

| port | real | for tests and the simulator |
|---|---|---|
| Host | node.machine.p2pd.host.P2pdHost | testkit.fakes.host.MemoryHost |
| Directory | node.machine.dht.client.DhtDirectory | testkit.fakes.directory.MemoryDirectory |
| Signer | node.machine.host.identity.Identity | testkit.fakes.signer.SeededSigner |
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from murmura.protocols.ids import PeerID

Buffer: TypeAlias = bytes | bytearray | memoryview


class StreamClosedError(Exception):
    """The stream ended before all bytes were sent or received. Says nothing about whose fault it is."""


class PeerUnreachableError(Exception):
    """No stream could be opened. A later retry may succeed; the reason is for display."""

    def __init__(self, peer: PeerID, reason: str) -> None:
        super().__init__(f"peer {peer} cannot be reached: {reason}")
        self.peer = peer
        self.reason = reason


class NotServedError(PeerUnreachableError):
    """The peer is connected but has no handler for the protocol, as while it loads its model."""

    def __init__(self, peer: PeerID, protocol: str) -> None:
        super().__init__(peer, f"it does not serve {protocol} at present")


class Stream(Protocol):
    """One bidirectional byte stream to an authenticated peer. One reader and one writer at a time."""

    @property
    def peer(self) -> PeerID: ...

    @property
    def origin(self) -> str:
        """The source, for rate limits: an IPv4 address or IPv6 /64, the relay's if relayed; "" if unknown."""
        ...

    @property
    def relayed(self) -> bool:
        """Whether a relay carries it. Such a stream also ends when a direct connection replaces it."""
        ...

    async def send_all(self, data: Buffer) -> None:
        """Send every byte, waiting for room. Raises StreamClosedError."""
        ...

    async def receive_some(self, bytes_max: int) -> bytes:
        """Return 1 to `bytes_max` bytes, or b"" at end of stream. Raises StreamClosedError on a reset."""
        ...

    async def receive_into(self, buffer: memoryview) -> None:
        """Fill the whole buffer in place. Raises StreamClosedError if the stream ends first."""
        ...

    def readable(self) -> bool:
        """Return whether receive_some would return at once, with data or end of stream. Never blocks.

        An idle pooled stream must not be readable, because no request is outstanding.
        """
        ...

    async def aclose(self) -> None:
        """Close both directions at once. Safe to call twice, and from a cancelled task."""
        ...


StreamHandler: TypeAlias = Callable[[Stream], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Notice:
    """One message received on a topic, with the peer that signed it."""

    peer: PeerID
    data: bytes


class Host(Protocol):
    """One node's network endpoint. Methods that take a peer may raise PeerUnreachableError."""

    @property
    def peer_id(self) -> PeerID: ...

    def addresses(self) -> Sequence[str]:
        """Multiaddrs others can dial, each ending in /p2p/<PeerID>; empty while the transport restarts."""
        ...

    async def connect(self, address: str) -> PeerID:
        """Dial one multiaddr that ends in /p2p/<PeerID>, and return the connected peer."""
        ...

    async def disconnect(self, peer: PeerID) -> None: ...

    async def peers(self) -> Sequence[PeerID]:
        """The other peers with a live connection, in any order."""
        ...

    async def open_stream(self, peer: PeerID, protocol: str) -> Stream: ...

    async def serve(self, protocol: str, handler: StreamHandler) -> None:
        """Run `handler` for every stream peers open on `protocol`, until the Host closes.

        Stays in force across restarts of the transport. The stream is closed when the handler returns or raises.
        A second call for a protocol replaces its handler.
        """
        ...

    async def publish(self, topic: str, data: bytes) -> None: ...

    def subscribe(self, topic: str) -> AbstractAsyncContextManager[AsyncIterator[Notice]]:
        """Subscribe to a topic. The buffer is bounded, so a slow reader loses the oldest notices."""
        ...


@dataclass(frozen=True, slots=True)
class DirectoryRecord:
    """One peer's DHT record, with its signature, owner and expiry already verified."""

    peer: PeerID
    value: bytes
    """msgpack, which the caller must decode as untrusted."""
    expires_s: float
    """Unix seconds."""
    issued_s: float = 0.0
    """Unix seconds by its author's clock, or by ours if they differ (`protocols.network.direct_records`)."""


class Directory(Protocol):
    """The DHT: short-lived signed records, key -> {PeerID: value}. Eventually consistent."""

    async def announce(self, key: str, value: bytes, lifetime_s: float) -> bool:
        """Publish or replace our record under `key`. True once another peer (or we, if alone) stored it.

        It is renewed until `withdraw` or shutdown. `lifetime_s` (at most 600) is how long it stays
        valid after this node dies.
        """
        ...

    async def withdraw(self, key: str) -> None:
        """Replace our record with a tombstone. Best effort; the record expires anyway."""
        ...

    async def look_up(
        self, key: str, *, first: Callable[[Sequence[DirectoryRecord]], None] | None = None
    ) -> Sequence[DirectoryRecord]:
        """Return every live record under `key`, sorted by PeerID. Bad records are dropped and counted.

        Args:
          first: called with the first non-empty response, while other peers are still being queried.
            Not called if no peer has any record.
        """
        ...


class Signer(Protocol):
    """Signs with our private key."""

    @property
    def peer_id(self) -> PeerID: ...

    def sign(self, message: bytes) -> bytes:
        """Return the 64-byte Ed25519 signature."""
        ...


VerifySignature: TypeAlias = Callable[[PeerID, bytes, bytes], bool]
"""(signer, message, signature) -> valid. Pure cores get one passed in."""

"""Dials a peer: first its addresses, then by hole punching, then through relays.

Attempts are staggered and the first success wins, because routers drop dials rather than refuse.
"""

from __future__ import annotations

import platform
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Final, TypeAlias

import trio

from murmura.node.machine.p2pd.addresses import address_to_bytes, is_relayed
from murmura.node.machine.p2pd.client import ControlClient, P2pdGoneError, P2pdRefusedError
from murmura.protocols.ids import PeerID
from murmura.protocols.network.relaying import relays_between
from murmura.protocols.wire.ports import PeerUnreachableError

DIRECT_S: Final = 0.3
"""Most round trips take less."""
PUNCH_S: Final = 0.7
"""Time for a common peer to contact the other end and for both dials to meet: three round trips."""
RELAY_S: Final = 1.0
"""Head start of a pair's preferred relay, which may have just died."""
NOT_PUNCHED_MAX: Final = 512

Introduce: TypeAlias = Callable[[PeerID], Awaitable[Sequence[str]]]
"""Has a peer dial us. Returns its addresses to dial, or none if no common peer reaches it."""
Attempt: TypeAlias = tuple[Callable[[], Awaitable[None]], float]
"""A way to connect, and its head start in seconds."""


async def _by_nobody(peer: PeerID) -> Sequence[str]:
    return ()


class Dialler:
    """Dials peers through p2pd."""

    def __init__(
        self,
        client: ControlClient,
        own: PeerID,
        direct_peers: Callable[[], Awaitable[Mapping[PeerID, str]]],
    ) -> None:
        self._client = client
        self._own = own
        self._direct_peers = direct_peers
        self._not_punched: dict[PeerID, None] = {}
        """Peers for which hole punching failed. They are relayed at once; only `punch` retries."""
        self.introduce: Introduce = _by_nobody
        self._waiting: dict[trio.CancelScope, PeerID] = {}

    def heard_from(self, peer: PeerID) -> None:
        """End the waits for a peer that has opened a stream.

        p2pd waits 5 s for a dial that a router drops, even if the peer has connected to us in the meantime.
        """
        for scope, awaited in self._waiting.items():
            if awaited == peer:
                scope.cancel()

    @contextmanager
    def _until_heard_from(self, peer: PeerID) -> Iterator[None]:
        with trio.CancelScope() as scope:
            self._waiting[scope] = peer
            try:
                yield
            finally:
                del self._waiting[scope]

    async def dial(self, peer: PeerID, addresses: Sequence[str]) -> None:
        """Connect by the fastest route. Raises PeerUnreachableError, or ValueError (bad address)."""
        for address in addresses:
            address_to_bytes(address)

        async def directly() -> None:
            await self._client.connect(peer, addresses)

        async def introduced() -> None:
            if not (seen := await self.introduce(peer)):
                raise P2pdRefusedError("no peer can introduce this node")
            await self._client.connect(peer, seen)
            await self._was_punched(peer)

        async def relayed(first: int, last: int | None) -> None:
            ways = (await self._ways_through_others(peer))[first:last]
            if not ways:
                raise P2pdRefusedError("no other peer is connected")
            await self._client.connect(peer, ways)

        attempts: list[Attempt] = [(directly, DIRECT_S)]
        if peer not in self._not_punched:
            attempts.append((introduced, PUNCH_S))
        attempts += [(lambda: relayed(0, 1), RELAY_S), (lambda: relayed(1, None), 0.0)]
        try:
            with self._until_heard_from(peer):
                await first_of(attempts)
        except (P2pdGoneError, P2pdRefusedError) as error:
            raise PeerUnreachableError(peer, str(error)) from error

    async def punch(self, peer: PeerID, addresses: Sequence[str], *, relays: bool) -> bool:
        """Dial a peer that is dialling us. Return True if there is a direct connection.

        Args:
          relays: fall back to a relay; p2pd gives direct addresses a 0.5 s head start.
        """
        ways = await self._ways_through_others(peer) if relays else []
        connect = partial(self._client.connect, peer)
        attempts: list[Attempt] = [(partial(connect, [*addresses, *ways[:1]]), RELAY_S)]
        if ways[1:]:
            attempts.append((partial(connect, ways[1:]), 0.0))
        with self._until_heard_from(peer):
            await first_of(attempts)
        return await self._was_punched(peer)

    async def _was_punched(self, peer: PeerID) -> bool:
        """Check and record whether the connection is now direct."""
        punched = peer in await self._direct_peers()
        self._not_punched.pop(peer, None)
        if not punched:
            self._not_punched[peer] = None
            if len(self._not_punched) > NOT_PUNCHED_MAX:
                del self._not_punched[next(iter(self._not_punched))]
        return punched

    async def _ways_through_others(self, peer: PeerID) -> list[str]:
        direct = await self._direct_peers()
        circuits = chain.from_iterable((await self._client.list_peers()).values())
        relays = relays_between(self._own, peer, direct, filter(is_relayed, circuits))
        return [f"{direct[relay]}/p2p/{relay}/p2p-circuit" for relay in relays]


def dial_failure(reason: str) -> str:
    """Replace go-libp2p's report of a failed dial with its cause and what to do."""
    if "peer id mismatch" in reason:
        return "another node has this address now; ask for a fresh invite"
    if "no route to host" in reason and platform.system() == "Darwin":
        return (
            "no route to that node; if it is in your local network, allow access in System Settings >"
            " Privacy & Security > Local Network, or start this node from Terminal"
        )
    if "all dials failed" in reason:
        return "that node is stopped or unreachable; ask for it to be started, or see `murmura help connecting`"
    return reason


async def first_of(attempts: Sequence[Attempt]) -> None:
    """Start each attempt once the previous one has failed or had its head start, until one succeeds.

    If all fail, raises the first attempt's P2pdGoneError or P2pdRefusedError.
    """
    errors: dict[int, P2pdGoneError | P2pdRefusedError] = {}

    async def make(number: int, failed: trio.Event) -> None:
        try:
            await attempts[number][0]()
        except (P2pdGoneError, P2pdRefusedError) as error:
            errors[number] = error
            failed.set()
        else:
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for number, (_, head_start_s) in enumerate(attempts):
            failed = trio.Event()
            nursery.start_soon(make, number, failed)
            with trio.move_on_after(head_start_s):
                await failed.wait()
    if len(errors) == len(attempts):
        raise errors[0]

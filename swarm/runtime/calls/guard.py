"""Resource limits for peers: streams, bytes in flight and minimum transfer rate.

All services of a node share one Guard, so the limits apply to their total. A peer over its byte
budget is not refused. Its stream is not read, so libp2p's backpressure stalls only that peer.
"""

from __future__ import annotations

import enum
import logging
import math
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from typing import Final

import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID

log = logging.getLogger(__name__)

_FAULTY_PEERS_MAX: Final = 4096
"""Number of peers whose faults are tracked. A Sybil attacker can only evict old entries."""
_ACCEPTED_PEERS_MAX: Final = 4096
"""Number of recently active peers remembered as members. Exceeds a node's connection count."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MinimumRate:
    """Minimum transfer rate within a frame. Idle time between frames does not count."""

    grace_s: float = 10.0
    """Allowed for a prefix and header, and added to each body slice. Covers stalls of home links."""
    rate_min: float = 16 * 1024
    """Bytes per second; below any link that is usable for training."""
    slice_bytes: int = 1 << 20
    """Bodies are timed per slice of this size, so a stall in a 256 MB body is detected early."""

    def seconds_for(self, byte_count: int) -> float:
        return self.grace_s + byte_count / self.rate_min


UNHURRIED: Final = MinimumRate(grace_s=math.inf)
"""For callers: each call has its own deadline, and a peer that is not reading may just be busy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GuardLimits:
    """Per-peer and total limits on open streams and buffered bytes.

    Streams come from three pools, so exhausting one does not affect the others. Each stream uses a
    file descriptor here and one in p2pd; the usual soft limit is 1,024.
    """

    streams_per_peer_max: int = 64
    """A Caller uses at most 16, plus one per service it casts to. The rest allows for a peer restart."""
    counted_on_max: int = 384
    """Streams of peers that this node relies on or has given work to (`Guard.counts_on`)."""
    accepted_max: int = 256
    """Streams of peers whose first frame was valid: they know the run and its key, if any."""
    strangers_max: int = 128
    """All other streams: those before their first frame, and requests for the public status."""
    strangers_per_origin_max: int = 32
    """Limit on these per address, because identities are free but addresses are not."""
    stranger_s_max: float = 5.0
    """Timeout for a non-member's first frame."""
    bytes_per_peer_max: int = 256 * 1024 * 1024
    """Must be at least `Limits.body_bytes_max`, or the largest body could never be received."""
    bytes_max: int = 1024 * 1024 * 1024
    wait_s_max: float = 30.0
    """How long a body may wait for room before its sender is told "busy"."""


class OverBudgetError(Exception):
    """There was no room for a body within `wait_s_max`."""


class Pool(enum.Enum):
    """A class of peers whose streams share a limit."""

    COUNTED_ON = enum.auto()
    ACCEPTED = enum.auto()
    STRANGERS = enum.auto()


@dataclass(slots=True, eq=False)
class Admission:
    """The slot of one open stream. Release it with `Guard.release_stream`."""

    peer: PeerID
    origin: str
    pool: Pool


class Guard:
    """Tracks and limits each peer's resource use. One per node; use only from the event loop."""

    def __init__(self, limits: GuardLimits | None = None) -> None:
        self.limits = limits or GuardLimits()
        self.counts_on: Callable[[PeerID], bool] = lambda peer: False
        """Whether the run treats a peer as a participant. Set by the mode."""
        self._admitted: set[Admission] = set()
        self._streams: Counter[PeerID] = Counter()
        self._in_pool: Counter[Pool] = Counter()
        self._strangers: Counter[str] = Counter()
        """Streams in the third pool, by origin."""
        self._bytes: Counter[PeerID] = Counter()
        self._bytes_total = 0
        self._room = trio.lowlevel.ParkingLot()
        self._faults: dict[PeerID, int] = {}
        self._accepted: dict[PeerID, None] = {}
        self.streams_refused = 0

    def allow_body(self, byte_count: int) -> None:
        """Raise the byte budgets, if necessary, for a run whose messages are this large."""
        if byte_count > self.limits.bytes_per_peer_max:
            self.limits = replace(
                self.limits,
                bytes_per_peer_max=byte_count,
                bytes_max=max(self.limits.bytes_max, 2 * byte_count),
            )

    def admit_stream(self, peer: PeerID, origin: str) -> Admission | None:
        """Admit a stream, or return None. Release an admitted stream with `release_stream`.

        Args:
          origin: Its source, at the granularity of address allocation (`Stream.origin`).
        """
        pool = Pool.COUNTED_ON if self.counts_on(peer) else Pool.STRANGERS
        strangers = self._strangers[origin] if pool is Pool.STRANGERS else 0
        if (
            self._streams[peer] >= self.limits.streams_per_peer_max
            or strangers >= self.limits.strangers_per_origin_max
            or not self._has_room(pool)
        ):
            self.streams_refused += 1
            return None
        admission = Admission(peer, origin, pool)
        self._admitted.add(admission)
        self._streams[peer] += 1
        self._enter(admission, pool)
        return admission

    def accept_stream(self, admission: Admission) -> bool:
        """Move a stream out of the non-member pool after a valid first frame. False if there is no room."""
        self._accepted.pop(admission.peer, None)
        self._accepted[admission.peer] = None  # reinserted to keep LRU order
        if len(self._accepted) > _ACCEPTED_PEERS_MAX:
            del self._accepted[next(iter(self._accepted))]
        if admission.pool is not Pool.STRANGERS:
            return True
        pool = Pool.COUNTED_ON if self.counts_on(admission.peer) else Pool.ACCEPTED
        if not self._has_room(pool):
            self.streams_refused += 1
            return False
        self._leave(admission)
        self._enter(admission, pool)
        return True

    def has_accepted(self, peer: PeerID) -> bool:
        """Whether a peer has proven since this node started that it knows the run and its key, if any."""
        return peer in self._accepted

    def release_stream(self, admission: Admission) -> None:
        self._admitted.remove(admission)
        self._leave(admission)
        self._streams[admission.peer] -= 1
        if not self._streams[admission.peer]:
            del self._streams[admission.peer]

    def _has_room(self, pool: Pool) -> bool:
        limits = {
            Pool.COUNTED_ON: self.limits.counted_on_max,
            Pool.ACCEPTED: self.limits.accepted_max,
            Pool.STRANGERS: self.limits.strangers_max,
        }
        if self._in_pool[pool] >= limits[pool]:
            self._sort_again()
        return self._in_pool[pool] < limits[pool]

    def _sort_again(self) -> None:
        """Reassign long-lived streams to pools, since `counts_on` may have changed for their peers."""
        for admission in self._admitted:
            if admission.pool is Pool.STRANGERS:
                continue
            pool = Pool.COUNTED_ON if self.counts_on(admission.peer) else Pool.ACCEPTED
            if pool is not admission.pool:
                self._leave(admission)
                self._enter(admission, pool)

    def _enter(self, admission: Admission, pool: Pool) -> None:
        admission.pool = pool
        self._in_pool[pool] += 1
        if pool is Pool.STRANGERS:
            self._strangers[admission.origin] += 1

    def _leave(self, admission: Admission) -> None:
        self._in_pool[admission.pool] -= 1
        if admission.pool is Pool.STRANGERS:
            self._strangers[admission.origin] -= 1
            if not self._strangers[admission.origin]:
                del self._strangers[admission.origin]

    @asynccontextmanager
    async def room_for(self, peer: PeerID, byte_count: int) -> AsyncIterator[None]:
        """Hold `byte_count` bytes of the budget, waiting for room first.

        Raises:
          RemoteProtocolError: one body is over the peer's whole budget.
          OverBudgetError: no room within `wait_s_max`.
        """
        await self._reserve(peer, byte_count)
        try:
            yield
        finally:
            self._free(peer, byte_count)

    async def _reserve(self, peer: PeerID, byte_count: int) -> None:
        if byte_count > min(self.limits.bytes_per_peer_max, self.limits.bytes_max):
            raise RemoteProtocolError(
                f"a body of {byte_count} bytes is over this node's budget for one peer", peer
            )
        if not self._fits(peer, byte_count):
            with trio.move_on_after(self.limits.wait_s_max):
                while not self._fits(peer, byte_count):
                    await self._room.park()
        if not self._fits(peer, byte_count):
            raise OverBudgetError
        self._bytes[peer] += byte_count
        self._bytes_total += byte_count

    def _fits(self, peer: PeerID, byte_count: int) -> bool:
        within_peer = self._bytes[peer] + byte_count <= self.limits.bytes_per_peer_max
        return within_peer and self._bytes_total + byte_count <= self.limits.bytes_max

    def _free(self, peer: PeerID, byte_count: int) -> None:
        self._bytes_total -= byte_count
        self._bytes[peer] -= byte_count
        if not self._bytes[peer]:
            del self._bytes[peer]
        # Wake all waiters: the first may be blocked by its own peer's budget while others are not.
        self._room.unpark_all()

    def fault(self, peer: PeerID, error: RemoteProtocolError) -> None:
        """Count a protocol violation against a peer. Bans are decided elsewhere, from evidence."""
        count = self._faults.pop(peer, 0) + 1
        self._faults[peer] = count  # reinserted to keep the dict ordered by last fault
        if len(self._faults) > _FAULTY_PEERS_MAX:
            del self._faults[next(iter(self._faults))]
        # Powers of two only: a peer cannot fill our log by misbehaving faster.
        if count & (count - 1) == 0:
            log.warning(
                "peer broke the protocol: peer=%s times=%d reason=%s", peer, count, error.reason
            )

    @contextmanager
    def blaming(self, peer: PeerID) -> Iterator[None]:
        """Count a protocol violation raised in the block against `peer`, and re-raise it."""
        try:
            yield
        except RemoteProtocolError as error:
            self.fault(peer, error)
            raise

    def faults(self) -> Mapping[PeerID, int]:
        """Return how often each peer broke the protocol since start."""
        return dict(self._faults)

    @property
    def streams_open(self) -> int:
        return len(self._admitted)

    @property
    def bytes_held(self) -> int:
        return self._bytes_total

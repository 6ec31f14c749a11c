"""Commitments in a verified run: members sign their vectors before sending. See `swarm.collective.verification`."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping, Sequence
from typing import Any, Final, Protocol

import trio
from torch import Tensor

from murmura.protocols.averaging.events import FetchMean, StartExchange
from murmura.protocols.averaging.messages import Member
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.swarm.runtime.calls import WireTensor
from murmura.swarm.runtime.calls.endpoints import Endpoint

FAR_OFF: Final = 8.0
"""The largest distance of a mean from our vector, relative to that vector's norm and scaled for
members that trained longer. Honest means give 1 to 2, and means under attack up to 3.
"""


class NotCommittedError(Exception):
    """An exchange cannot start, because one member has not committed to its vector."""

    def __init__(self, peer: PeerID, reason: str) -> None:
        super().__init__(reason)
        self.peer = peer
        self.reason = reason


class Committer(Protocol):
    """Signs and checks the commitments of all of one peer's exchanges."""

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled."""
        ...

    def wire(self, limits: Limits) -> Mapping[str, Endpoint]:
        """Return the services that members call.

        Args:
          limits: large enough for one chunk.
        """
        ...

    def weights(self, members: Sequence[Member]) -> Sequence[float]:
        """Return each member's effective weight, the same at all members. Weight 0 owns no shard."""
        ...

    async def commit(
        self,
        exchange: StartExchange,
        owned: Sequence[tuple[PeerID, slice]],
        hashes: Sequence[bytes],
        vector: Tensor,
    ) -> None:
        """Send our signed commitment to all members, and wait for theirs. Raises NotCommittedError.

        Args:
          owned: each chunk of the vector, with its owner.
          hashes: the hashes of our chunks, in that order.
          vector: (n,) float32, our vector. It must not change afterwards.
        """
        ...

    def take(
        self,
        exchange: StartExchange,
        peer: PeerID,
        chunk: int,
        found: bytes,
        data: Sequence[WireTensor],
    ) -> bool:
        """Store a member's chunk, and tell whether its hash `found` matches the commitment.

        Runs on a codec thread.
        """
        ...

    def sign_sum(self, exchange: StartExchange, found: bytes) -> bytes:
        """Sign the hash of our shard of the mean."""
        ...

    def take_sum(
        self, exchange: StartExchange | FetchMean, peer: PeerID, found: bytes, signature: bytes
    ) -> bool:
        """Store an owner's signature of its shard, and tell whether it covers the hash `found`."""
        ...

    def agreed(self, round_id: bytes, exchange: int, mean: Tensor) -> None:
        """Record a round's committed mean, (n,) float32, which must not change afterwards."""
        ...


class Promise:
    """The commitments of one exchange, and the vector that we have submitted.

    Args:
      owned: each chunk of the vector in order, with its owner.
    """

    def __init__(
        self,
        committer: Committer,
        exchange: StartExchange,
        me: PeerID,
        owned: Sequence[tuple[PeerID, slice]],
        vector: Tensor,
    ) -> None:
        self._committer = committer
        self._exchange = exchange
        self._owned = owned
        self._places = {span.start: place for place, (_, span) in enumerate(owned)}
        self._vector = vector
        weight = next(member.weight for member in exchange.members if member.peer == me)
        self._own = OwnUpdate(vector, weight, exchange.members)

    async def commit(self, hashes: Sequence[bytes]) -> None:
        """Send our commitment, and wait for the others. Raises NotCommittedError."""
        await self._committer.commit(self._exchange, self._owned, hashes, self._vector)

    def is_kept(self, peer: PeerID, span: slice, found: bytes, data: Sequence[WireTensor]) -> bool:
        """Tell whether a chunk's hash matches its sender's commitment."""
        return self._committer.take(self._exchange, peer, self._places[span.start], found, data)

    def sign_sum(self, found: bytes) -> bytes:
        """Sign the hash of our shard of the mean."""
        return self._committer.sign_sum(self._exchange, found)

    def is_signed_sum(self, peer: PeerID, found: bytes, signature: Any) -> bool:
        """Tell whether an owner's signature covers the shard that we received."""
        is_one = isinstance(signature, bytes)
        return is_one and self._committer.take_sum(self._exchange, peer, found, signature)

    def is_far_off(self, mean: Tensor, span: slice) -> bool:
        """See `OwnUpdate.is_far_off`."""
        return self._own.is_far_off(mean, span)


class OwnUpdate:
    """Our vector, as a reference for whether a mean of these members is plausible."""

    def __init__(self, vector: Tensor, weight: float, members: Sequence[Member]) -> None:
        self._vector = vector
        usual = sorted(member.weight for member in members)[len(members) // 2]
        self._trained = max(1.0, usual / weight)
        """The median member's weight over ours, and at least 1."""

    @functools.cached_property
    def _length(self) -> float:
        return float(self._vector.norm())

    def is_far_off(self, mean: Tensor, span: slice) -> bool:
        """Tell whether a chunk of a mean (n,) is implausibly far from our vector.

        A mean that most members refuse is not committed, which bounds the harm of a false sum until
        an audit proves it.
        """
        own = self._vector[span]
        usual = self._length * math.sqrt((span.stop - span.start) / len(self._vector))
        away = float((mean[span] - own).norm())
        return usual > 0 and not away <= FAR_OFF * self._trained * max(float(own.norm()), usual)

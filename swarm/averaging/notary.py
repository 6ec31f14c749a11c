"""Commitments in a verified run: members sign their vectors before sending. See `swarm.verification`."""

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
from murmura.swarm.calls import WireTensor
from murmura.swarm.calls.endpoints import Endpoint

FAR_OFF: Final = 8.0
"""Times the length of our own numbers, and of those who have trained longer. Of honest means it is 1 to 2, under attack up to 3."""


class NotCommittedError(Exception):
    """An exchange cannot begin, because of one member."""

    def __init__(self, peer: PeerID, reason: str) -> None:
        super().__init__(reason)
        self.peer = peer
        self.reason = reason


class Notary(Protocol):
    """One peer's, for all its exchanges."""

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Take part until cancelled."""
        ...

    def wire(self, limits: Limits) -> Mapping[str, Endpoint]:
        """Name the services that members call.

        Args:
          limits: one chunk has room in them.
        """
        ...

    def weights(self, members: Sequence[Member]) -> Sequence[float]:
        """Return what the numbers of each member of an exchange count, the same at all of them. Whose count nothing sums nothing."""
        ...

    async def commit(
        self,
        exchange: StartExchange,
        owned: Sequence[tuple[PeerID, slice]],
        hashes: Sequence[bytes],
        vector: Tensor,
    ) -> None:
        """Give all members our signature, and return when all of theirs are here. Raises NotCommittedError.

        Args:
          owned: each chunk of the vector, with who sums it.
          hashes: of our own chunks, in this order.
          vector: (n,) float32, ours. Nobody changes it any more.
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
        """Keep a chunk that a member has sent, which has this hash; False when it had signed another. On a codec thread."""
        ...

    def sign_sum(self, exchange: StartExchange, found: bytes) -> bytes:
        """Return our signature under our part of the mean, which has this hash."""
        ...

    def take_sum(
        self, exchange: StartExchange | FetchMean, peer: PeerID, found: bytes, signature: bytes
    ) -> bool:
        """Keep what a member has signed of its part of the mean, which has this hash here; False when that is something else."""
        ...

    def agreed(self, round_id: bytes, exchange: int, mean: Tensor) -> None:
        """The mean of this exchange counts, and is held here: (n,) float32, which nobody changes any more."""
        ...


class Promise:
    """What the members of one exchange have signed, and the numbers that we have handed in.

    Args:
      owned: each chunk of the vector, in order, with who sums it.
    """

    def __init__(
        self,
        notary: Notary,
        exchange: StartExchange,
        me: PeerID,
        owned: Sequence[tuple[PeerID, slice]],
        vector: Tensor,
    ) -> None:
        self._notary = notary
        self._exchange = exchange
        self._owned = owned
        self._places = {span.start: place for place, (_, span) in enumerate(owned)}
        self._vector = vector
        weight = next(member.weight for member in exchange.members if member.peer == me)
        self._own = OwnUpdate(vector, weight, exchange.members)

    async def commit(self, hashes: Sequence[bytes]) -> None:
        """Sign, and return when all have. Raises NotCommittedError."""
        await self._notary.commit(self._exchange, self._owned, hashes, self._vector)

    def is_kept(self, peer: PeerID, span: slice, found: bytes, data: Sequence[WireTensor]) -> bool:
        """Tell whether a member has sent what it had signed, by its hash."""
        return self._notary.take(self._exchange, peer, self._places[span.start], found, data)

    def sign_sum(self, found: bytes) -> bytes:
        """Return our signature under our part of the mean."""
        return self._notary.sign_sum(self._exchange, found)

    def is_signed_sum(self, peer: PeerID, found: bytes, signature: Any) -> bool:
        """Tell whether a member has signed its part of the mean as it has come to us, by its hash."""
        is_one = isinstance(signature, bytes)
        return is_one and self._notary.take_sum(self._exchange, peer, found, signature)

    def is_far_off(self, mean: Tensor, span: slice) -> bool:
        """See `OwnUpdate.is_far_off`."""
        return self._own.is_far_off(mean, span)


class OwnUpdate:
    """Our vector, as the measure of what a mean of these members can be."""

    def __init__(self, vector: Tensor, weight: float, members: Sequence[Member]) -> None:
        self._vector = vector
        usual = sorted(member.weight for member in members)[len(members) // 2]
        self._trained = max(1.0, usual / weight)
        """How much longer others have trained."""

    @functools.cached_property
    def _length(self) -> float:
        return float(self._vector.norm())

    def is_far_off(self, mean: Tensor, span: slice) -> bool:
        """Tell whether a chunk of a mean (n,) is none of numbers like ours.

        When more than half of the members find that, it does not count: so a wrong sum, which is proven later, does no great harm.
        """
        own = self._vector[span]
        usual = self._length * math.sqrt((span.stop - span.start) / len(self._vector))
        away = float((mean[span] - own).norm())
        return usual > 0 and not away <= FAR_OFF * self._trained * max(float(own.norm()), usual)

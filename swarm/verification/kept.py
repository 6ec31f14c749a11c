"""What a member keeps of one exchange until nobody asks about it any more."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

import torch
import trio
from torch import Tensor

from murmura.protocols.ids import PeerID
from murmura.protocols.verification.messages import Committed, Summed
from murmura.swarm.averaging.clipping import clipped_mean
from murmura.swarm.calls import WireTensor
from murmura.swarm.tensors.wire import bytes_of, from_wire, to_wire

HASH_BYTES: Final = 32
SUM_TOLERANCE: Final = 1e-4
"""By how much two machines differ in a clipped mean, relative to the vectors in it."""
TOLERANCE: Final = 1e-4
"""Work within this distance is right: for up to ten local steps, relative to the whole vector."""
STEPS_WITHIN: Final = 10
DOUBT: Final = 10.0
"""Times the tolerance: work is wrong only beyond this, and in between nobody gives a verdict.
CPUs with different instruction sets differed by up to 3.6e-4 on SmolLM2 with LoRA."""


@dataclass(slots=True)
class Kept:
    """One exchange."""

    me: PeerID
    members: tuple[PeerID, ...]
    owned: Sequence[tuple[PeerID, slice]]
    """Each chunk of the vector, with who has summed it."""
    base: bytes
    """Name of the state that all members began with."""
    own: Committed
    secret: bytes
    table: bytes
    """Hashes of our own chunks."""
    vector: Tensor
    """(n,) float32, what we have handed in."""
    said: Sequence[float]
    """Weights of the members, by their word."""
    weights: Sequence[float]
    """What their numbers count."""
    steps_min: float = 0.0
    """Local steps that a member has to hand in."""
    mean: Tensor | None = None
    """(n,) float32, once it is agreed on."""
    sums: list[Summed] = field(default_factory=list)
    """What members have signed of their parts of the mean."""
    committed: dict[PeerID, Committed] = field(default_factory=dict)
    tables: dict[PeerID, bytes] = field(default_factory=dict)
    settled: trio.Event = field(default_factory=trio.Event)
    """All have committed, or one has to what cannot be."""
    refused: PeerID | None = None
    """Who has."""
    received: dict[tuple[PeerID, int], WireTensor] = field(default_factory=dict)
    """Chunks as members have handed them in, by member and chunk."""
    last: bool = False
    """The run ends with it."""
    age: int = 0
    """Rounds that have begun since."""

    def commit(self, peer: PeerID, committed: Committed, table: bytes) -> None:
        self.committed[peer] = committed
        self.tables[peer] = table
        if len(self.committed) == len(self.members):
            self.settled.set()

    def refuse(self, peer: PeerID) -> None:
        """A member has committed to what cannot be: there is no exchange with it."""
        if peer in self.missing():
            self.refused = peer
            self.settled.set()

    def missing(self) -> list[PeerID]:
        return [peer for peer in self.members if peer not in self.committed]

    def hash_of(self, peer: PeerID, chunk: int) -> bytes:
        return self.tables[peer][chunk * HASH_BYTES : (chunk + 1) * HASH_BYTES]

    def others(self, peer: PeerID, vector: Tensor, chunks: Sequence[int]) -> Iterator[int]:
        """Yield the chunks (of those asked for) in which a peer has not handed in these very bytes. On a codec thread."""
        for chunk in chunks:
            found = hashlib.sha256(bytes_of(vector[self.owned[chunk][1]])).digest()
            if found != self.hash_of(peer, chunk):
                yield chunk

    def submitted(self, peer: PeerID, chunk: int) -> WireTensor | None:
        """Return a chunk as a member has handed it in, if it was we, or if it was sent to us."""
        if peer == self.me:
            return to_wire(self.vector[self.owned[chunk][1]])
        return self.received.get((peer, chunk))

    def chunks_of(self, owner: PeerID) -> list[int]:
        """Return the chunks that a member has summed."""
        return [chunk for chunk, (peer, _) in enumerate(self.owned) if peer == owner]

    def used(self) -> list[PeerID]:
        """Return the members whose numbers count."""
        return [peer for peer, weight in zip(self.members, self.weights, strict=True) if weight]

    def is_summed_wrongly(self, chunk: int, submitted: Sequence[Tensor], *, within: float) -> bool:
        """Tell whether the mean of a chunk is another one than that of what `used` members handed in. On a codec thread."""
        assert self.mean is not None
        found = self.mean[self.owned[chunk][1]]
        true = torch.empty_like(found)
        total, counted = sum(self.weights), filter(None, self.weights)
        clipped_mean(submitted, [weight / total for weight in counted], out=true)
        if torch.equal(true, found):
            return False
        usual = sorted(float(vector.norm()) for vector in submitted)[len(submitted) // 2]
        return not float((found - true).norm()) <= within * usual

    def differs(self, chunk: int, submitted: WireTensor, vector: Tensor, *, within: float) -> bool:
        """Tell whether a chunk is farther from the true vector than machines are apart. On a codec thread."""
        true = vector[self.owned[chunk][1]].to(torch.float64)
        away = (from_wire(submitted).to(torch.float64) - true).norm()
        return not float(away) <= within * float(vector.norm())

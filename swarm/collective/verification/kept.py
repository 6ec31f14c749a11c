"""The data a member retains from one exchange until it can no longer be audited."""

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
from murmura.swarm.runtime.averaging.clipping import clipped_mean
from murmura.swarm.runtime.calls import WireTensor
from murmura.swarm.runtime.tensors.wire import bytes_of, from_wire, to_wire

HASH_BYTES: Final = 32
SUM_TOLERANCE: Final = 1e-4
"""Allowed difference between machines in a clipped mean, relative to the input vectors."""
TOLERANCE: Final = 1e-4
"""Allowed error for up to ten local steps, relative to the whole vector."""
STEPS_WITHIN: Final = 10
DOUBT: Final = 10.0
"""Work is wrong only beyond this multiple of the tolerance. In between there is no verdict.
CPUs with different instruction sets differed by up to 3.6e-4 on SmolLM2 with LoRA.
"""


@dataclass(slots=True)
class Kept:
    me: PeerID
    members: tuple[PeerID, ...]
    owned: Sequence[tuple[PeerID, slice]]
    """Each chunk of the vector, with the peer that reduced it."""
    base: bytes
    """Name of the state that all members started from."""
    own: Committed
    secret: bytes
    table: bytes
    """Hashes of our own chunks."""
    vector: Tensor
    """The vector we submitted: (n,) float32."""
    said: Sequence[float]
    """The weights that members claimed."""
    weights: Sequence[float]
    """The weights actually applied to their vectors."""
    steps_min: float = 0.0
    """Minimum number of local steps in a submission."""
    mean: Tensor | None = None
    """(n,) float32, once it is agreed on."""
    sums: list[Summed] = field(default_factory=list)
    """Members' signed statements about their parts of the mean."""
    committed: dict[PeerID, Committed] = field(default_factory=dict)
    tables: dict[PeerID, bytes] = field(default_factory=dict)
    settled: trio.Event = field(default_factory=trio.Event)
    """Set once all members have committed, or one has made an invalid commitment."""
    refused: PeerID | None = None
    """The member that made an invalid commitment."""
    received: dict[tuple[PeerID, int], WireTensor] = field(default_factory=dict)
    """Chunks as submitted, by member and chunk index."""
    last: bool = False
    """Whether this is the run's last exchange."""
    age: int = 0
    """Number of rounds started since this exchange."""

    def commit(self, peer: PeerID, committed: Committed, table: bytes) -> None:
        self.committed[peer] = committed
        self.tables[peer] = table
        if len(self.committed) == len(self.members):
            self.settled.set()

    def refuse(self, peer: PeerID) -> None:
        """Record an invalid commitment. The exchange cannot proceed with that member."""
        if peer in self.missing():
            self.refused = peer
            self.settled.set()

    def missing(self) -> list[PeerID]:
        return [peer for peer in self.members if peer not in self.committed]

    def hash_of(self, peer: PeerID, chunk: int) -> bytes:
        return self.tables[peer][chunk * HASH_BYTES : (chunk + 1) * HASH_BYTES]

    def others(self, peer: PeerID, vector: Tensor, chunks: Sequence[int]) -> Iterator[int]:
        """Yield the requested chunks where a peer's submission is not these bytes. Codec thread only."""
        for chunk in chunks:
            found = hashlib.sha256(bytes_of(vector[self.owned[chunk][1]])).digest()
            if found != self.hash_of(peer, chunk):
                yield chunk

    def submitted(self, peer: PeerID, chunk: int) -> WireTensor | None:
        """Return a chunk as a member submitted it, if we sent or received it."""
        if peer == self.me:
            return to_wire(self.vector[self.owned[chunk][1]])
        return self.received.get((peer, chunk))

    def chunks_of(self, owner: PeerID) -> list[int]:
        """Return the chunks that a member has summed."""
        return [chunk for chunk, (peer, _) in enumerate(self.owned) if peer == owner]

    def used(self) -> list[PeerID]:
        """Return the members whose vectors count toward the mean."""
        return [peer for peer, weight in zip(self.members, self.weights, strict=True) if weight]

    def is_summed_wrongly(self, chunk: int, submitted: Sequence[Tensor], *, within: float) -> bool:
        """Return whether a chunk's mean differs from that of the `used` submissions. Codec thread only."""
        assert self.mean is not None
        found = self.mean[self.owned[chunk][1]]
        true = torch.empty_like(found)
        total = sum(self.weights)
        counted = filter(None, self.weights)
        clipped_mean(submitted, [weight / total for weight in counted], out=true)
        if torch.equal(true, found):
            return False
        usual = sorted(float(vector.norm()) for vector in submitted)[len(submitted) // 2]
        return not float((found - true).norm()) <= within * usual

    def differs(self, chunk: int, submitted: WireTensor, vector: Tensor, *, within: float) -> bool:
        """Return whether a chunk deviates from the true vector beyond tolerance. Codec thread only."""
        true = vector[self.owned[chunk][1]].to(torch.float64)
        away = (from_wire(submitted).to(torch.float64) - true).norm()
        return not float(away) <= within * float(vector.norm())

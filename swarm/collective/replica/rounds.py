"""The tensors of a fragment's round, from our proposal until the mean is applied."""

from __future__ import annotations

from dataclasses import dataclass, field

import trio
from torch import Tensor

from murmura.protocols.ids import PeerID
from murmura.swarm.runtime.averaging.encoded import Vector
from murmura.swarm.runtime.averaging.tools import Chunk


@dataclass(frozen=True, slots=True)
class Mean:
    """A round's result."""

    vector: Vector
    weights: dict[PeerID, float]
    """The effective weight of each member whose update is in it."""
    notes: tuple[bytes, ...]
    shards: tuple[slice, ...] = ()
    chunks: tuple[Chunk, ...] = ()
    """As it was sent, from which other members can replay the round."""
    departed: int = 0
    waited_s: float = 0.0
    """See `Averaged` for both."""


@dataclass(slots=True)
class Round:
    """A fragment's current round. Its version and phase are the core's."""

    proposal: Tensor | None = None
    """It outlasts a missed round, because the others may have applied it."""
    averaging: trio.CancelScope = field(default_factory=trio.CancelScope)
    mean: Mean | None = None

"""What a node's exchanges and fetches have in common."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeAlias

import torch
from torch import Tensor

from murmura.swarm.runtime.averaging.codecs import (
    Codec,
    codec_at,
)
from murmura.swarm.runtime.averaging.commitments import Committer
from murmura.swarm.runtime.calls import Caller, WireTensor
from murmura.swarm.runtime.calls.channel import allocate
from murmura.swarm.runtime.calls.deadline import ProgressDeadline
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.compute import ComputeThread

Chunk: TypeAlias = tuple[WireTensor, ...]
Combine: TypeAlias = Callable[[Sequence[Tensor], Sequence[float]], Tensor | None]


@dataclass(slots=True)
class Tools:
    """The resources and options that a node's exchanges share."""

    caller: Caller
    codec_thread: ComputeThread
    codec: Codec
    chunk_elements: int
    clips: bool = False
    """Means are clipped: see `swarm.runtime.averaging.clipping`."""
    committer: Committer | None = None
    """Checks members' values against their signed commitments."""
    stall_s: float = math.inf
    """The longest wait for one chunk, however long the whole exchange may take."""
    compact: bool = False
    """Large means stay encoded."""
    bounded: bool = False
    combine: Combine | None = None
    gathers: bool = False
    """See `Averager`."""
    regroup_s: float = 0.0
    """See `AveragingSpec.regroup_s`."""

    def memory_for_mean(self, elements: int) -> Tensor | None:
        """Return (n,) float32, or None if the mean is large and can stay encoded."""
        can_stay = self.compact and not self.codec.direct and self.committer is None
        if self.gathers or (can_stay and spool.is_large(4 * elements)):
            return None
        return torch.empty(elements, dtype=torch.float32)

    def pace(self, chunks: int, deadline_s: float, share: float = 1.0) -> ProgressDeadline:
        """Return a timeout for falling behind the rate at which `chunks` take `deadline_s`."""
        return ProgressDeadline(share * self.stall_s, chunks / (share * deadline_s))


@dataclass(slots=True)
class Bytes:
    """This node's payload in one round, without framing and protocol messages."""

    sent: int = 0
    received: int = 0


def byte_count(chunk: Chunk) -> int:
    return sum(tensor.data.nbytes for tensor in chunk)


def buffers_for(codec: Codec, span: slice) -> list[memoryview]:
    """Allocate the buffers for one chunk of a mean, which also bounds the response's size."""
    specs = codec_at(codec, span.start).specs(span.stop - span.start)
    return [allocate(spec.byte_count) for spec in specs]

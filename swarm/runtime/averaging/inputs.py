"""The members' inputs to the shard that this peer sums: bounded, measured, and kept for scoring.

Only a shard's owner computes its sum, so none of this needs agreement or changes the wire format.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from murmura.swarm.runtime.averaging.codecs import Codec
from murmura.swarm.runtime.averaging.sketch import BUCKETS, Sketcher
from murmura.swarm.runtime.calls import WireTensor
from murmura.swarm.runtime.hosting import spool


class Inputs:
    """The inputs of one exchange. Sequences have an item per member. Used on the codec thread.

    Args:
      weights: replace those that the members claim.
      limits: takes the root mean square of each member's chunk, and returns the largest accepted.
      keeps: keep the encoded chunks, for `chunks_of`.
    """

    def __init__(
        self,
        weights: Sequence[float],
        limits: Callable[[Sequence[float]], Sequence[float]],
        *,
        keeps: bool,
        sketcher: Sketcher | None = None,
    ) -> None:
        self.weights = weights
        self.keeps = keeps
        self.has_oversized_departed = False
        """A member that has left sent far too large an update."""
        self._limits = limits
        self._elements = 0
        self._squares = [0.0] * len(weights)
        self._sketcher = sketcher
        self.sketches = torch.zeros(len(weights), BUCKETS if sketcher else 0)
        self._kept: list[tuple[slice, Codec, Sequence[Sequence[WireTensor]]]] = []

    def admit(self, start: int, vectors: Sequence[Tensor]) -> list[Tensor]:
        """Return the members' values of one chunk, scaled down where they exceed their limits."""
        elements = len(vectors[0])
        sizes = [size_of(vector) for vector in vectors]
        self._elements += elements
        for member, size in enumerate(sizes):
            self._squares[member] += elements * size * size
        bounded = [
            vector * (limit / size) if size > limit else vector
            for vector, size, limit in zip(vectors, sizes, self._limits(sizes), strict=True)
        ]
        if self._sketcher is not None:
            self._sketcher.add(start, bounded, self.sketches)
        return bounded

    def keep(self, span: slice, codec: Codec, chunks: Sequence[Sequence[WireTensor]]) -> None:
        if self.keeps:
            self._kept.append((span, codec, chunks))

    def take_over(self, earlier: Inputs, staying: Sequence[int]) -> None:
        """Start from the inputs before a departure, where our members had the indices `staying`."""
        sizes = earlier.sizes
        self.has_oversized_departed = earlier.has_oversized_departed or any(
            member not in staying and earlier.weights[member] and sizes[member] > limit
            for member, limit in enumerate(earlier._limits(sizes))
        )
        self._elements = earlier._elements
        self._squares = [earlier._squares[member] for member in staying]
        if self._sketcher is not None:
            self.sketches = earlier.sketches[list(staying)]
        for span, codec, chunks in earlier._kept:
            self.keep(span, codec, [chunks[member] for member in staying])

    def chunks_of(self, member: int) -> Iterator[tuple[slice, Tensor]]:
        """Yield what another member sent, with its place in the vector."""
        for span, codec, chunks in self._kept:
            yield span, codec.decode(chunks[member], span.stop - span.start)

    @property
    def sizes(self) -> list[float]:
        """The root mean square of each member's input, as it was sent."""
        return [math.sqrt(square / max(1, self._elements)) for square in self._squares]


def size_of(values: Tensor) -> float:
    """Return the root mean square of a vector, even if its squares overflow float32."""
    is_short = len(values) <= spool.BLOCK_ELEMENTS
    norm = _norm(values) if is_short else math.hypot(*map(_norm, spool.blocks(values)))
    return norm / math.sqrt(max(1, len(values)))


def _norm(block: Tensor) -> float:
    norm = float(torch.linalg.vector_norm(block))
    return float(torch.linalg.vector_norm(block.double())) if math.isinf(norm) else norm

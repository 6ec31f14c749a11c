"""A vector that stays in its wire encoding, which takes as little as a quarter of the memory."""

from __future__ import annotations

import bisect
import math
from collections.abc import Sequence
from typing import TypeAlias

import torch
from torch import Tensor

from murmura.swarm.runtime.averaging.codecs import Codec, Int8, codec_at
from murmura.swarm.runtime.calls import WireTensor


class EncodedVector:
    """Slicing decodes a range to float32. The result must not be modified.

    Args:
      spans: consecutive ranges that cover the vector.
      chunks: their encodings, already checked.
    """

    def __init__(
        self, codec: Codec, spans: Sequence[slice], chunks: Sequence[Sequence[WireTensor]]
    ) -> None:
        self._codec = codec
        self._ends: list[int] = [span.stop for span in spans]
        self.chunks = chunks
        self._latest = -1, torch.empty(0)
        """The chunk that was decoded last. Consecutive ranges usually share one."""

    def __getitem__(self, span: slice) -> Tensor:
        start, stop, _ = span.indices(self._ends[-1])
        at = start
        values = torch.empty(0)
        while at < stop:
            index = bisect.bisect_right(self._ends, at)
            first = self._ends[index - 1] if index else 0
            piece = self._decoded(index, first)[at - first : stop - first]
            if len(piece) == stop - start:
                return piece
            if at == start:
                values = piece.new_empty(stop - start)
            values[at - start : at - start + len(piece)] = piece
            at = self._ends[index]
        return values

    def _decoded(self, index: int, first: int) -> Tensor:
        latest, values = self._latest
        if latest != index:
            codec = codec_at(self._codec, first)
            values = codec.decode(self.chunks[index], self._ends[index] - first)
            self._latest = index, values
        return values

    def bound(self) -> float:
        """Return an upper bound of the absolute values; infinity if that would take decoding them."""
        if not isinstance(self._codec, Int8):
            return math.inf
        return max(map(self._codec.bound, self.chunks), default=0.0)


Vector: TypeAlias = Tensor | EncodedVector

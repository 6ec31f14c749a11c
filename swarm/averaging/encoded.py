"""A vector that stays in its wire encoding, which takes as little as a quarter of the memory."""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from typing import TypeAlias

import torch
from torch import Tensor

from murmura.swarm.averaging.codecs import Codec, codec_at
from murmura.swarm.calls import WireTensor


class EncodedVector:
    """Read-only. Slicing decodes a range to float32.

    Args:
      spans: consecutive ranges that cover the vector.
      chunks: their encodings, already checked.
    """

    def __init__(
        self, codec: Codec, spans: Sequence[slice], chunks: Sequence[Sequence[WireTensor]]
    ) -> None:
        self._codec = codec
        self._ends: list[int] = [span.stop for span in spans]
        self._chunks = chunks

    def __getitem__(self, span: slice) -> Tensor:
        start, stop, _ = span.indices(self._ends[-1])
        values, at = torch.empty(stop - start), start
        while at < stop:
            index = bisect.bisect_right(self._ends, at)
            first, end = self._ends[index - 1] if index else 0, self._ends[index]
            decoded = codec_at(self._codec, first).decode(self._chunks[index], end - first)
            values[at - start : end - start] = decoded[at - first : stop - first]
            at = end
        return values


Vector: TypeAlias = Tensor | EncodedVector

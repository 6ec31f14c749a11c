"""Stochastic rounding to bfloat16. Rounding to nearest would erase every update below half a unit."""

from __future__ import annotations

import random
from typing import Final

import torch
from torch import Tensor

from murmura.swarm.runtime.hosting.flat import SPAN_ELEMENTS, spans

_DROPPED: Final = 1 << 16
"""A bfloat16 is the upper half of a float32."""
_OFFSETS: Final = 1 << 12


class Rounding:
    """Rounds without bias, and leaves values that bfloat16 can hold as they are.

    Its noise is one fixed table, shifted and scrambled for each use. That costs less than drawing
    it, and gives the same bits on every device.

    Args:
      elements: of the largest tensor to round. It only bounds the table.
    """

    def __init__(self, elements: int, device: torch.device) -> None:
        self._span = min(elements, SPAN_ELEMENTS)
        generator = torch.Generator().manual_seed(0)
        size = (self._span + _OFFSETS,)
        self._table = torch.randint(_DROPPED, size, dtype=torch.int32, generator=generator).to(
            device
        )
        self._rng = random.Random(0)

    def seed(self, text: str) -> None:
        self._rng.seed(text)

    def write(self, target: Tensor, values: Tensor) -> None:
        """Round float32 values into a contiguous bfloat16 tensor of their shape."""
        places = target.view(-1)
        bits = values.reshape(-1).view(torch.int32)
        for span in spans(len(bits), self._span):
            start = self._rng.randrange(_OFFSETS)
            noise = self._table[start : start + span.stop - span.start]
            noisy = torch.bitwise_xor(noise, self._rng.randrange(_DROPPED)).add_(bits[span])
            places[span] = noisy.bitwise_and_(-_DROPPED).view(torch.float32)

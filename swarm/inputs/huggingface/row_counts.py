"""Limits the number of shapes in a CPU's bfloat16 products.

oneDNN takes about 3 ms to prepare each shape, which is longer than most products take, and it
remembers only 1,024 shapes.
"""

from __future__ import annotations

from typing import Final

import torch

from murmura.swarm.runtime.hosting.device import autocast_dtype

_MULTIPLE_MIN: Final = 8
_SIGNIFICANT_BITS: Final = 4


def prepares_shapes(device: torch.device) -> bool:
    return device.type == "cpu" and autocast_dtype(device) is not None


def added_rows(count: int) -> int:
    """Return how many rows lead to the next usual count: fewer than eight, or an eighth."""
    return -count % max(_MULTIPLE_MIN, 1 << max(0, count.bit_length() - _SIGNIFICANT_BITS))

"""Rounds to QLoRA's NF4 (arXiv:2305.14314) exactly as bitsandbytes 0.50 does on a CPU.

A value's code is the number of bounds below it. Instead of searching them, this divides the range into
cells with at most one bound each. In fixed point, a cell's offset then carries into the code exactly
if the value exceeds that bound.
"""

from __future__ import annotations

import functools
from typing import Final

import torch
from torch import Tensor

from murmura.swarm.inputs.huggingface.conversion import look_up

_LEVELS: Final = (
    -1.0,
    -0.6961928009986877,
    -0.5250730514526367,
    -0.39491748809814453,
    -0.28444138169288635,
    -0.18477343022823334,
    -0.09105003625154495,
    0.0,
    0.07958029955625534,
    0.16093020141124725,
    0.24611230194568634,
    0.33791524171829224,
    0.44070982933044434,
    0.5626170039176941,
    0.7229568362236023,
    1.0,
)
_SCALE_MIN: Final = 1e-38
_ONE: Final = 1 << 28
"""In fixed point. It is exact for float32 magnitudes from 1/32, and the least bound's is 0.04."""
_CELL_BITS: Final = 24
_CELL: Final = 1 << _CELL_BITS
"""This is 1/16, and bounds are at least 0.08 apart."""
_ZERO: Final = _ONE + _CELL
"""Makes all values positive, even those that are rounded to just below -1."""


def bounds() -> Tensor:
    """Return the midpoints between the levels."""
    levels = torch.tensor(_LEVELS, dtype=torch.float32)
    return (levels[:-1] + levels[1:]) / 2


def encode(blocks: Tensor, scales: Tensor) -> Tensor:
    """Map float32 (rows, blocks, values) to bytes, with the first of two codes in the high half."""
    scaled = (blocks * scales.clamp(min=_SCALE_MIN).reciprocal_()).nan_to_num_(1.0, 1.0, -1.0)
    fixed = scaled.mul_(_ONE).int().add_(_ZERO)
    fixed += look_up(_offsets(), fixed.bitwise_right_shift(_CELL_BITS))
    codes = fixed.view(torch.uint8)  # little-endian: each fourth byte is a code
    return codes[..., 7::8].add(codes[..., 3::8], alpha=len(_LEVELS))


@functools.cache
def _offsets() -> Tensor:
    fixed = [int(bound * _ONE) + _ZERO for bound in bounds().tolist()]
    offsets = []
    for start in range(0, 2 * _ZERO, _CELL):
        last = start + _CELL - 1
        code = sum(bound < start for bound in fixed)
        carry = sum(last - bound for bound in fixed if start <= bound <= last)
        offsets.append(code * _CELL + carry - start)
    return torch.tensor(offsets, dtype=torch.int32)

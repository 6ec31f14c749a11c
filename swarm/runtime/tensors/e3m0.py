"""E3M0: 4-bit floats with a sign, three exponent bits, no mantissa and a scale per block.

A block of 128 values has a one-byte scale, the exponent of its largest value. The eight codes are 0
and the seven powers of two up to the scale. Rounding is to nearest, ties away from zero, so the error
is at most 1/3 of a value or 1/128 of the block's largest. Decoding is exact; sums need float32.

Wire format: the scales, one byte per block, then two values per byte, low nibble first.

From Streaming DiLoCo (Douillard et al. 2025, arXiv:2501.18512, section 3.3), which omits the scaling.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import torch
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.swarm.runtime.hosting.errors import NonFiniteError

BLOCK: Final = 128
"""Values per scale, which adds 1/16 bit to each."""
VALUE_MAX: Final = 2.0**49
"""No honest vector has larger values, and one such value per peer can be summed in float32."""
_BIAS: Final = 127
_MANTISSA_BITS: Final = 23
_HIGH_BITS: Final = _MANTISSA_BITS - 16
"""Of the mantissa, in the upper half of a float32."""
_HALF: Final = 1 << (_HIGH_BITS - 1)
_SCALE_MAX: Final = _BIAS + 49
_CODES: Final = 7
"""Powers of two in a block; code 0 is zero."""
_ONES: Final = np.ones(BLOCK, np.int16)
"""numpy's `maximum` is vectorized only for two arrays."""
_NIBBLES: Final = [
    sign * 2.0 ** (code - _CODES) * bool(code) for sign in (1, -1) for code in range(_CODES + 1)
]
_PAIRS: Final = np.array(
    [value for high in _NIBBLES for low in _NIBBLES for value in (low, high)], np.float32
).view(np.uint64)
"""By byte: its two values for a scale of 1."""


def byte_count(elements: int) -> int:
    """Return the encoded size of `elements` values."""
    return -(-elements // BLOCK) + -(-elements // 2)


@torch.no_grad()
def encode(vector: Tensor) -> Tensor:
    """Pack a vector.

    Args:
      vector: (n,) float32, on any device.
    Returns:
      (byte_count(n),) uint8, on the CPU.
    Raises:
      NonFiniteError: A value is not finite or exceeds VALUE_MAX.
    """
    elements = vector.numel()
    values = vector.detach().to("cpu", torch.float32).contiguous().numpy()
    if elements % BLOCK:
        values = np.pad(values, (0, -elements % BLOCK))
    bits = values.view(np.uint32).reshape(-1, BLOCK)
    high = (bits >> 16).astype(np.uint16)  # the lower half never affects the rounding
    magnitude = (high & 0x7FFF).view(np.int16)
    largest = magnitude.max(axis=1, keepdims=True)  # (blocks, 1); the bits sort like the values
    if (largest >= _SCALE_MAX << _HIGH_BITS).any() and not (np.abs(values) <= VALUE_MAX).all():
        raise NonFiniteError(f"a value to be packed is not finite, or over {VALUE_MAX:.3g}")
    # Adding half a mantissa carries into the exponent from 1.5 x 2^k up, rounding to nearest.
    top = (largest + _HALF) >> _HIGH_BITS  # (blocks, 1), biased
    magnitude -= (top - _CODES) << _HIGH_BITS  # negative below half of the smallest power
    codes = np.maximum((magnitude + _HALF) >> _HIGH_BITS, _ONES).view(np.uint16)
    codes &= ~(magnitude >> 15).view(np.uint16)
    tiny = np.flatnonzero(top <= _CODES)  # there, zero is not below the smallest power
    codes[tiny] *= bits[tiny] << 1 != 0
    codes |= (high >> 15) << 3
    pairs = codes.reshape(-1).view(np.uint32)[: -(-elements // 2)]
    nibbles = (pairs | pairs >> 12).astype(np.uint8)
    return torch.from_numpy(np.concatenate([top.reshape(-1).astype(np.uint8), nibbles]))


@torch.no_grad()
def decode_untrusted(packed: Tensor, elements: int) -> Tensor:
    """Unpack a vector that a peer sent. Raises RemoteProtocolError only.

    Args:
      packed: (byte_count(elements),) uint8.
    Returns:
      (elements,) float32; every number is finite, and none is over VALUE_MAX.
    """
    if packed.dtype != torch.uint8 or packed.shape != (byte_count(elements),):
        raise RemoteProtocolError(
            f"{elements} 4-bit values take {byte_count(elements)} bytes, not {list(packed.shape)} of {packed.dtype}"
        )
    blocks = -(-elements // BLOCK)
    top, pairs = np.split(packed.numpy(), [blocks])
    if (top > _SCALE_MAX).any():
        raise RemoteProtocolError("a block of 4-bit values has a scale out of bounds")
    if elements % BLOCK:
        pairs = np.pad(pairs, (0, blocks * BLOCK // 2 - len(pairs)))
    values = torch.from_numpy(_PAIRS.take(pairs, mode="wrap").view(np.float32)).view(blocks, BLOCK)
    scales = (top.astype(np.uint32) << _MANTISSA_BITS).view(np.float32)
    values.mul_(torch.from_numpy(scales)[:, None])
    if ((top > 0) & (top < _CODES)).any():  # values below float32's normal range become zero
        values.mul_(values.abs() >= torch.finfo(torch.float32).smallest_normal)
    return values.view(-1)[:elements]

"""E3M0: 4-bit floats with a sign, three exponent bits, no mantissa and a scale per block.

A block of 128 values has a one-byte scale, the exponent of its largest value. The eight codes are 0
and the seven powers of two up to the scale. Rounding is to nearest, ties away from zero, so the error
is at most 1/3 of a value or 1/128 of the block's largest. Decoding is exact; sums need float32.

Wire format: the scales, one byte per block, then two values per byte, low nibble first.

From Streaming DiLoCo (Douillard et al. 2025, arXiv:2501.18512, section 3.3), which omits the scaling.
"""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.swarm.hosting.errors import NonFiniteError

BLOCK: Final = 128
"""Values per scale, which adds 1/16 bit to each."""
VALUE_MAX: Final = 2.0**49
"""No honest vector has larger values, and one such value per peer can be summed in float32."""
_BIAS: Final = 127
_MANTISSA_BITS: Final = 23
_HALF: Final = 1 << (_MANTISSA_BITS - 1)
_SCALE_MAX: Final = _BIAS + 49
_CODES: Final = 7
"""Powers of two in a block; code 0 is zero."""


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
    blocks = -(-elements // BLOCK)
    padded = torch.zeros(blocks * BLOCK, dtype=torch.float32)
    padded[:elements] = vector.detach().cpu()
    bits = padded.view(torch.int32).view(blocks, BLOCK)
    magnitude = bits & 0x7FFFFFFF
    largest = magnitude.amax(
        dim=1, keepdim=True
    )  # (blocks, 1); the bit patterns sort like the values
    if blocks and int(largest.max()) > _SCALE_MAX << _MANTISSA_BITS:
        raise NonFiniteError(f"a value to be packed is not finite, or over {VALUE_MAX:.3g}")
    # Adding half a mantissa carries into the exponent from 1.5 x 2^k up, rounding to nearest.
    exponent = (magnitude + _HALF) >> _MANTISSA_BITS  # (blocks, BLOCK), biased
    top = (largest + _HALF) >> _MANTISSA_BITS  # (blocks, 1)
    smallest = ((top - _CODES).clamp_(min=0)) << _MANTISSA_BITS  # half of the smallest power
    codes = (exponent - top + _CODES).clamp_(min=1)
    codes.masked_fill_((magnitude < smallest) | (magnitude == 0), 0)
    codes |= (bits < 0).int() << 3
    nibbles = codes.view(-1)[: 2 * -(-elements // 2)].to(torch.uint8)
    return torch.cat([top.view(-1).to(torch.uint8), nibbles[::2] | nibbles[1::2] << 4])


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
    top = packed[:blocks].int()[:, None]  # (blocks, 1)
    if blocks and int(top.max()) > _SCALE_MAX:
        raise RemoteProtocolError("a block of 4-bit values has a scale out of bounds")
    nibbles = torch.zeros(blocks * BLOCK, dtype=torch.uint8)
    half = packed[blocks:]
    nibbles[: 2 * half.numel() : 2] = half & 15
    nibbles[1 : 2 * half.numel() : 2] = half >> 4
    codes = nibbles.view(blocks, BLOCK).int()
    power = codes & 7
    exponent = top - _CODES + power  # biased
    bits = exponent << _MANTISSA_BITS
    bits.masked_fill_(
        (power == 0) | (exponent < 1), 0
    )  # zero, and values below float32's normal range
    bits |= (codes >> 3) << 31
    return bits.view(torch.float32).view(-1)[:elements]

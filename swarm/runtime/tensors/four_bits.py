"""A 4-bit code for a transformer's activations and their gradients. It runs on any device.

Plain rounding fails at 4 bits, because a few tokens and channels are far larger than the others. So:

1. The first token, which attention uses as a sink (arXiv:2402.17762), is kept in bfloat16.
2. The others are scaled to unit size, and each channel is standardized over the sequence.
3. A Hadamard rotation makes the values nearly Gaussian (as in QuaRot, arXiv:2404.00456).
4. They are rounded to the 16 best levels for a Gaussian, with a gain per token that removes the
   rounding's bias towards zero (as in EDEN, arXiv:2108.08842).

There is no state and no randomness, so a repeated call gives the same bytes.

Shapes: B sequences, T tokens, C channels, P = C rounded up to whole blocks.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor
from torch.nn.functional import pad

from murmura.protocols.wire.activations import BLOCK

ERROR: Final = 0.1
"""The typical error, relative to the norm of the values."""
_POSITIVE_LEVELS: Final = (0.1284, 0.3881, 0.6568, 0.9424, 1.2562, 1.618, 2.069, 2.7326)
"""The Lloyd-Max quantizer of a unit Gaussian."""
_SIGNS: Final = 0x9E3779B97F4A7C15
"""Arbitrary sign flips before the rotation, which would otherwise turn a constant into an outlier."""
_CELLS_PER_UNIT: Final = 40
"""Values are rounded to a byte that indexes a table of codes, which is faster than a search."""
_TINY: Final = 1e-30


def encode(values: Tensor) -> tuple[Tensor, Tensor]:
    """Encode finite (B, T, C) float32 values.

    Returns:
      The codes, (B, T, P / 2) uint8, with the even channel in the low bits. Then (B, 3C + 2T)
      bfloat16: the first token, the channels' means and deviations, and the tokens' sizes and gains.
    """
    size = _as_sent(_size(values))
    size[:, 0] = 0
    is_used = size > _TINY  # the gradient of padding is zero
    used = is_used.sum(dim=1, keepdim=True).clamp(min=1)
    rest = values * torch.where(is_used, size.reciprocal(), 0)
    mean = _as_sent(rest.sum(dim=1, keepdim=True) / used)
    rest.sub_(mean).mul_(is_used)
    deviation = _as_sent((rest.square().sum(dim=1, keepdim=True) / used).sqrt())
    codes, gain = _quantize(rest.div_(deviation.clamp(min=_TINY)))
    parts = values[:, 0], mean, deviation, size, gain
    return codes, torch.cat([part.flatten(1) for part in parts], dim=1).bfloat16()


def decode(codes: Tensor, statistics: Tensor, width: int) -> Tensor:
    """Return (B, T, C) float32 for any codes. The result is finite only if the statistics are in range."""
    tokens = codes.size(1)
    parts = torch.split(statistics.float(), [width, width, width, tokens, tokens], dim=1)
    first, mean, deviation, size, gain = parts
    values = _rotate(_levels(codes), _tables(codes.device).rotation.T)[..., :width]
    values.mul_(gain[..., None]).mul_(deviation[:, None]).add_(mean[:, None]).mul_(size[..., None])
    values[:, 0] = first
    return values.contiguous()


def _quantize(standardized: Tensor) -> tuple[Tensor, Tensor]:
    """Return the packed codes, and each token's gain (B, T)."""
    tables = _tables(standardized.device)
    rotated = _rotate(pad(standardized, (0, -standardized.size(2) % BLOCK)), tables.rotation)
    energy = torch.linalg.vector_norm(rotated, dim=2).square()
    scale = _CELLS_PER_UNIT * (energy / rotated.size(2)).clamp(min=_TINY).rsqrt()
    cells = (rotated * scale[..., None]).add_(128).nan_to_num_().clamp_(0, 255).int()
    nibbles = tables.codes.index_select(0, cells.flatten()).view_as(cells)
    codes = nibbles[..., 0::2].add(nibbles[..., 1::2], alpha=16)
    return codes, energy / _levels(codes).mul_(rotated).sum(dim=2).clamp(min=_TINY)


def _levels(codes: Tensor) -> Tensor:
    pairs = _tables(codes.device).pairs.index_select(0, codes.flatten().int())
    return pairs.view(torch.float32).view(*codes.shape[:2], -1)


def _rotate(values: Tensor, rotation: Tensor) -> Tensor:
    return (values.reshape(-1, BLOCK) @ rotation).view(values.shape)


def _size(values: Tensor) -> Tensor:
    """Return each token's root mean square, (B, T, 1), even if its squares are out of range."""
    peak = values.amax(dim=2, keepdim=True).maximum(-values.amin(dim=2, keepdim=True))
    return peak * (values / peak.clamp(min=_TINY)).square_().mean(dim=2, keepdim=True).sqrt()


def _as_sent(values: Tensor) -> Tensor:
    return values.bfloat16().float()


@dataclass(frozen=True, slots=True)
class _Tables:
    rotation: Tensor
    codes: Tensor
    """The nearest level of each of 256 cells."""
    pairs: Tensor
    """The two float32 levels of each byte, as one int64."""


@functools.cache
def _tables(device: torch.device) -> _Tables:
    signs = [
        [(-1.0) ** ((row & column).bit_count() + (_SIGNS >> row & 1)) for column in range(BLOCK)]
        for row in range(BLOCK)
    ]
    positive = torch.tensor(_POSITIVE_LEVELS)
    levels = torch.cat([-positive.flip(0), positive])
    centres = (torch.arange(256) - 127.5) / _CELLS_PER_UNIT
    codes = (centres[:, None] - levels).abs().argmin(dim=1).byte()
    pairs = torch.stack([levels.repeat(16), levels.repeat_interleave(16)], dim=1)
    return _Tables(
        rotation=(torch.tensor(signs) / BLOCK**0.5).to(device),
        codes=codes.to(device),
        pairs=pairs.view(torch.int64).flatten().to(device),
    )

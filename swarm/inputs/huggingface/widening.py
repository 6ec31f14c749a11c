"""Widens MXFP4 and FP8 weights by table lookup, to the bfloat16 values that `transformers` gives."""

from __future__ import annotations

import functools
import math
from typing import Final

import torch
from torch import Tensor, nn

from murmura.swarm.inputs.huggingface.conversion import Conversion, look_up
from murmura.swarm.inputs.model_files.offline import offline

_BYTES: Final = 256


def widen_mxfp4(*, codes: Tensor, scales: Tensor) -> Tensor:
    """Map bytes (experts, outputs, blocks, 16) and their exponents to (experts, inputs, outputs)."""
    experts, outputs, blocks, pairs = codes.shape
    values = torch.empty(experts, 2 * blocks * pairs, outputs, dtype=torch.bfloat16)
    for matrix, *sources in zip(values, codes, scales, strict=True):
        _MXFP4.write([matrix.T], sources=sources)
    return values


def widen_fp8(block: tuple[int, int], *, codes: Tensor, scales: Tensor) -> Tensor:
    """Widen the bytes of a matrix, or of a stack. The blocks at its edges may be smaller."""
    height, width = block
    rows, columns = codes.shape[-2:]
    blocks = math.ceil(columns / width)
    grid = scales.float().view(-1, math.ceil(rows / height), blocks, 1)
    row_scales = grid[:, torch.arange(rows) // height].flatten(0, 1)
    if padding := -columns % width:
        codes = nn.functional.pad(codes, (0, padding))
    values = torch.empty(codes.shape, dtype=torch.bfloat16)
    shape = (-1, blocks, width)
    _FP8.write([values.view(shape)], sources=[codes.view(shape), row_scales])
    return values[..., :columns].contiguous()


def _mxfp4_rows(codes: Tensor, scales: Tensor) -> list[Tensor]:
    indices = codes.long().add_(scales.long()[..., None], alpha=_BYTES)
    values = look_up(_mxfp4_table(), indices).flatten(1).view(torch.bfloat16)
    return [values.T.contiguous().T]  # in the target's layout


def _fp8_rows(codes: Tensor, scales: Tensor) -> list[Tensor]:
    table = _fp8_values().view(torch.int32)  # a CPU gathers integers faster
    return [look_up(table, codes).view(torch.float32).mul_(scales).bfloat16()]


def _all_bytes() -> Tensor:
    return torch.arange(_BYTES).to(torch.uint8)


def _fp8_values() -> Tensor:
    return _all_bytes().view(torch.float8_e4m3fn).float()


def _all_mxfp4() -> tuple[Tensor, Tensor]:
    """Return a row of all codes for each exponent."""
    return _all_bytes().repeat(_BYTES, 1, 1), _all_bytes()[:, None]


@functools.cache
@offline()
def _mxfp4_table() -> Tensor:
    """Return the two values for each exponent and byte, as one int32."""
    from transformers.integrations.mxfp4 import convert_moe_packed_tensors

    values: Tensor = convert_moe_packed_tensors(*(each[None] for each in _all_mxfp4()))
    return values.mT.flatten().view(torch.int32)


def _fp8_trial() -> tuple[Tensor, Tensor]:
    """Return all numbers, with scales from subnormal to large, and one that causes ties."""
    scales = torch.cat([torch.logspace(-42, 30, 255), torch.tensor([1 + 2**-8])])
    codes = _all_bytes()[_fp8_values().isfinite()]
    return codes.repeat(len(scales), 1, 1), scales.view(-1, 1, 1)


_MXFP4: Final = Conversion("widening MXFP4", _mxfp4_rows, _all_mxfp4)
_FP8: Final = Conversion("widening FP8", _fp8_rows, _fp8_trial)

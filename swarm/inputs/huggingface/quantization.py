"""Block formats for frozen matrices: int8, and QLoRA's NF4 in the layout of bitsandbytes.

Each block of 64 values in a row has one scale, so any range of rows can be decoded by itself.
"""

from __future__ import annotations

import functools
from typing import Any, Final

import torch
from torch import Tensor

from murmura.swarm.inputs.huggingface import nf4
from murmura.swarm.inputs.huggingface.conversion import Conversion
from murmura.swarm.inputs.model_files.formats import BLOCK
from murmura.swarm.inputs.model_files.offline import offline
from murmura.swarm.runtime.extras import needs_extra
from murmura.swarm.runtime.hosting import device

_INT8_MAX: Final = 127


@functools.cache
@offline()  # on some CPUs its import would download and run a kernel
def bitsandbytes() -> Any:
    """Return `bitsandbytes.functional`. Raises DataError."""
    with needs_extra("quantization", "a model with 4-bit weights"):
        from bitsandbytes import functional
    return functional


def quantize(rows: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Return the codes and scales of a matrix. NF4 codes are uint8, with two values in each."""
    blocks = rows.float().contiguous().view(len(rows), -1, BLOCK)
    scales = blocks.abs().amax(dim=2, keepdim=True)
    if bits == 4:
        codes = nf4.encode(blocks, scales)
    else:
        codes = (blocks / scales).nan_to_num_().mul_(_INT8_MAX).round_().to(torch.int8)
    # A scale is one of the values, so their own type holds it exactly.
    return codes.flatten(1), scales.to(rows.dtype).flatten(1)


def quantize_matrix(rows: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Like `quantize`, a few rows at a time, and on the GPU if there is one. Raises DataError."""
    if bits == 4:
        bitsandbytes()  # decoding needs it, so fail before the first step
    codes, scales = (row.new_empty(len(rows), row.size(1)) for row in quantize(rows[:1], bits))
    _conversion(bits).write([codes, scales], sources=[rows])
    return codes, scales


@functools.cache
def _conversion(bits: int) -> Conversion:
    return Conversion(f"{bits}-bit quantization", functools.partial(quantize, bits=bits), _trial)


def _trial() -> list[Tensor]:
    """Return blocks with values halfway between two codes, and scales from zero to large."""
    halves = torch.linspace(-_INT8_MAX, _INT8_MAX - 1, BLOCK).round() + 0.5
    block = torch.cat([torch.ones(1), nf4.bounds(), halves / _INT8_MAX])[:BLOCK]
    return [torch.logspace(-46, 38, 2048)[:, None] * block]


def dequantize(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    """Decode what `quantize` returned, or a stack of such matrices."""
    shape = (*scales.shape[:-1], scales.size(-1) * BLOCK)
    factors = scales.float().reshape(-1)
    if codes.dtype == torch.int8:
        blocks, steps = codes.reshape(-1, BLOCK), factors[:, None] / _INT8_MAX
        if codes.device.type == device.ACCELERATOR:  # one kernel, which converts in registers
            return torch.mul(blocks, steps, out=torch.empty_like(blocks, dtype=dtype)).view(shape)
        return blocks.float().mul_(steps).to(dtype).view(shape)
    library = bitsandbytes()
    state = library.QuantState(factors, shape, blocksize=BLOCK, quant_type="nf4", dtype=dtype)
    values: Tensor = library.dequantize_4bit(codes.reshape(-1, 1), state)
    return values

"""Block formats for frozen matrices: int8, and QLoRA's NF4 (arXiv:2305.14314) from bitsandbytes.

Each block of 64 values in a row has one scale, so any range of rows can be decoded by itself.
"""

from __future__ import annotations

import functools
from typing import Any, Final

import torch
from torch import Tensor

from murmura.swarm.data.errors import DataError
from murmura.swarm.hosting.progress import advance
from murmura.swarm.model_files.offline import offline

BLOCK: Final = 64
_INT8_MAX: Final = 127
_SPAN_ELEMENTS: Final = 1 << 20


@functools.cache
@offline()  # on some CPUs its import would download and run a kernel
def bitsandbytes() -> Any:
    """Return `bitsandbytes.functional`. Raises DataError."""
    try:
        from bitsandbytes import functional
    except ModuleNotFoundError as error:
        raise DataError(
            "4-bit weights need bitsandbytes, which is not installed here:"
            " pip install 'murmura[quantization]'"
        ) from error
    return functional


def quantize(rows: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Return the codes and scales of a matrix. NF4 codes are uint8, with two values in each."""
    blocks = rows.float().reshape(-1, BLOCK)
    if bits == 4:
        codes, state = bitsandbytes().quantize_4bit(blocks, blocksize=BLOCK, quant_type="nf4")
        scales = state.absmax
    else:
        scales = blocks.abs().amax(dim=1, keepdim=True)
        codes = (blocks / scales).nan_to_num_().mul_(_INT8_MAX).round_().to(torch.int8)
    # A scale is one of the values, so their own type holds it exactly.
    return codes.view(len(rows), -1), scales.to(rows.dtype).view(len(rows), -1)


def quantize_matrix(rows: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Like `quantize`, a few rows at a time."""
    codes, scales = (row.new_empty(len(rows), row.size(1)) for row in quantize(rows[:1], bits))
    count = max(1, _SPAN_ELEMENTS // rows.size(1))
    for start in range(0, len(rows), count):
        advance()
        span = slice(start, start + count)
        codes[span], scales[span] = quantize(rows[span], bits)
    return codes, scales


def dequantize(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    """Decode what `quantize` returned, or a stack of such matrices."""
    shape = (*scales.shape[:-1], scales.size(-1) * BLOCK)
    factors = scales.float().reshape(-1)
    if codes.dtype == torch.int8:
        blocks = codes.float().reshape(-1, BLOCK).mul_(factors[:, None] / _INT8_MAX)
        return blocks.to(dtype).view(shape)
    library = bitsandbytes()
    state = library.QuantState(factors, shape, blocksize=BLOCK, quant_type="nf4", dtype=dtype)
    values: Tensor = library.dequantize_4bit(codes.reshape(-1, 1), state)
    return values

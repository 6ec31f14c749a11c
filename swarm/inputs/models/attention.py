"""Attention whose memory grows linearly with the length, also without a fused kernel.

The plain kernel keeps a score for every head and pair of tokens. It is therefore given a block of
queries at a time, and the backward pass computes their scores again (arXiv:2112.05682).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.nn.attention import SDPBackend
from torch.utils.checkpoint import checkpoint

from murmura.swarm.runtime.hosting.progress import advance

BLOCK_QUERIES: Final = 128
"""Their scores are smaller than a layer's other activations, so forecasts need no term for them."""

Kernel: TypeAlias = Callable[[Tensor, Tensor, Tensor, Tensor | None], Tensor]
"""Takes queries, keys and values (B, heads, T, width) and a mask. Without one, it is causal."""


def attend(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> Tensor:
    """A `Kernel` for any device."""
    if torch.compiler.is_compiling() or has_fused_kernel(query, key, value, mask):
        return _torch_kernel(query, key, value, mask)
    return in_blocks(_torch_kernel, query, key, value, mask)


def has_fused_kernel(
    query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None, dropout: float = 0.0
) -> bool:
    """Ask torch which kernel it would choose. Apple GPUs have no fused one for training."""
    kind = query.device.type
    if kind not in ("cpu", "cuda"):
        return False
    if torch.is_autocast_enabled(kind):
        dtype = torch.get_autocast_dtype(kind)
        query, key, value = (
            torch.empty_like(each, dtype=dtype, requires_grad=each.requires_grad)
            for each in (query, key, value)
        )
    is_grouped = query.size(1) != key.size(1)
    choice = torch._fused_sdp_choice(
        query, key, value, mask, dropout, mask is None, enable_gqa=is_grouped
    )
    return SDPBackend(choice) != SDPBackend.MATH


def in_blocks(
    kernel: Kernel,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor | None,
    *,
    has_dropout: bool = False,
) -> Tensor:
    """Return what the kernel would, up to rounding."""
    if query.size(2) <= BLOCK_QUERIES:
        return kernel(query, key, value, mask)

    def block(start: int, rows: Tensor, key: Tensor, value: Tensor) -> Tensor:
        advance()
        end = start + rows.size(2)
        if mask is not None:
            return kernel(rows, key, value, mask if mask.size(-2) == 1 else mask[..., start:end, :])
        causal = rows.new_ones(rows.size(2), end, dtype=torch.bool).tril(start)
        return kernel(rows, key[:, :, :end], value[:, :, :end], causal[None, None])

    blocks = enumerate(torch.split(query, BLOCK_QUERIES, dim=2))
    # The last block is the largest, so the others can reuse its memory.
    outputs = [
        checkpoint(
            block,
            index * BLOCK_QUERIES,
            rows,
            key,
            value,
            use_reentrant=False,
            preserve_rng_state=has_dropout,
        )
        for index, rows in reversed(list(blocks))
    ]
    return torch.cat(outputs[::-1], dim=2)


def _torch_kernel(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> Tensor:
    return F.scaled_dot_product_attention(query, key, value, mask, is_causal=mask is None)

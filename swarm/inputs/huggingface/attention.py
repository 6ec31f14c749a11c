"""Gives a `transformers` model the attention of `swarm.inputs.models.attention`."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any, Final

import torch
from torch import Tensor

from murmura.swarm.inputs.huggingface.row_counts import prepares_shapes
from murmura.swarm.inputs.models.attention import has_fused_kernel, in_blocks

SDPA: Final = "murmura_sdpa"
_EAGER: Final = "murmura_eager"
EAGER_TYPES: Final = frozenset(("gemma2", "gpt_oss"))
"""They cap their scores or add sinks, which torch's kernels cannot do."""
_REFUSING: Final = "minimax_m3"
"""These types accept only the library's own implementations."""
_FLOAT32_KEYS_MAX: Final = 512
"""Up to this length, a CPU attends faster in float32 than in bfloat16."""


def bound_attention(network: Any) -> None:
    """Keep a model's attention from taking quadratic memory, if the library lets us replace it."""
    from transformers import AttentionInterface, AttentionMaskInterface
    from transformers.masking_utils import sdpa_mask

    config = network.config
    if not network._can_set_attn_implementation() or config.model_type.startswith(_REFUSING):
        return
    if config._attn_implementation == "sdpa":
        AttentionInterface.register(SDPA, sdpa)
        AttentionMaskInterface.register(SDPA, sdpa_mask)
        config._attn_implementation = SDPA
    elif config.model_type in EAGER_TYPES:
        AttentionInterface.register(_EAGER, _eager)
        AttentionMaskInterface.register(_EAGER, sdpa_mask)
        config._attn_implementation = _EAGER
        network.base_model.config._attn_implementation = _EAGER  # a stage's masks use a copy


def sdpa(
    module: Any,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    **options: Any,
) -> tuple[Tensor, None]:
    """Like the library's function, which returns (B, T, heads, width)."""
    from transformers.integrations.sdpa_attention import repeat_kv, sdpa_attention_forward

    mask = attention_mask
    if prepares_shapes(query.device) and key.size(2) <= _FLOAT32_KEYS_MAX:
        with torch.autocast("cpu", enabled=False):
            output = sdpa(module, query.float(), key.float(), value.float(), mask, **options)[0]
        return output.to(value.dtype), None
    dropout = options.get("dropout", 0.0)
    is_causal = options.get("is_causal", getattr(module, "is_causal", True))
    is_special = not is_causal or options.get("position_bias") is not None
    if query.size(2) == 1 or (
        mask is None and (is_special or has_fused_kernel(query, key, value, None, dropout))
    ):
        return sdpa_attention_forward(module, query, key, value, mask, **options)[0], None

    # The only fused kernel of older GPUs, and for float32, cannot share keys between heads.
    groups = query.size(1) // key.size(1)
    key, value = repeat_kv(key, groups), repeat_kv(value, groups)
    if groups > 1:  # it misreads the mask if the heads are views of one (pytorch issue 191937)
        key, value = key.contiguous(), value.contiguous()
    inputs = (query, key, value, mask)
    ungrouped: Any = SimpleNamespace(is_causal=is_causal)

    def kernel(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> Tensor:
        output: Tensor = sdpa_attention_forward(ungrouped, query, key, value, mask, **options)[0]
        return output.transpose(1, 2)

    if is_special or has_fused_kernel(*inputs, dropout):
        return kernel(*inputs).transpose(1, 2), None
    return in_blocks(kernel, *inputs, has_dropout=bool(dropout)).transpose(1, 2).contiguous(), None


def _eager(
    module: Any,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    **options: Any,
) -> tuple[Tensor, None]:
    """Call the model's own function. It adds a mask of floats, which exists only for one block."""
    forward = sys.modules[type(module).__module__].eager_attention_forward

    def kernel(query: Tensor, key: Tensor, value: Tensor, mask: Tensor | None) -> Tensor:
        if mask is None:
            rows, columns = query.size(2), key.size(2)
            mask = query.new_ones(rows, columns, dtype=torch.bool).tril(columns - rows)
        added = torch.where(mask, query.new_zeros(()), torch.finfo(query.dtype).min)
        output: Tensor = forward(module, query, key, value, added, **options)[0]
        return output.transpose(1, 2)

    output = in_blocks(
        kernel, query, key, value, attention_mask, has_dropout=bool(options.get("dropout"))
    )
    return output.transpose(1, 2).contiguous(), None

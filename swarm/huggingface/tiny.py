"""Shrinks a model's config, so that its architecture can be tested in a moment."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

TINY_VOCABULARY: Final = 64
_TINY_HEAD: Final = 8
_HEADS: Final = 3
"""Decides the width of a model without attention."""


def tiny_config(
    config: PreTrainedConfig, *, layers: int, is_thin: bool = False
) -> PreTrainedConfig:
    """Return a config with narrow layers, and every other value as it is.

    Args:
      is_thin: also give the feed-forward layers the least width, which matters with many experts.
    """
    heads = getattr(config, "num_attention_heads", _HEADS)
    sizes = {
        "vocab_size": TINY_VOCABULARY,
        "hidden_size": heads * _TINY_HEAD,
        "intermediate_size": _TINY_HEAD if is_thin else 2 * heads * _TINY_HEAD,
        "moe_intermediate_size": _TINY_HEAD,
        "shared_expert_intermediate_size": _TINY_HEAD,
        "head_dim": _TINY_HEAD,
        **dict.fromkeys(("pad_token_id", "bos_token_id", "eos_token_id"), None),
    }
    data = config.to_dict()
    if "mamba_d_head" in data and not data.get("mamba_d_ssm"):  # its heads must fill the new width
        sizes["mamba_d_head"] = config.mamba_expand * heads * _TINY_HEAD // config.mamba_n_heads
    named = {config.attribute_map.get(key, key): value for key, value in sizes.items()}
    known = {key: value for key, value in named.items() if key in data}
    if layers < config.num_hidden_layers:
        for key, value in data.items():
            if isinstance(value, list) and len(value) == config.num_hidden_layers:
                known.setdefault(key, value[:layers])
    return type(config).from_dict(data | known | {"num_hidden_layers": layers})

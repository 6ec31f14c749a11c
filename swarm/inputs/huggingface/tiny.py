"""Shrinks a model's config, so that its architecture can be tested in a moment."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

TINY_VOCABULARY: Final = 64
_HEADS: Final = 4
_HEAD: Final = 16
_LIMITS: Final = {
    r"\w*(intermediate|ffn_hidden|latent)_size\w*|\w*(ffn?_dim|lora_rank)|d_?ff|n_inner": 16,
    r"(\w*num|n)_(local_|routed_)?experts": 8,
    r"num_experts_per_tok(en)?|top_k_experts|moe_(top_?)?k": 2,
    r"n_groups?|num_expert_groups?|topk_group|mamba_n_groups": 2,
    r"(num_\w*key_value|linear_num_key)_heads": 2,
    r"(mamba_n|mamba_num|linear_num_value)_heads": _HEADS,
    r"\w*head_dim|rotary_dim|mamba_d_head": _HEAD,
    r"vocab_size_per_layer_input": TINY_VOCABULARY,
    r"mamba_d_ssm": _HEADS * _HEAD,
    r"\w*(state_size|d_state|chunk_size|step_rank|dt_rank)": 8,
}
"""The largest value of each size, by the pattern of its key."""
_PER_FREQUENCY: Final = ("short_factor", "long_factor")


def tiny_config(config: PreTrainedConfig, *, layers: int) -> PreTrainedConfig:
    """Return a config with narrow layers, few heads and few experts.

    Every other value stays, including sizes under unknown keys. So count the parameters on the
    meta device before building the model.
    """
    original = config.to_dict()
    data = _limited(original)
    for key, value in _widths(original).items():
        if (name := config.attribute_map.get(key, key)) in data:
            data[name] = value
    for key, value in data.items():
        if isinstance(value, list) and len(value) == config.num_hidden_layers:
            is_per_layer = layers < len(value) or "layer" in key
            data[key] = (value * layers)[:layers] if is_per_layer else value
    if overrides := data.get("per_layer_config"):
        data["per_layer_config"] = {at: own for at, own in overrides.items() if int(at) < layers}
    rope = data.get("rope_parameters") or {}
    for key in rope.keys() & _PER_FREQUENCY:
        rotated = _HEAD * rope.get("partial_rotary_factor", 1)
        rope[key] = (rope[key] * _HEAD)[: int(rotated) // 2]
    if "mamba_d_head" in data:  # its heads must fill the new width
        width = data.get("mamba_d_ssm") or config.mamba_expand * data["hidden_size"]
        data["mamba_d_head"] = width // data["mamba_n_heads"]
    depth = config.attribute_map.get("num_hidden_layers", "num_hidden_layers")
    return type(config).from_dict(data | {depth: layers})


def _limited(value: Any, key: str = "") -> Any:
    if isinstance(value, dict):
        return {name: _limited(item, str(name)) for name, item in value.items()}
    if isinstance(value, list):
        return [_limited(item, key) for item in value]
    if type(value) is not int:
        return value
    return min([value, *(most for keys, most in _LIMITS.items() if re.fullmatch(keys, key))])


def _widths(data: dict[str, Any]) -> dict[str, int | None]:
    heads = data.get("num_attention_heads", _HEADS)
    is_grouped = (data.get("num_key_value_heads") or heads) != heads
    return {
        "vocab_size": TINY_VOCABULARY,
        "hidden_size": _HEADS * _HEAD,
        "head_dim": _HEAD,
        "num_attention_heads": _HEADS,
        "num_key_value_heads": _HEADS // 2 if is_grouped else _HEADS,
        **dict.fromkeys(("pad_token_id", "bos_token_id", "eos_token_id"), None),
    }

"""The `config.json` of an export, for transformers 4 and 5, ollama and llama.cpp."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from murmura.swarm.inputs.model_files.config import for_training, read_config

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

_ROPE_KEYS: Final = {"rope_theta": "rope_theta", "partial_rotary_factor": "partial_rotary_factor"}
_NEOX_ROPE_KEYS: Final = {"rope_theta": "rotary_emb_base", "partial_rotary_factor": "rotary_pct"}


def export_config(source: Path, network: Any, dtype: str = "float32") -> dict[str, Any]:
    """Return the source's allowed keys in their original form, updated for the exported network."""
    data = read_config(source)
    config = network.config
    if "text_config" in data and "text_config" not in config.sub_configs:
        # Only the text part of a multimodal model was built.
        data = (data["text_config"] or {}) | {"model_type": config.model_type}
    data |= {
        "architectures": [type(network).__name__],
        "dtype": dtype,
        "torch_dtype": dtype,
    }
    data["tie_word_embeddings"] = bool(config.tie_word_embeddings)
    if "text_config" in config.sub_configs and data.get("text_config"):
        data["text_config"]["tie_word_embeddings"] = data["tie_word_embeddings"]
    for key in data:
        if key == "tie_embedding" or config.attribute_map.get(key) == "tie_word_embeddings":
            data[key] = data["tie_word_embeddings"]
    if data.get("rope_parameters"):
        # Written by transformers 5, which has also renamed some keys.
        aliases = {old: data[new] for old, new in config.attribute_map.items() if new in data}
        extended = aliases | data | _legacy_rope(config)
        if _has_same_rope(extended, config):
            return extended
    return data


def _legacy_rope(config: PreTrainedConfig) -> dict[str, Any]:
    """Translate `rope_parameters`, which older readers ignore, to the keys of transformers 4."""
    rope = dict(config.rope_parameters)
    legacy = {}
    if config.model_type.startswith("gemma3") and "sliding_attention" in rope:
        legacy["rope_local_base_freq"] = rope["sliding_attention"]["rope_theta"]
    rope = dict(rope.get("full_attention") or rope)
    names = _NEOX_ROPE_KEYS if config.model_type.startswith("gpt_neox") else _ROPE_KEYS
    legacy |= {old: rope.pop(new) for new, old in names.items() if new in rope}
    kind = rope.get("rope_type", "default")
    if (
        kind == "longrope"
        and config.model_type == "phi3"
        and not rope.keys() & {"factor", "attention_factor"}
    ):
        # Transformers 4 accepts exactly three keys here.
        factors = {key: rope[key] for key in ("short_factor", "long_factor")}
        legacy["rope_scaling"] = factors | {"type": kind}
    elif kind != "default":
        legacy["rope_scaling"] = rope | {"type": kind}
    return legacy


def _has_same_rope(data: dict[str, Any], config: PreTrainedConfig) -> bool:
    """Check a translation: transformers 5 lets legacy keys override `rope_parameters`."""
    try:
        found = type(config).from_dict(for_training(data)).rope_parameters
    except Exception:  # noqa: BLE001 - an architecture may reject legacy keys with any exception
        return False
    return _without_alias(found) == _without_alias(config.rope_parameters)


def _without_alias(rope: dict[str, Any]) -> dict[str, Any]:
    """Drop `type`, the old name of `rope_type`."""
    return {
        key: _without_alias(value) if isinstance(value, dict) else value
        for key, value in rope.items()
        if key != "type"
    }

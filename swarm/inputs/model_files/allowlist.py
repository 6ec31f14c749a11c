"""Which keys of a model's untrusted JSON files may reach `transformers`.

The library sets every key as an attribute, and some attributes name code to download. Strings and maps therefore pass only under
known keys. Numbers and booleans cannot name code, and architectures read many that they do not declare (`rope_theta`,
`rotary_pct`), so these pass unless they would override an attribute of the class or switch on a kernel.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Collection
from typing import Any, Final

_UNDECLARED: Final = {
    "model_type",
    "num_labels",
    "rope_scaling",
    "rope_parameters",
    "per_layer_config",
    "hidden_act",
    "layer_types",
    "position_embedding_type",
    "scoring_func",
    "topk_method",
    "hybrid_override_pattern",
    "mtp_hybrid_override_pattern",
    "index_topk_pattern",
    "sliding_window_pattern",
    "linear_attn_config",
    "sparse_attention_config",
    "loop_config",
    "attention_layers",
    "mtp",
    "skip",
    "whisper_config",
    "id2lang",
    "lang2id",
}
"""Keys that describe a model although its config class may not declare them."""
_LABELS: Final = {"id2label", "label2id", "vocabulary_map"}
"""Maps of arbitrary text."""
_TOKENIZER: Final = {
    "added_tokens_decoder",
    "backend",
    "chat_template",
    "errors",
    "model_input_names",
    "padding_side",
    "truncation_side",
    "truncation_strategy",
    "src_lang",
    "tgt_lang",
    "processor_class",
    "tokenizer_class",
    "response_schema",
    "response_template",
}
_GENERATION: Final = {"early_stopping", "stop_strings", "transformers_version"}
_RUNTIME: Final = re.compile(
    r"_.*|.*(_implementation|_impl|kernels|mambapy)|(chunkwise|sequence|step)_kernel"
    r"|(torch_)?dtype|init_device|model_args|auto_map|trust_remote_code"
    r"|custom_pipelines|transformers_weights|(fusion|distributed|quantization)_config",
    re.DOTALL,
)
"""Keys that choose how a model runs. They are dropped even if declared or numeric."""
_LOCATION: Final = re.compile(r"[/\\:@]")


def allowed_config(data: dict[str, Any], config_class: Any) -> dict[str, Any]:
    """Filter a model config and its sub-configs. Raises ValueError if a value names a path or repository."""
    known = {field.name for field in dataclasses.fields(config_class)} | _UNDECLARED
    known |= {*config_class.attribute_map, *config_class.attribute_map.values()}
    # Some classes declare a setting as a writable property or as a default without an annotation.
    known |= {
        key
        for key, value in vars(config_class).items()
        if getattr(value, "fset", None) or isinstance(value, int | float)
    }
    allowed = _select(data, known, config_class)
    for key, value in allowed.items():
        if isinstance(value, dict) and key in config_class.sub_configs:
            allowed[key] = allowed_config(value, _sub_config_class(config_class, key, value))
        elif isinstance(value, dict) and key == "per_layer_config":
            allowed[key] = {at: allowed_config(layer, config_class) for at, layer in value.items()}
        elif key not in _LABELS:
            allowed[key] = _plain(key, value)
    return allowed


def allowed_tokenizer_config(data: dict[str, Any]) -> dict[str, Any]:
    """Filter `tokenizer_config.json` or `special_tokens_map.json`."""
    from transformers import PreTrainedTokenizerBase

    tokens = {key for key in data if key.endswith(("_token", "_special_tokens", "_control_tokens"))}
    return _select(data, _TOKENIZER | tokens, PreTrainedTokenizerBase)


def allowed_generation_config(data: dict[str, Any]) -> dict[str, Any]:
    """Filter `generation_config.json`."""
    from transformers import GenerationConfig

    return _select(data, _GENERATION, GenerationConfig)


def selects_hub_kernel(data: Any) -> bool:
    """Tell whether an unfiltered config uses a known way to make `from_pretrained` load a kernel repository."""
    return isinstance(data, dict) and any(
        (key == "attribute_map" and bool(value))
        or ("_implementation" in key and "/" in str(value))
        or selects_hub_kernel(value)
        for key, value in data.items()
    )


def _select(data: dict[str, Any], known: Collection[str], reader: type) -> dict[str, Any]:
    return {
        key: value
        for key, value in data.items()
        if (key in known or (_is_numeric(value) and not hasattr(reader, key)))
        and (not _RUNTIME.fullmatch(key) or (key.startswith("use_") and value is False))
    }


def _is_numeric(value: Any) -> bool:
    if isinstance(value, list):
        return all(map(_is_numeric, value))
    return value is None or isinstance(value, int | float) or is_tagged_float(value)


def is_tagged_float(value: Any) -> bool:
    """Tell whether this is a non-finite float as transformers 5 writes it."""
    return any(value == {"__float__": tag} for tag in ("Infinity", "-Infinity", "NaN"))


def _sub_config_class(parent: Any, key: str, data: dict[str, Any]) -> Any:
    from transformers import CONFIG_MAPPING, PreTrainedConfig

    if issubclass(parent.sub_configs[key], PreTrainedConfig):
        return parent.sub_configs[key]
    return CONFIG_MAPPING[data.get("model_type") or parent.sub_configs_defaults[key].model_type]


def _plain(key: str, value: Any) -> Any:
    """Filter a value without a schema, such as the RoPE parameters."""
    from transformers import PreTrainedConfig

    if isinstance(value, str) and _LOCATION.search(value):
        raise ValueError(f"{key} = {value[:64]!r} names a path or repository")
    if isinstance(value, list):
        return [_plain(key, item) for item in value]
    if isinstance(value, dict) and not is_tagged_float(value):
        return {
            name: _plain(key, item)
            for name, item in value.items()
            if not _RUNTIME.fullmatch(name)
            and (name in _UNDECLARED or not hasattr(PreTrainedConfig, name))
        }
    return value

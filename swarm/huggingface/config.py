"""A model's config, as data that somebody else may have written: nothing in it may name code, a device or a place to fetch from."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from murmura.protocols.run import HuggingFaceSpec
from murmura.swarm.data.errors import DataError
from murmura.swarm.huggingface.extra import needs_extra
from murmura.swarm.huggingface.folder import CONFIG, read_json

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

_LEFT_OUT: Final = {
    *("auto_map", "custom_pipelines", "attn_implementation", "experts_implementation"),
    *("transformers_weights", "fusion_config", "distributed_config", "name_or_path"),
    *("dtype", "torch_dtype"),
}
"""Besides all that begins with `_`. Several of them can have the library fetch programs from its hub."""


@needs_extra()
def open_config(folder: Path, *, tied: bool | None = None) -> PreTrainedConfig:
    """Return the config of a model folder, for float32 and without dropout. Raises DataError.

    Args:
      tied: whether embedding and output are to be one matrix; None: as the folder has it.
    """
    data = _checked(read_json(folder / CONFIG), folder)
    kind = data.pop("model_type", None)
    # Programs of the hub would otherwise take the place of layers, where a package for them is installed.
    os.environ["USE_HUB_KERNELS"] = "0"
    from transformers import CONFIG_MAPPING
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING

    try:
        config: PreTrainedConfig = CONFIG_MAPPING[kind].from_dict(data)
        MODEL_FOR_CAUSAL_LM_MAPPING[type(config)]
    except KeyError as error:
        raise DataError(
            f"the model in {folder} is of type {str(kind)[:64]!r}, which the installed transformers does not know as one"
            " that continues text"
        ) from error
    except Exception as error:  # each architecture checks its own, and raises what it likes
        raise DataError(
            f"the config in {folder} is not accepted: {type(error).__name__}: {str(error)[:200]}"
        ) from error
    if tied and not config.tie_word_embeddings:
        raise DataError(f"the model in {folder} has two matrices where the run has one: model.tied")
    if tied is not None:
        config.tie_word_embeddings = tied
    return config


def _checked(data: dict[str, Any], folder: Path) -> dict[str, Any]:
    if "quantization_config" in data:
        raise DataError(
            f"the weights in {folder} are quantized, and such cannot be trained: take the original"
        )
    return _data_alone(data)


def _data_alone(data: dict[str, Any]) -> dict[str, Any]:
    """Leave out what could name code; no unit is dropped by chance either, so that peers with one batch do the same."""
    return {
        key: _data_alone(value)
        if isinstance(value, dict)
        else 0.0
        if isinstance(value, float) and ("drop" in key)
        else value
        for key, value in data.items()
        if not key.startswith("_") and key not in _LEFT_OUT
    }


def check_spec(config: PreTrainedConfig, spec: HuggingFaceSpec) -> None:
    """Compare a config with what the run says of it, which others go by before they have the files. Raises DataError."""
    for key, value in counts_of(config).items():
        if getattr(spec, key) != value:
            raise DataError(
                f"the run says model.{key} = {getattr(spec, key)}, its model's config has {value}:"
                " `murmura new` writes the right table"
            )


def counts_of(config: PreTrainedConfig) -> dict[str, int]:
    """Return the sizes that a run names, whatever the architecture calls them."""
    return {
        "layers": int(config.num_hidden_layers),
        "width": int(config.hidden_size),
        "vocabulary": int(config.vocab_size),
    }

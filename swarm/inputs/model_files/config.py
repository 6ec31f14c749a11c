"""Loads an untrusted model config, which must not refer to code, a device or a download location."""

from __future__ import annotations

from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

from murmura.protocols.errors import DataError
from murmura.protocols.run import HuggingFaceSpec
from murmura.swarm.inputs.model_files import composite
from murmura.swarm.inputs.model_files.allowlist import allowed_config, is_tagged_float
from murmura.swarm.inputs.model_files.folder import CONFIG, read_json
from murmura.swarm.inputs.model_files.formats import Format
from murmura.swarm.inputs.model_files.limits import check_integers
from murmura.swarm.inputs.model_files.offline import offline

if TYPE_CHECKING:
    from transformers import PreTrainedConfig


@offline()
def read_config(folder: Path) -> dict[str, Any]:
    """Return the allowed keys of a model's config, in their original form. Raises DataError."""
    from transformers import CONFIG_MAPPING
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING

    data = read_json(folder / CONFIG)
    Format.of(folder)  # the key itself never reaches the library or an export
    kind = str(data.get("model_type"))
    is_causal = kind in CONFIG_MAPPING and CONFIG_MAPPING[kind] in MODEL_FOR_CAUSAL_LM_MAPPING
    if not is_causal and kind not in composite.TYPES:
        raise DataError(
            f"the model in {folder} is of type {kind[:64]!r}, which the installed transformers does not know as a"
            " causal language model"
        )
    try:
        allowed = allowed_config(data, CONFIG_MAPPING[kind])
        check_integers(allowed)
        return allowed
    except (AttributeError, KeyError, RecursionError, TypeError, ValueError) as error:
        raise config_error(error, data, folder) from error


@offline()
def open_config(folder: Path, *, tied: bool | None = None) -> PreTrainedConfig:
    """Return a model directory's config, set to float32 and without dropout. Raises DataError.

    For a checkpoint with encoders, it is that of the text model.

    Args:
      tied: Whether to tie the embedding and the head. None keeps the config's setting.
    """
    config = _whole_config(folder, tied)
    if config.model_type not in composite.TYPES:
        return config
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING

    text: PreTrainedConfig = config.text_config
    if type(text) not in MODEL_FOR_CAUSAL_LM_MAPPING or text.model_type in composite.TYPES:
        raise DataError(f"the text model in {folder} is not a causal language model")
    return text


@offline()
def open_composite(folder: Path, *, tied: bool | None = None) -> PreTrainedConfig | None:
    """Like `open_config`, for the whole of a checkpoint with encoders. None for any other."""
    is_composite = str(read_json(folder / CONFIG).get("model_type")) in composite.TYPES
    return _whole_config(folder, tied) if is_composite else None


def _whole_config(folder: Path, tied: bool | None) -> PreTrainedConfig:
    from transformers import CONFIG_MAPPING

    data = read_config(folder)
    config_class = CONFIG_MAPPING[data.pop("model_type")]
    rates = (f for f in fields(config_class) if "drop" in f.name and isinstance(f.default, float))
    defaults = {rate.name: rate.default for rate in rates}
    try:
        config: PreTrainedConfig = config_class.from_dict(for_training(defaults | data))
    except Exception as error:  # each architecture raises its own exceptions
        raise config_error(error, data, folder) from error
    if tied and not config.tie_word_embeddings:
        raise DataError(
            f"the model in {folder} has separate input and output embeddings, but the run sets model.tied"
        )
    if tied is not None:
        config.tie_word_embeddings = tied
    if config.model_type in composite.TYPES:
        config.text_config.tie_word_embeddings = config.tie_word_embeddings
    return config


def config_error(error: Exception, data: dict[str, Any], folder: Path | None = None) -> DataError:
    """Explain why the library rejected a config, naming the key where possible."""
    reason = f"{type(error).__name__}: {error}"
    if isinstance(error, KeyError) and (
        keys := [key for key, value in data.items() if str(error) in repr(value)]
    ):
        reason = f"unknown value {error} in {' or '.join(keys)}"
    file = f"the model's {CONFIG}" if folder is None else folder / CONFIG
    return DataError(f"{file} is not accepted by the installed transformers: {reason[:200]}")


def for_training(value: Any, key: str = "") -> Any:
    """Decode non-finite floats, and disable dropout so that peers compute the same result for a batch."""
    if is_tagged_float(value):
        return float(value["__float__"])
    if isinstance(value, dict):
        return {name: for_training(item, name) for name, item in value.items()}
    if isinstance(value, list):
        return [for_training(item) for item in value]
    return 0.0 if isinstance(value, float) and "drop" in key else value


def check_spec(config: PreTrainedConfig, spec: HuggingFaceSpec) -> None:
    """Check a config against the run's spec, which peers rely on before downloading. Raises DataError."""
    for key, value in counts_of(config).items():
        if getattr(spec, key) != value:
            raise DataError(
                f"the run says model.{key} = {getattr(spec, key)}, its model's config has {value}:"
                " `murmura new` writes the right table"
            )


def counts_of(config: PreTrainedConfig) -> dict[str, int]:
    """Return the sizes that a run names, whatever the architecture calls them. Raises DataError."""
    if not all(hasattr(config, key) for key in ("num_hidden_layers", "hidden_size", "vocab_size")):
        raise DataError(
            f"a model of type {config.model_type!r} is multimodal or has several parts, and only"
            f" {', '.join(sorted(composite.TYPES))} can be trained on text in that form: save its"
            " text model alone with save_pretrained, or choose a text-only model"
        )
    return {
        "layers": int(config.num_hidden_layers),
        "width": int(config.hidden_size),
        "vocabulary": int(config.vocab_size),
    }

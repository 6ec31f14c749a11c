"""Open the Hugging Face model of a new run. Loads torch."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from murmura.node.create.choices import Choices
from murmura.node.create.hub import model_on_disk
from murmura.node.create.sized_model import create_model
from murmura.node.errors import ConfigError
from murmura.protocols.run import HuggingFaceSpec
from murmura.swarm.data.corpus.survey import DEFAULT_LIMITS, Limits
from murmura.swarm.data.errors import DataError
from murmura.swarm.export.huggingface.precision import stored_dtype
from murmura.swarm.huggingface.cutting import check_cut
from murmura.swarm.huggingface.gguf import unpack_gguf
from murmura.swarm.huggingface.loss import check_loss_in_pipeline
from murmura.swarm.huggingface.opening import describe
from murmura.swarm.model_files.config import open_config
from murmura.swarm.model_files.folder import GGUF_SUFFIX, weight_files


def open_model_folder(choices: Choices, say: Callable[[str], None]) -> ModelFolder:
    """Create, fetch or unpack the model that the options name. Raises DataError, NodeError."""
    try:
        return ModelFolder(_directory(choices, say), choices)
    except OSError as error:
        raise ConfigError(f"cannot prepare the model: {error.strerror or error}") from error


class ModelFolder:
    """A model that supports the user's choices. The constructor and methods raise DataError."""

    def __init__(self, path: Path, choices: Choices) -> None:
        self.path = path
        self._described = functools.cache(functools.partial(describe, path, files=2))
        self.spec, self.has_weights = self._describe(choices)
        config = open_config(path)
        if choices.stages:
            check_loss_in_pipeline(config)
            check_cut(path)
        if choices.rank and not self.has_weights:
            raise DataError(f"{path} has no weights; LoRA needs a pretrained model")
        positions = int(getattr(config, "max_position_embeddings", None) or 1 << 20)
        self.limits = _limits(choices.context, positions)

    def spec_for(self, choices: Choices, context: int) -> HuggingFaceSpec:
        """Return `[model]` for other adapters, stages or precision, as fitting tries them."""
        spec, _ = self._describe(choices)
        is_narrow = choices.rank and self._stored_dtype != "float32"
        return replace(
            spec, context=context, base_bits=choices.base_bits or (16 if is_narrow else 32)
        )

    def _describe(self, choices: Choices) -> tuple[HuggingFaceSpec, bool]:
        return self._described(tied=False if choices.stages else None, rank=choices.rank)

    @functools.cached_property
    def _stored_dtype(self) -> str:
        return stored_dtype(weight_files(self.path))


def _directory(choices: Choices, say: Callable[[str], None]) -> Path:
    if choices.size:
        return create_model(
            choices.size, choices.tokenizer, context=choices.context, stages=choices.stages
        )
    path = Path(model_on_disk(choices.model, say)).expanduser().absolute()
    return unpack_gguf(path) if path.suffix == GGUF_SUFFIX else path


def _limits(context: int, positions: int) -> Limits:
    if context > positions:
        raise DataError(f"a context of {context} exceeds the model's {positions} positions")
    return Limits(
        conversation=context or min(positions, DEFAULT_LIMITS.conversation),
        text=context or min(positions, DEFAULT_LIMITS.text),
    )

"""What generation needs from each kind of model."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Protocol, cast

from torch import Tensor, nn

from murmura.protocols.run import ByteTransformerSpec, HuggingFaceSpec
from murmura.protocols.run.model import LayeredModelSpec
from murmura.swarm.data.errors import DataError
from murmura.swarm.huggingface.causal_lm import CausalLm
from murmura.swarm.huggingface.cutting import check_cached
from murmura.swarm.huggingface.decoding import DecoderCache, cached_context
from murmura.swarm.model_files.config import open_config
from murmura.swarm.models.byte_transformer import VOCABULARY, ByteCache


class Cache(Protocol):
    """One sequence at one stage. It does not refer to the stage, which the node may replace."""

    @property
    def nbytes(self) -> int: ...

    def feed(self, stage: Any, x: Tensor) -> Tensor: ...


def open_cache(model: LayeredModelSpec, stage: nn.Module) -> Cache:
    """Return an empty cache. Raises DataError if the model cannot use one."""
    if isinstance(model, ByteTransformerSpec):
        return ByteCache()
    if not isinstance(model, HuggingFaceSpec):
        raise DataError("an installed model has no KV cache")
    check_cached(Path(model.folder))
    return DecoderCache(cast("CausalLm", stage))


def context_of(model: LayeredModelSpec) -> int:
    """Return the most tokens in a session. Reads the model's config. Raises DataError."""
    if isinstance(model, HuggingFaceSpec):
        return cached_context(open_config(Path(model.folder)))
    return model.context


def vocabulary_of(model: LayeredModelSpec) -> int:
    return model.vocabulary if isinstance(model, HuggingFaceSpec) else VOCABULARY

"""A trained text model inside the checkpoint that it came from."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from torch import Tensor

from murmura.protocols.run import HuggingFaceSpec
from murmura.swarm.inputs.huggingface.causal_lm import open_weights, outline, skeleton
from murmura.swarm.inputs.huggingface.hub import with_all_weights
from murmura.swarm.inputs.huggingface.stored import StoredTensors
from murmura.swarm.inputs.huggingface.weights import Naming
from murmura.swarm.inputs.model_files.composite import text_name
from murmura.swarm.inputs.model_files.config import open_composite
from murmura.swarm.inputs.model_files.folder import has_weights, weight_files
from murmura.swarm.results.export.huggingface.trained import TrainedModel, forms_of


class WithEncoders:
    """Like a `TrainedModel`, with the source's other tensors unchanged. Raises DataError."""

    def __init__(self, text: TrainedModel, model: HuggingFaceSpec) -> None:
        folder = Path(with_all_weights(model).folder)
        tied = text.network.config.tie_word_embeddings
        self._text = text
        config = open_composite(folder, tied=tied)
        outline(config)  # applies the limits for configs
        self.network = skeleton(config)
        self.forms = forms_of(self.network)
        self._base = open_weights(folder, model.files, self.network)
        _keep_layout(self.network, StoredTensors(weight_files(folder, model.files)).entries)

    def __getitem__(self, name: str) -> Tensor:
        own = text_name(name)
        return self._text[own] if own and own in self._text.forms else self._base[name]


def as_published(text: TrainedModel, model: HuggingFaceSpec) -> TrainedModel | WithEncoders:
    """Add the encoders, unless the source has none or the run started from scratch."""
    folder = Path(model.folder)
    is_composite = open_composite(folder) is not None and has_weights(folder, model.files)
    return WithEncoders(text, model) if is_composite else text


def _keep_layout(network: Any, keys: Iterable[str]) -> None:
    """Make the library save a network under its source's keys, which other programs expect.

    By default it would shorten the names in Gemma 3's encoder, and split Qwen 3.5's experts.
    """
    naming = Naming(network)
    for key in keys:
        naming.target_of(key)
        if key == "language_model.model.embed_tokens.weight":  # a run may have untied the head
            naming.target_of("language_model.lm_head.weight")
    network._weight_conversions = [rule for rule in naming.rules if rule.was_used()]

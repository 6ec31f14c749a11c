"""A trained text model inside the checkpoint that it came from."""

from __future__ import annotations

from pathlib import Path

from torch import Tensor

from murmura.protocols.run import HuggingFaceSpec
from murmura.swarm.export.huggingface.trained import TrainedModel, forms_of
from murmura.swarm.huggingface.causal_lm import open_weights, outline, skeleton
from murmura.swarm.huggingface.hub import with_all_weights
from murmura.swarm.model_files.composite import text_name
from murmura.swarm.model_files.config import open_composite
from murmura.swarm.model_files.folder import has_weights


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

    def __getitem__(self, name: str) -> Tensor:
        own = text_name(name)
        return self._text[own] if own and own in self._text.forms else self._base[name]


def as_published(text: TrainedModel, model: HuggingFaceSpec) -> TrainedModel | WithEncoders:
    """Add the encoders, unless the source has none or the run started from scratch."""
    folder = Path(model.folder)
    is_composite = open_composite(folder) is not None and has_weights(folder, model.files)
    return WithEncoders(text, model) if is_composite else text

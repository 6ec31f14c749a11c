"""Choose a Llama architecture with a given number of parameters."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any, Final

from murmura.node.errors import ConfigError

_WIDTHS: Final = (
    *range(32, 256, 32),
    *range(256, 512, 64),
    *range(512, 1024, 128),
    *range(1024, 16385, 256),
)
_LAYERS_MIN: Final = 2
_TIED_BELOW: Final = 10**9
"""Smaller models would spend too much of their size on a second embedding matrix."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Llama:
    """RMSNorm, rotary positions, SwiGLU and grouped-query attention."""

    vocabulary: int
    tied: bool
    width: int
    layers: int
    hidden: int
    """The width of the feed-forward layers."""

    @property
    def heads(self) -> int:
        if self.width < 128 or self.width % 64:
            return self.width // 32
        return self.width // (128 if self.width >= 2048 else 64)

    @property
    def kv_heads(self) -> int:
        groups = (size for size in (4, 3, 2) if self.heads % size == 0 and self.heads > size)
        return self.heads // next(groups, 1)

    @property
    def layer_parameters(self) -> int:
        attention = 2 * self.width * (self.width + self.width // self.heads * self.kv_heads)
        return attention + 3 * self.width * self.hidden + 2 * self.width

    @property
    def parameters(self) -> int:
        ends = self.vocabulary * self.width * (1 if self.tied else 2)
        return ends + self.width + self.layers * self.layer_parameters

    def config(self, *, context: int, bos: int | None, eos: int) -> dict[str, Any]:
        """Return the content of `config.json`."""
        return {
            "architectures": ["LlamaForCausalLM"],
            "model_type": "llama",
            "vocab_size": self.vocabulary,
            "hidden_size": self.width,
            "intermediate_size": self.hidden,
            "num_hidden_layers": self.layers,
            "num_attention_heads": self.heads,
            "num_key_value_heads": self.kv_heads,
            "max_position_embeddings": context,
            "rms_norm_eps": 1e-5,
            "rope_theta": 10000.0,
            "tie_word_embeddings": self.tied,
            "bos_token_id": bos,
            "eos_token_id": eos,
        }


def llama_of_size(parameters: int, *, tokens: int, stages: int = 0) -> Llama:
    """Return a model of about this size, embeddings included. Raises ConfigError.

    Args:
      tokens: the size of the tokenizer's vocabulary.
      stages: of a pipeline, which cannot tie the embeddings and needs a layer for each.
    """
    vocabulary = -(-tokens // 64) * 64
    tied = not stages and parameters < _TIED_BELOW
    layers = max(_LAYERS_MIN, stages)
    smallest = [
        Llama(vocabulary=vocabulary, tied=tied, width=w, layers=layers, hidden=_rounded(3 * w, w))
        for w in _WIDTHS
    ]
    if not (fitting := [model for model in smallest if model.parameters <= parameters]):
        raise ConfigError(
            f"with a vocabulary of {tokens:,} tokens, the smallest model has"
            f" {smallest[0].parameters:,} parameters",
            "raise `murmura new PATH --size N`, or choose a tokenizer with fewer tokens",
        )
    return min((_grown(model, parameters) for model in fitting), key=_distortion)


def _grown(model: Llama, parameters: int) -> Llama:
    """Add layers, and make up the difference in the feed-forward width."""
    layers = model.layers + round((parameters - model.parameters) / model.layer_parameters)
    model = replace(model, layers=layers)
    hidden = model.hidden + (parameters - model.parameters) / (3 * model.width * layers)
    return replace(model, hidden=_rounded(hidden, model.width))


def _rounded(hidden: float, width: int) -> int:
    """GGUF quantizes rows in blocks of 32, or of 256 in its better formats."""
    unit = 32 if width < 1024 else 256
    return max(1, round(hidden / unit)) * unit


def _distortion(model: Llama) -> float:
    """Published models have about 30 layers at width 4,096 and 16 at 1,024; loss depends little on it."""
    return abs(math.log(model.layers / (math.sqrt(model.width) / 2)))

"""Choose a Llama architecture, or a mixture of experts like it, with a given number of parameters."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any, Final

from murmura.node.errors import ConfigError

MIXTURE_TYPE: Final = "qwen3_moe"
_BALANCE: Final = 0.01
"""The weight of the balance loss in OLMoE (arXiv:2409.02060)."""
_WIDTHS: Final = (
    *range(32, 256, 32),
    *range(256, 512, 64),
    *range(512, 1024, 128),
    *range(1024, 16385, 256),
)
_FINE_WIDTHS: Final = range(32, 1024, 8)
"""For models that are mostly embedding, where the next usual width would add too many parameters."""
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
    """The width of the feed-forward layers, or of each expert."""
    experts: int = 0
    """Per layer. A mixture also normalizes its queries and keys."""

    @property
    def heads(self) -> int:
        if self.width < 128 or self.width % 64:
            # Rotary positions need heads of an even size.
            return max(n for n in range(1, self.width // 32 + 1) if self.width % (2 * n) == 0)
        return self.width // (128 if self.width >= 2048 else 64)

    @property
    def kv_heads(self) -> int:
        groups = (size for size in (4, 3, 2) if self.heads % size == 0 and self.heads > size)
        return self.heads // next(groups, 1)

    @property
    def layer_parameters(self) -> int:
        attention = 2 * self.width * (self.width + self.width // self.heads * self.kv_heads)
        dense = attention + 2 * self.width
        if not self.experts:
            return dense + 3 * self.width * self.hidden
        with_router = self.experts * self.width * (3 * self.hidden + 1)
        return dense + 2 * self.width // self.heads + with_router

    @property
    def embedding_parameters(self) -> int:
        return self.vocabulary * self.width * (1 if self.tied else 2)

    @property
    def parameters(self) -> int:
        return self.embedding_parameters + self.width + self.layers * self.layer_parameters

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
            **(self._mixture_keys() if self.experts else {}),
        }

    def _mixture_keys(self) -> dict[str, Any]:
        return {
            "architectures": ["Qwen3MoeForCausalLM"],
            "model_type": MIXTURE_TYPE,
            "head_dim": self.width // self.heads,
            "intermediate_size": self.hidden * _active(self.experts),
            "moe_intermediate_size": self.hidden,
            "num_experts": self.experts,
            "num_experts_per_tok": _active(self.experts),
            "norm_topk_prob": True,
            "router_aux_loss_coef": _BALANCE,
        }


def llama_of_size(parameters: int, *, tokens: int, stages: int = 0, experts: int = 0) -> Llama:
    """Return a model of about this size, embeddings included. Raises ConfigError.

    Args:
      tokens: the size of the tokenizer's vocabulary.
      stages: of a pipeline, which cannot tie the embeddings and needs a layer for each.
      experts: per layer. Those that a token uses are together as wide as a dense layer.
    """
    vocabulary = -(-tokens // 64) * 64
    tied = not stages and parameters < _TIED_BELOW
    layers = max(_LAYERS_MIN, stages)

    def shallowest(width: int) -> Llama:
        return Llama(
            vocabulary=vocabulary,
            tied=tied,
            width=width,
            layers=layers,
            hidden=_rounded(3 * width / _active(experts), width),
            experts=experts,
        )

    smallest = [shallowest(width) for width in _WIDTHS]
    if not (fitting := [model for model in smallest if model.parameters <= parameters]):
        is_large = smallest[0].embedding_parameters > smallest[0].parameters / 2
        raise ConfigError(
            f"with a vocabulary of {tokens:,} tokens, the smallest model has"
            f" {smallest[0].parameters:,} parameters",
            "raise `murmura new PATH --size N`"
            + (
                ", or train a smaller tokenizer with `murmura new PATH --tokenizer new`"
                if is_large
                else ""
            ),
        )
    usual = min((_grown(model, parameters) for model in fitting), key=_distortion)
    is_narrow = usual.width in _FINE_WIDTHS and usual.layers > 2 * max(_depths(usual.width, layers))
    if not is_narrow or usual.embedding_parameters < parameters / 3:
        return usual
    shapes = (
        replace(shallowest(width), layers=depth)
        for width in _FINE_WIDTHS
        for depth in _depths(width, layers)
    )
    return min(shapes, key=lambda model: abs(model.parameters - parameters))


def _depths(width: int, least: int) -> range:
    """Return the depths up to twice the usual one; see `_distortion`."""
    return range(least, max(least, math.isqrt(width)) + 1)


def _active(experts: int) -> int:
    """Return the experts per token. With only one, the router would get no gradient."""
    return max(2, min(8, experts // 8)) if experts else 1


def _grown(model: Llama, parameters: int) -> Llama:
    """Add layers, and make up the difference in the feed-forward width."""
    layers = model.layers + round((parameters - model.parameters) / model.layer_parameters)
    model = replace(model, layers=layers)
    per_unit = 3 * model.width * layers * max(1, model.experts)
    hidden = model.hidden + (parameters - model.parameters) / per_unit
    return replace(model, hidden=_rounded(hidden, model.width))


def _rounded(hidden: float, width: int) -> int:
    """GGUF quantizes rows in blocks of 32, or of 256 in its better formats."""
    unit = 32 if width < 1024 else 256
    return max(1, round(hidden / unit)) * unit


def _distortion(model: Llama) -> float:
    """Published models have about 30 layers at width 4,096 and 16 at 1,024; loss depends little on it."""
    return abs(math.log(model.layers / (math.sqrt(model.width) / 2)))

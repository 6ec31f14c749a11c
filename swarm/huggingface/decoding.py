"""Decode with a KV cache through one stage of a Hugging Face model."""

from __future__ import annotations

import inspect
from typing import Any, cast

from torch import Tensor

from murmura.swarm.huggingface.causal_lm import CausalLm
from murmura.swarm.huggingface.language_model import context_of


class DecoderCache:
    """The keys and values of one sequence."""

    def __init__(self, stage: CausalLm) -> None:
        from transformers import DynamicCache

        network: Any = stage.network
        cache = DynamicCache(config=network.config)
        own = stage.cut.layers or range(len(cache.layers))
        self._layers = cache.layers[own.start : own.stop]
        # Layers write under their index in the whole model, but positions and masks are read from
        # the first slot of each attention type. Other stages' slots would always report length 0.
        cache.layers = [self._layers[0]] * own.start + self._layers
        known = inspect.signature(network.forward).parameters
        self._options: dict[str, Any] = {
            "use_cache": True,
            "cache" if "cache" in known else "past_key_values": cache,
        }
        if stage.cut.is_last and "logits_to_keep" in known:
            self._options["logits_to_keep"] = 1

    @property
    def nbytes(self) -> int:
        held = (getattr(layer, name, None) for layer in self._layers for name in ("keys", "values"))
        return sum(tensor.nbytes for tensor in held if tensor is not None)

    def feed(self, stage: CausalLm, x: Tensor) -> Tensor:
        """Like the stage's `forward` for the next tokens; logits may be those of the last one only."""
        network: Any = stage.network
        inputs = {"input_ids": x.long()} if stage.cut.is_first else {"inputs_embeds": x}
        if stage.cut.is_last:
            return cast("Tensor", network(**inputs, **self._options).logits)
        return cast("Tensor", network.base_model(**inputs, **self._options).last_hidden_state)


def cached_context(config: Any) -> int:
    """Return how many tokens a cache may hold."""
    rope = getattr(config, "rope_parameters", None) or {}
    if rope.get("rope_type") == "longrope":  # switches frequencies, which invalidates cached keys
        return int(rope.get("original_max_position_embeddings", context_of(config)))
    return context_of(config)

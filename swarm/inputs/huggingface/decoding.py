"""Decode with a KV cache through one stage of a Hugging Face model."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from functools import cached_property
from itertools import chain
from typing import Any, Final, cast

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.utils._pytree import tree_leaves

from murmura.swarm.inputs.huggingface.causal_lm import CausalLm
from murmura.swarm.inputs.huggingface.language_model import ONE_AT_A_TIME, context_of, rotary_switch

_STATES: Final = ("keys", "values", "conv_states", "recurrent_states")


class DecoderCache:
    """The keys, values and recurrent states of one sequence."""

    def __init__(self, stage: CausalLm) -> None:
        from transformers import DynamicCache

        network: Any = stage.network
        self._config = network.config
        self._takes_one_token = False
        cache = DynamicCache(config=network.config)
        own = stage.cut.layers or range(len(cache.layers))
        self._layers = cache.layers[own.start : own.stop]
        cache.layers = [
            layer if index in own else self._stand_in(layer, is_first=index == 0)
            for index, layer in enumerate(cache.layers)
        ]
        known = inspect.signature(network.forward).parameters
        name = next((n for n in ("cache", "cache_params") if n in known), "past_key_values")
        self._options: dict[str, Any] = {
            "use_cache": True,
            name: cache,
        }
        if stage.cut.is_last and "logits_to_keep" in known:
            self._options["logits_to_keep"] = 1

    def _stand_in(self, other: Any, *, is_first: bool) -> Any:
        """Return what fills the slot of another stage's layer, which would always report length 0.

        Layers write under their index in the whole model, but positions are read from the first
        slot, and masks from the first of each kind.
        """
        from transformers.cache_utils import CacheLayerMixin

        alike = (layer for layer in self._layers if type(layer) is type(other))
        attending = (layer for layer in self._layers if isinstance(layer, CacheLayerMixin))
        return next(
            chain(alike, attending if is_first or isinstance(other, CacheLayerMixin) else ()), other
        )

    @property
    def nbytes(self) -> int:
        held = (getattr(layer, name, None) for layer in self._layers for name in _STATES)
        return sum(
            tensor.nbytes for tensor in tree_leaves(list(held)) if isinstance(tensor, Tensor)
        )

    @cached_property
    def can_rewind(self) -> bool:
        return can_rewind(self._config)

    def rewind(self, count: int) -> None:
        """Remove the last tokens. Sliding windows keep those that were fed since the previous call."""
        for layer in self._layers:
            if getattr(layer, "is_sliding", False):
                layer.activate_past_recording()
            if count and getattr(layer, "is_initialized", False):
                layer.crop(-count)

    def feed(self, stage: CausalLm, x: Tensor) -> Tensor:
        """Like the stage's `forward` for the next tokens; logits may be those of the last one only."""
        network: Any = stage.network
        if self._takes_one_token and x.size(1) > 1:
            return torch.cat([self.feed(stage, token) for token in torch.split(x, 1, dim=1)], dim=1)
        self._takes_one_token = network.config.model_type in ONE_AT_A_TIME
        inputs = {"input_ids": x.long()} if stage.cut.is_first else {"inputs_embeds": x}
        if stage.cut.is_last:
            return cast("Tensor", network(**inputs, **self._options).logits)
        return cast("Tensor", network.base_model(**inputs, **self._options).last_hidden_state)

    def feed_each(self, stage: CausalLm, x: Tensor) -> Tensor:
        """Like `feed`, which from now on returns the logits after every token."""
        self._options.pop("logits_to_keep", None)
        return self.feed(stage, x)

    @property
    def is_plain(self) -> bool:
        """Whether every layer has the keys and values of all tokens, and nothing else."""
        from transformers.cache_utils import DynamicLayer

        return all(type(layer) is DynamicLayer for layer in self._layers)

    @classmethod
    def feed_together(cls, stage: CausalLm, caches: Sequence[DecoderCache], x: Tensor) -> Tensor:
        """Feed a token (B, 1, ...) to each of B plain caches, through a padded copy of them."""
        joint = cls(stage)
        layers: list[Any] = list(zip(joint._layers, *(c._layers for c in caches), strict=True))
        lengths = [layer.get_seq_length() for layer in layers[0][1:]]
        width = max(lengths)
        for layer, *rows in layers:
            layer.update(
                _padded([row.keys for row in rows], width),
                _padded([row.values for row in rows], width),
            )
        positions = torch.tensor(lengths, device=x.device)[:, None]
        mask = torch.arange(width + 1, device=x.device) >= width - positions
        joint._options |= {"position_ids": positions, "attention_mask": mask.long()}
        y = joint.feed(stage, x)
        for layer, *rows in layers:
            for row, keys, values in zip(rows, layer.keys, layer.values, strict=True):
                row.update(keys[None, :, -1:], values[None, :, -1:])
        return y


def _padded(states: Sequence[Tensor], width: int) -> Tensor:
    """Join states (1, heads, tokens, size), with zeros before the shorter ones."""
    return torch.cat([F.pad(state, (0, 0, width - state.size(2), 0)) for state in states])


def cached_context(config: Any) -> int:
    """Return how many tokens a cache may hold."""
    return rotary_switch(config) or context_of(config)


def can_rewind(config: Any) -> bool:
    """Tell whether a model's cache has only keys and values for each token."""
    from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, DynamicCache
    from transformers.cache_utils import DummyLayer, DynamicLayer, DynamicSlidingWindowLayer

    model = MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), None)
    if model and not model._supports_default_dynamic_cache():
        return False
    plain = DynamicLayer, DynamicSlidingWindowLayer, DummyLayer
    return all(type(layer) in plain for layer in DynamicCache(config=config).layers)

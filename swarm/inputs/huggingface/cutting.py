"""Splits any causal language model between its decoder layers.

The model's classes are unchanged: a stage keeps some of the layers and takes activations in place of
embeddings. Equivalence with the whole model is tested on a tiny copy that keeps all layers, and all
settings except sizes.
"""

from __future__ import annotations

import copy
import functools
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

import torch
from torch import Tensor, nn

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.causal_lm import (
    CausalLm,
    bare,
    build_whole,
    count_parameters,
    open_weights,
    skeleton,
)
from murmura.swarm.inputs.huggingface.decoding import DecoderCache
from murmura.swarm.inputs.huggingface.drawn import initialize, redraw
from murmura.swarm.inputs.huggingface.tiny import TINY_VOCABULARY, tiny_config
from murmura.swarm.inputs.huggingface.weight_cache import WeightCache
from murmura.swarm.inputs.huggingface.weights import fill
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.model_files.folder import has_weights
from murmura.swarm.inputs.model_files.offline import offline
from murmura.swarm.inputs.models.cut import Cut, cut_of

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

_TINY_TOKENS: Final = 12
_STAGES: Final = 3
_PARAMETERS_MAX: Final = 25_000_000
"""For the tiny copy. Its trial takes about 20 bytes per parameter."""
_WHOLE_MODES: Final = "(collective and gossip train it whole)"
_ACROSS_LAYERS: Final = {
    "num_kv_shared_layers": "reuse the keys and values of earlier layers",
    "hidden_size_per_layer_input": "each read their own embedding of the tokens",
}
"""Settings with which a layer needs more than the activations of the one before it."""
_TOLERANCE: Final = 1e-4
"""Relative to the largest value. A correct split differs only by rounding from summation order."""


class _Nothing(nn.Identity):
    """Adds nothing to activations, in place of an embedding."""

    def forward(self, positions: Tensor) -> Tensor:
        return torch.zeros((), device=positions.device)


def cut_network(network: nn.Module, cut: Cut) -> CausalLm:
    """Reduce a whole model to one stage, keeping its parameter names. Raises DataError."""
    base = cast("Any", getattr(network, str(network.base_model_prefix), network))
    count = base.config.num_hidden_layers
    layers = {
        name: child
        for name, child in base.named_children()
        if isinstance(child, nn.ModuleList) and len(child) == count
    }
    if len(layers) != 1:
        raise DataError(
            f"a pipeline cannot split {type(network).__name__}, which does not keep its layers in one list {_WHOLE_MODES}"
        )
    ((name, whole),) = layers.items()
    kept = nn.ModuleList()
    for index in cut.layers:
        kept.add_module(str(index), whole[index])
    setattr(base, name, kept)
    base.config = copy.deepcopy(base.config)
    base.config.num_hidden_layers = len(cut.layers)
    if getattr(base.config, "layer_types", None) and not _is_derived(base.config, "layer_types"):
        base.config.layer_types = base.config.layer_types[cut.layers.start : cut.layers.stop]
    if not cut.is_first:
        base.set_input_embeddings(None)
        if hasattr(base, "embedding_multiplier"):  # Granite would scale the activations again
            base.embedding_multiplier = 1.0
        for child, module in list(base.named_children()):
            if isinstance(module, nn.Embedding):  # positions, already added by the first stage
                setattr(base, child, _Nothing())
    if not cut.is_last:
        for child, _ in list(base.named_children()):
            if "norm" in child or child == "ln_f":
                setattr(base, child, nn.Identity())
        cast("Any", network).set_output_embeddings(nn.Identity())
    return CausalLm(network, cut)


def _is_derived(config: PreTrainedConfig, key: str) -> bool:
    found = getattr(type(config), config.attribute_map.get(key, key), None)
    return isinstance(found, property) and found.fset is None


@offline()
def build_cut(
    folder: Path, cut: Cut, *, seed: int, files: int = 2, frozen_bits: int | None = None
) -> CausalLm:
    """Build one stage like `build_whole`, without the other stages' weights. Raises DataError."""
    check_cut(folder)
    config = open_config(folder, tied=False)
    stage = cut_network(skeleton(config), cut).train()
    if has_weights(folder, files):
        weights = open_weights(folder, files, stage.network, partial=True)
        fill(stage.network, weights, frozen_bits, cache=WeightCache.of(folder, len(cut.layers)))
        return stage
    other = cut_network(skeleton(config), cut)
    if initialize(stage.network, 0) and initialize(other.network, 1):
        redraw(stage, other, config, seed)
        return stage
    # This architecture sets some parameters in its constructor.
    return cut_network(build_whole(folder, seed=seed, tied=False, files=files).network, cut).train()


@functools.lru_cache(maxsize=8)
@offline()
def check_cut(folder: Path) -> None:
    """Check a tiny copy's split, forward and backward. Raises DataError naming the model."""
    config = open_config(folder, tied=False)
    kind = config.model_type
    for key, feature in _ACROSS_LAYERS.items():
        if getattr(config, key, 0):
            raise DataError(
                f"a pipeline cannot split this {kind!r} model, whose layers {feature} {_WHOLE_MODES}"
            )
    try:
        difference = _difference(_tiny(config))
    except DataError:
        raise
    except Exception as error:  # an architecture may fail in any way when it is cut
        raise DataError(
            f"a pipeline cannot split a model of type {kind!r}: {type(error).__name__}: {str(error)[:200]}"
        ) from error
    if not difference <= _TOLERANCE:  # true of NaN as well
        raise DataError(
            f"a pipeline cannot split a model of type {kind!r} with this config: the stages'"
            f" output differs from the whole model's {_WHOLE_MODES}"
        )


@functools.lru_cache(maxsize=8)
@offline()
def check_cached(folder: Path) -> None:
    """Compare cached decoding in the stages of a tiny copy with the whole. Raises DataError."""
    config = open_config(folder, tied=False)
    problem = f"the stages of a {config.model_type!r} model cannot use a KV cache"
    try:
        difference = _cached_difference(_tiny(config))
    except Exception as error:  # as in `check_cut`
        raise DataError(f"{problem}: {type(error).__name__}: {str(error)[:200]}") from error
    if not difference <= _TOLERANCE:
        raise DataError(f"{problem}: their logits differ from the whole model's")


@functools.lru_cache(maxsize=8)
@offline()
def decodes_together(folder: Path) -> bool:
    """Tell whether `DecoderCache.feed_together` is right for the stages of a tiny copy."""
    try:
        return _joint_difference(_tiny(open_config(folder, tied=False))) <= _TOLERANCE
    except Exception:  # noqa: BLE001 - as in `check_cut`
        return False


def _tiny(config: PreTrainedConfig) -> PreTrainedConfig:
    tiny = tiny_config(config, layers=max(_STAGES, config.num_hidden_layers))
    if (count := count_parameters(tiny)) > _PARAMETERS_MAX:
        raise DataError(
            f"a pipeline cannot test its split of this {config.model_type!r} model, whose smallest"
            f" copy has {count:,} parameters {_WHOLE_MODES}"
        )
    return tiny


def _trial(config: PreTrainedConfig) -> tuple[CausalLm, list[CausalLm], Tensor]:
    """Return a model, its stages, and tokens to compare them on."""
    whole = CausalLm(bare(config)).train()
    count = config.num_hidden_layers
    cuts = [cut_of(layers=count, stages=_STAGES, stage=stage) for stage in range(_STAGES)]
    stages = [cut_network(copy.deepcopy(whole.network), cut).train() for cut in cuts]
    generator = torch.Generator().manual_seed(0)
    tokens = torch.randint(3, TINY_VOCABULARY, (2, _TINY_TOKENS + 1), generator=generator)
    return whole, stages, tokens


@torch.no_grad()
def _cached_difference(config: PreTrainedConfig) -> float:
    whole, stages, tokens = _trial(config)
    caches = [DecoderCache(stage) for stage in stages]
    half = _TINY_TOKENS // 2
    for chunk in tokens[:, :half], tokens[:, half:-1], tokens[:, -1:]:
        x = chunk
        for stage, cache in zip(stages, caches, strict=True):
            x = cache.feed(stage, x)
    wanted = whole(tokens)[:, -1]
    return float((x[:, -1] - wanted).abs().max() / wanted.abs().max())


@torch.no_grad()
def _joint_difference(config: PreTrainedConfig) -> float:
    whole, stages, tokens = _trial(config)
    rows = tokens[:1], tokens[1:, : _TINY_TOKENS // 2]
    prompts = [row[:, :-1] for row in rows]
    x = torch.cat([row[:, -1:] for row in rows])
    for stage in stages:
        caches = [DecoderCache(stage) for _ in rows]
        if not caches[0].is_plain:
            return float("nan")
        prompts = [cache.feed(stage, each) for cache, each in zip(caches, prompts, strict=True)]
        x = DecoderCache.feed_together(stage, caches, x)
    wanted = torch.cat([whole(row)[:, -1:] for row in rows])
    return float((x - wanted).abs().max() / wanted.abs().max())


def _difference(config: PreTrainedConfig) -> float:
    """Return the output and gradient error of a three-stage split, relative to the largest value."""
    whole, stages, tokens = _trial(config)
    x = tokens[:, :-1]
    targets = tokens[:, 1:]
    wanted = _trained(whole, [whole], x, targets)
    found = _trained(stages[-1], stages, x, targets)
    if wanted.keys() != found.keys():
        return float("nan")
    return max(
        float((found[name] - tensor).abs().max() / tensor.abs().max().clamp_min(1e-12))
        for name, tensor in wanted.items()
    )


def _trained(
    last: CausalLm, stages: list[CausalLm], x: Tensor, targets: Tensor
) -> dict[str, Tensor]:
    """Return the loss and the gradient of each parameter."""
    for stage in stages[:-1]:
        x = stage(x)
    losses = last.loss(x, targets)
    named = {name: p for stage in stages for name, p in stage.named_parameters()}
    gradients = torch.autograd.grad(losses.sum(), list(named.values()), allow_unused=True)
    found = zip(named, gradients, strict=True)
    return {name: g for name, g in found if g is not None} | {"": losses.detach()}

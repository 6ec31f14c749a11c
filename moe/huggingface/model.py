"""Builds the trunk of a `qwen3_moe` model, and single experts. Neither allocates the other."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.protocols.moe.settings import layer_of
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.run import HuggingFaceSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.attention import bound_attention
from murmura.swarm.inputs.huggingface.causal_lm import PREFIX, CausalLm, open_weights, skeleton
from murmura.swarm.inputs.huggingface.drawn import deviation_of
from murmura.swarm.inputs.huggingface.mixture import Balance, has_dense_layers
from murmura.swarm.inputs.huggingface.stored import StoredTensors, reading
from murmura.swarm.inputs.huggingface.weights import fill
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.model_files.folder import has_weights, weight_files
from murmura.swarm.inputs.models.footprint import UNTUNED_BITS
from murmura.swarm.inputs.models.initial import fill_uniform
from murmura.swarm.runtime.hosting.progress import advance

MATRICES: Final = {"gate_up_proj": ("gate_proj", "up_proj"), "down_proj": ("down_proj",)}
"""An expert's parameters, each with the published matrices that it joins."""


def experts_path(layer: int) -> str:
    """Return the name of a layer's experts in the library's model."""
    return f"model.layers.{layer}.mlp.experts"


class GatedExpert(nn.Module):
    """One slice of the library's stacked experts."""

    is_expert = True
    """For `optimizer.expert_scale`."""
    is_plain = True
    """Clear it when wrapping `forward`, which grouped products bypass."""
    gate_up_proj: Tensor
    down_proj: Tensor

    def __init__(self, matrices: Mapping[str, Tensor]) -> None:
        super().__init__()
        # While any thread builds a `skeleton`, registering a parameter moves it to the meta device.
        self._parameters.update({name: nn.Parameter(matrix) for name, matrix in matrices.items()})

    def forward(self, x: Tensor) -> Tensor:
        gate, up = F.linear(x, self.gate_up_proj).chunk(2, dim=-1)
        return F.linear(F.silu(gate) * up, self.down_proj)


class ExpertSource:
    """The initial experts, from a model's files or from the seed. Raises DataError."""

    def __init__(self, model: HuggingFaceSpec, seed: int) -> None:
        self._folder = Path(model.folder).expanduser()
        self._seed = seed
        config = open_config(self._folder)
        _check_architecture(config)
        self._deviation = deviation_of(config)
        hidden = config.moe_intermediate_size
        self._shapes = {
            "gate_up_proj": (2 * hidden, model.width),
            "down_proj": (model.width, hidden),
        }
        with reading(self._folder):
            self._stored = StoredTensors(weight_files(self._folder, model.files))
        if self._stored.entries:
            for layer, index in itertools.product(range(model.layers), range(config.num_experts)):
                self._check_stored(f"{experts_path(layer)}.{index}")

    def build(self, uid: ExpertUID) -> GatedExpert:
        return self.build_at(layer_of(uid), uid.place[0])

    def build_at(self, layer: int, index: int) -> GatedExpert:
        path = f"{experts_path(layer)}.{index}"
        return GatedExpert({name: self._matrix(path, name) for name in MATRICES})

    def _matrix(self, path: str, name: str) -> Tensor:
        if self._stored.entries:
            return torch.cat([self._stored.read(key) for key in _keys(path, name)]).float()
        matrix = torch.empty(self._shapes[name])
        fill_uniform(matrix, name=f"{path}.{name}", deviation=self._deviation, seed=self._seed)
        return matrix

    def _check_stored(self, path: str) -> None:
        for name, (rows, columns) in self._shapes.items():
            shape = [rows // len(MATRICES[name]), columns]
            for key in _keys(path, name):
                if (entry := self._stored.entries.get(key)) is None or list(entry.shape) != shape:
                    raise DataError(
                        f"the weights in {self._folder} lack {key} of shape {shape}: mode moe reads"
                        " each expert by itself, from the layout that save_pretrained writes"
                    )


def _keys(path: str, name: str) -> list[str]:
    return [f"{path}.{published}.weight" for published in MATRICES[name]]


def _check_architecture(config: Any) -> None:
    if config.model_type != "qwen3_moe":
        problem = f"this model is of type {config.model_type!r}"
    elif has_dense_layers(config):
        problem = "some layers of this model have none"
    elif config.hidden_act != "silu":
        problem = f"those of this model use {config.hidden_act!r} instead of SiLU"
    else:
        return
    raise DataError(
        f"mode moe distributes the experts of qwen3_moe models, but {problem}: use another mode"
    )


def build_trunk(model: HuggingFaceSpec, seed: int, experts: Callable[[int], nn.Module]) -> CausalLm:
    """Build the model with `experts(layer)` in place of each layer's experts. Raises DataError."""
    trunk = _load(model, seed, experts, None)
    trunk.balance = Balance.of(model)
    trunk.load_untuned = lambda: _load(
        model, seed, partial(_UntunedLayer, ExpertSource(model, seed)), UNTUNED_BITS
    )
    return trunk


def _load(
    model: HuggingFaceSpec, seed: int, experts: Callable[[int], nn.Module], bits: int | None
) -> CausalLm:
    folder = Path(model.folder).expanduser()
    network = skeleton(open_config(folder, tied=model.tied))
    for layer in range(model.layers):
        network.set_submodule(experts_path(layer), experts(layer))
    if has_weights(folder, model.files):
        fill(network, open_weights(folder, model.files, network), bits)
    else:
        fill(network, _Initial(network, seed), bits)
    bound_attention(network)
    return CausalLm(network).train()


class _UntunedLayer(nn.Module):
    """A layer's initial experts, which are read one at a time and not kept."""

    def __init__(self, source: ExpertSource, index: int) -> None:
        super().__init__()
        self._source = source
        self._index = index

    def forward(self, x: Tensor, choices: Tensor, weights: Tensor) -> Tensor:
        y = torch.zeros_like(x)
        for chosen in sorted(set(choices.flatten().tolist())):
            advance()
            expert = self._source.build_at(self._index, chosen).to(x.device)
            rows, ranks = (choices == chosen).nonzero(as_tuple=True)
            y.index_add_(0, rows, (expert(x[rows]) * weights[rows, ranks, None]).to(y.dtype))
        return y


@dataclass(frozen=True, slots=True)
class _Initial:
    """The weights that the trunk of a whole model gets from this seed."""

    network: Any
    seed: int

    def __getitem__(self, name: str) -> Tensor:
        weight = torch.empty(self.network.get_parameter(name).shape)
        if weight.dim() == 1:
            return weight.fill_(0.0 if name.endswith(".bias") else 1.0)
        deviation = deviation_of(self.network.config)
        fill_uniform(weight, name=PREFIX + name, deviation=deviation, seed=self.seed)
        return weight

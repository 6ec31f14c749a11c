"""Loads a model for inference, in no more memory than its frozen weights take in training."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.attention import bound_attention
from murmura.swarm.inputs.huggingface.causal_lm import (
    CausalLm,
    build_whole,
    count_nf4,
    outline,
    stored_config,
)
from murmura.swarm.inputs.huggingface.frozen import FrozenWeight, freeze, widened
from murmura.swarm.inputs.huggingface.narrow_products import base_layers
from murmura.swarm.inputs.huggingface.streaming import layer_matrices
from murmura.swarm.inputs.huggingface.weights import bits_of
from murmura.swarm.inputs.model_files.cache_folder import mapping
from murmura.swarm.inputs.model_files.folder import weight_files
from murmura.swarm.inputs.models.footprint import FROZEN_BITS, NF4_BITS
from murmura.swarm.inputs.models.residency import SLOTS, layer_source
from murmura.swarm.runtime.hosting.device import (
    device_of,
    find_device,
    free_bytes,
    tensor_core_dtype,
)
from murmura.swarm.runtime.hosting.errors import DeviceError
from murmura.swarm.runtime.system.readings import total_memory_bytes

log = logging.getLogger(__name__)

_WIDENED_BYTES_MAX: Final = 2 << 30
_WIDENED_SHARE_MAX: Final = 0.25
_HEADROOM: Final = 1.1
"""For activations and the cache of a short conversation."""
_STREAMED_SHARE_MAX: Final = 0.8
"""What the weights of a streamed model take of its device. The rest also holds widened weights."""


class ModelTooLargeError(DeviceError):
    """The message says what would fit."""


@dataclass(frozen=True, slots=True)
class Target:
    """Where a model may be loaded."""

    device: str
    """A `--device` setting."""
    host_bytes: int = field(default_factory=total_memory_bytes)
    is_strict: bool = False
    """Neither stream a model that is too large for its device, nor move it to the CPU."""


def load_whole(
    folder: Path, target: Target, *, bits: int = 32, tied: bool | None = None, files: int = 2
) -> CausalLm:
    """Move each weight to the device as it is read. Raises DataError, DeviceError.

    Weights keep their stored type, or at most `bits` bits. Those of a small model are then widened
    to float32, which gives the same results sooner. A model that is too large is streamed.
    """
    network = outline(stored_config(folder, tied=tied, files=files))
    wide_bytes = _weight_bytes(network, 32)
    stored_bytes = sum(file.stat().st_size for file in weight_files(folder, files))
    stored_bits = 16 if 0 < stored_bytes < 0.9 * wide_bytes else 32
    kept_bits, nf4_parameters = min(bits, stored_bits), count_nf4(folder, files)
    build = partial(build_whole, folder, seed=0, tied=tied, files=files, frozen_bits=bits)
    placement = _choose_placement(network, kept_bits, nf4_parameters, target)
    if placement.streamed_layers:
        return _load_streamed(folder, build, placement)
    device = placement.device
    is_small = wide_bytes <= min(_WIDENED_BYTES_MAX, _WIDENED_SHARE_MAX * placement.room_bytes)

    def place(weight: Tensor) -> Tensor:
        return (widened(weight) if is_small else weight).to(device)

    module = build(place=place)
    bound_attention(module.network)
    return module.to(device).eval()


class _Placement(NamedTuple):
    device: str
    room_bytes: int
    streamed_layers: int = 0
    """Those that the device cannot hold, with the two that make room for them."""
    is_mapped: bool = False
    """The host cannot hold the whole model either."""


def _choose_placement(network: Any, bits: int, nf4_parameters: int, target: Target) -> _Placement:
    """Prefer a resident model, then a streamed one, then the CPU. Raises ModelTooLargeError."""
    device = find_device(target.device)
    room = target.host_bytes if device == "cpu" else free_bytes(device)
    size = _weight_bytes(network, bits, nf4_parameters)
    need = _HEADROOM * size
    if need <= room:
        return _Placement(device, room)
    fits_host = need <= target.host_bytes
    if bits <= 16 and not target.is_strict:
        layers, streamed_bytes = _layers_to_stream(network, size, room)
        if layers and (device == "cpu" or _HEADROOM * streamed_bytes <= target.host_bytes):
            return _Placement(device, room, layers, is_mapped=not fits_host)
    place = "this machine" if device == "cpu" else device
    precision = "NF4" if nf4_parameters else f"{bits}-bit"
    problem = (
        f"the model needs {_size(need)} with {precision} weights, and {place} has {_size(room)}"
    )
    if fits_host and target.device == "auto" and not target.is_strict:
        log.warning("using the CPU: %s", problem)
        return _Placement("cpu", target.host_bytes)
    remedies = ["it fits with --device cpu"] if fits_host else []
    if bits == 32 and need / 2 <= room:
        remedies.append(
            "`murmura export PATH --dtype bfloat16` writes a whole model at half the size"
        )
    if (quantized := _HEADROOM * _weight_bytes(network, 4, nf4_parameters)) <= room:
        remedies.append(
            f"4-bit weights would take {_size(quantized)}: use the adapters of a QLoRA run, or"
            " quantize a GGUF export with llama.cpp"
        )
    remedies = remedies or ["use a larger machine, or the stages of a running pipeline"]
    raise ModelTooLargeError("; ".join((problem, *remedies)))


def _layers_to_stream(network: Any, size: float, room: int) -> tuple[int, float]:
    """Return how many layers must wait outside `room`, and their bytes; 0 if no number is enough."""
    counts = [sum(map(Tensor.numel, layer)) for layer in layer_matrices(network)]
    other_bytes = 2 * (sum(map(Tensor.numel, network.parameters())) - sum(counts))
    if not counts or other_bytes >= size:
        return 0, 0.0
    layer_bytes = (size - other_bytes) / len(counts)
    resident = int((_STREAMED_SHARE_MAX * room - other_bytes) // layer_bytes) - SLOTS
    layers = len(counts) - resident if resident >= 0 else 0
    return layers, layers * layer_bytes


def _load_streamed(folder: Path, build: Callable[[], CausalLm], placement: _Placement) -> CausalLm:
    device, layers = torch.device(placement.device), placement.streamed_layers
    log.warning(
        "the model is too large to stay loaded, so each token waits for layers from %s; for"
        " everyday use, `murmura export PATH.gguf` and llama.cpp are faster",
        layer_source(on_gpu=device.type != "cpu"),
    )
    try:
        with mapping(str(folder), layers, 0 if placement.is_mapped else None):
            module = build()
    except OSError as error:
        raise DataError(f"cannot store the model's layers: {error}") from error
    bound_attention(module.network)
    module.stream(device, layers)
    return module.to(device).eval()


def prepare_inference(module: CausalLm) -> CausalLm:
    """Adapt a loaded model to its GPU, if it has one. Its adapters must be merged or added already."""
    device = device_of(module)
    if device.type == "cpu":
        return module
    if tensor_core_dtype(device) == torch.bfloat16:
        for layer in base_layers(module.network):
            if not isinstance(layer.weight, FrozenWeight):  # autocast would round it for each token
                layer.weight = nn.Parameter(freeze(layer.weight.detach(), 16), requires_grad=False)
    module.fuse()
    module.adapt_to_gpu(lambda: True)
    return module


def _weight_bytes(network: Any, bits: int, nf4_parameters: int = 0) -> float:
    named = network.named_parameters()
    total = sum(p.numel() * FROZEN_BITS[bits_of(network, name, bits)] for name, p in named)
    return float(total + nf4_parameters * (NF4_BITS - FROZEN_BITS[bits])) / 8


def _size(count: float) -> str:
    return f"{count / 2**30:.1f} GB" if count >= 2**30 else f"{count / 2**20:.0f} MB"

"""Keeps frozen layers outside the memory that computes with them, and fetches each ahead of its use.

On a GPU, the weights of a streamed layer are fixed views of one of two buffers, which a thread fills
from the host. On a CPU they are a mapped file, of which two layers are resident.

A weight asks for its layer whenever its values are read, so the order of the layers only predicts
the next one. Results are the same in any pass, with or without recomputation.

FSDP2 and accelerate offload layers too, but neither serves. The first flattens parameters to one
floating-point type, and the second has no backward pass.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final, Protocol, TypeAlias

import torch
from torch import Tensor, nn

from murmura.swarm.inputs.huggingface.frozen import FrozenWeight
from murmura.swarm.inputs.huggingface.mixture import expert_weights
from murmura.swarm.inputs.models.residency import SLOTS
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.device import Uploader

_ALIGNMENT_BYTES: Final = 512
"""That of CUDA's allocator, so that a product selects the same kernel as for a resident weight."""

Layer: TypeAlias = list[FrozenWeight]


def layer_matrices(network: nn.Module) -> list[list[Tensor]]:
    """Return what may be streamed of each decoder layer: only its experts, if it has any."""
    from transformers.modeling_layers import GradientCheckpointingLayer

    layers = (each for each in network.modules() if isinstance(each, GradientCheckpointingLayer))
    return [
        expert_weights(each) or [p for p in each.parameters() if p.dim() > 1] for each in layers
    ]


def _frozen_layers(network: nn.Module) -> list[Layer]:
    layers = ([w for w in each if isinstance(w, FrozenWeight)] for each in layer_matrices(network))
    return [layer for layer in layers if layer]


def stream_to(network: nn.Module, device: torch.device, count: int) -> int:
    """Stream this many layers of a network that is still on the host. The caller moves the rest.

    Resident layers lie evenly between them, so that their time hides the bus too. Returns the
    number of streamed layers.
    """
    layers = _frozen_layers(network)
    count = min(count, len(layers))
    chosen = [layers[index * len(layers) // count] for index in range(count)]
    if chosen:
        _stream(network, chosen, _Buffers(chosen, device))
    return count


def stream_mapped(network: nn.Module) -> int:
    """Stream the mapped layers of a network that computes on the CPU, and return their number."""
    layers = _frozen_layers(network)
    if mapped := [layer for layer in layers if spool.is_mapped(layer[0].stored)]:
        _stream(network, mapped, _Pages(mapped))
    return len(mapped)


class _Slots(Protocol):
    """Layer `n` uses slot `n % SLOTS`."""

    def views(self, layer: int) -> list[Tensor]:
        """Return the tensors to compute with, in the order of `_tensors`."""

    def filler(self, layer: int, evicted: int | None) -> Callable[[], None]:
        """Return the work that brings a layer into its slot, for another thread."""


class _Buffers:
    def __init__(self, layers: Sequence[Layer], device: torch.device) -> None:
        self._sources = [_tensors(layer) for layer in layers]
        size = max(sum(map(_aligned_bytes, tensors)) for tensors in self._sources)
        slots = [torch.empty(size, dtype=torch.uint8, device=device) for _ in range(SLOTS)]
        self._views = [
            list(_carved(slots[n % SLOTS], each)) for n, each in enumerate(self._sources)
        ]
        self._uploader = Uploader(device)

    def views(self, layer: int) -> list[Tensor]:
        return self._views[layer]

    def filler(self, layer: int, evicted: int | None) -> Callable[[], None]:
        return self._uploader.prepare(self._views[layer], self._sources[layer])


class _Pages:
    def __init__(self, layers: Sequence[Layer]) -> None:
        self._tensors = [_tensors(layer) for layer in layers]

    def views(self, layer: int) -> list[Tensor]:
        return self._tensors[layer]

    def filler(self, layer: int, evicted: int | None) -> Callable[[], None]:
        def fill() -> None:
            for tensor in [] if evicted is None else self._tensors[evicted]:
                spool.release(tensor)
            for tensor in self._tensors[layer]:
                tensor.view(-1).view(torch.uint8)[:: mmap.PAGESIZE].numpy().max()

        return fill


class _Streamer:
    """Follows the passes through the layers, which go up in a forward pass and down in a backward one."""

    def __init__(self, slots: _Slots, count: int) -> None:
        self._slots = slots
        self._count = count
        self._current: int | None = None
        self._held: dict[int, tuple[int, Future[None]]] = {}
        """By slot: its layer, and the work that brings it."""
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="layers")

    def require(self, layer: int) -> None:
        if layer == self._current:
            return
        previous, self._current = self._current, None
        try:
            self._fetch(layer).result()
        except BaseException:
            self._held.pop(layer % SLOTS, None)
            raise
        self._current = layer
        following = layer - 1 if previous == layer + 1 else layer + 1
        if 0 <= following < self._count:
            self._fetch(following)

    def _fetch(self, layer: int) -> Future[None]:
        held, arrival = self._held.get(layer % SLOTS, (None, None))
        if arrival is None or held != layer:
            arrival = self._thread.submit(self._slots.filler(layer, held))
            self._held[layer % SLOTS] = layer, arrival
        return arrival


@dataclass(frozen=True, slots=True)
class _Source:
    """The `frozen.Source` of one weight."""

    streamer: _Streamer
    layer: int
    tensors: list[Tensor]
    device: torch.device

    def require(self) -> None:
        self.streamer.require(self.layer)

    def gather(self, indices: Tensor) -> list[Tensor]:
        found = [tensor[indices.cpu()].to(self.device) for tensor in self.tensors]
        if self.device.type == "cpu":
            for tensor in self.tensors:
                spool.release(tensor)
        return found


def _stream(network: nn.Module, layers: Sequence[Layer], slots: _Slots) -> None:
    streamer = _Streamer(slots, len(layers))
    streamed: dict[Tensor, nn.Parameter] = {}
    for index, layer in enumerate(layers):
        views = iter(slots.views(index))
        for weight in layer:
            stored, scales = next(views), None if weight.scales is None else next(views)
            source = _Source(streamer, index, _tensors([weight]), stored.device)
            moved = FrozenWeight(stored, scales, weight.dtype, weight.transposed, source)
            streamed[weight] = nn.Parameter(moved, requires_grad=False)
    for owner in network.modules():
        for name, parameter in list(owner.named_parameters(recurse=False)):
            if parameter in streamed:
                setattr(owner, name, streamed[parameter])


def _tensors(layer: Layer) -> list[Tensor]:
    return [each for weight in layer for each in (weight.stored, weight.scales) if each is not None]


def _carved(slot: Tensor, tensors: Sequence[Tensor]) -> Iterator[Tensor]:
    """Yield a part of a slot's bytes in the form of each tensor."""
    start = 0
    for tensor in tensors:
        yield slot[start : start + tensor.nbytes].view(tensor.dtype).view(tensor.shape)
        start += _aligned_bytes(tensor)


def _aligned_bytes(tensor: Tensor) -> int:
    return tensor.nbytes + -tensor.nbytes % _ALIGNMENT_BYTES

"""A stage's parameters as one contiguous vector with named views.

Averaging, checkpointing and optimizer steps then work on slices, without copies. The order depends
only on names: decayed parameters first, so weight decay is one slice, and sorted within each group.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor, nn

from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.runtime.hosting.schedule import is_decayed

SPAN_ELEMENTS: Final = 1 << 20


def spans(elements: int, size: int | None = None) -> Iterator[slice]:
    """Divide a vector into spans, so that temporaries stay small and long loops report progress."""
    size = size or SPAN_ELEMENTS
    for start in range(0, elements, size):
        advance()
        yield slice(start, min(elements, start + size))


def zeros_like(vector: Tensor, dtype: torch.dtype | None = None) -> Tensor:
    """Like torch's, but reports progress: touching gigabytes of new memory takes seconds."""
    zeros = spool.empty_like(vector, dtype)
    if not zeros.is_cpu:
        return zeros.zero_()
    for span in spans(len(zeros)):
        spool.release(zeros[span].zero_())
    return zeros


@dataclass(frozen=True, slots=True)
class Piece:
    """The position of one parameter in the vector."""

    name: str
    shape: tuple[int, ...]
    start: int
    end: int


class FlatLayout:
    """The order of a module's parameters in a flat vector. `keeps_order` takes that of `shapes`."""

    def __init__(self, shapes: Mapping[str, tuple[int, ...]], *, keeps_order: bool = False) -> None:
        pieces = []
        start = 0
        by_decay = sorted(shapes, key=lambda name: (not is_decayed(name, shapes[name]), name))
        for name in shapes if keeps_order else by_decay:
            end = start + math.prod(shapes[name])
            pieces.append(Piece(name, shapes[name], start, end))
            start = end
        self.pieces: tuple[Piece, ...] = tuple(pieces)
        self.elements = start
        self.decayed_elements = max(
            (piece.end for piece in pieces if is_decayed(piece.name, piece.shape)), default=0
        )

    @classmethod
    def of(cls, module: nn.Module) -> FlatLayout:
        """Return the layout of a module's trainable parameters."""
        return cls(
            {name: tuple(p.shape) for name, p in module.named_parameters() if p.requires_grad}
        )

    def views(self, vector: Tensor) -> dict[str, Tensor]:
        """Return named, shaped views of a vector (elements,)."""
        return {
            piece.name: vector[piece.start : piece.end].view(piece.shape) for piece in self.pieces
        }

    def flatten(self, tensors: Iterable[Tensor], out: Tensor) -> Tensor:
        """Copy tensors, given in the order of `pieces`, into the vector `out`."""
        return torch.cat([tensor.reshape(-1) for tensor in tensors], out=out)

    def fill(self, vector: Tensor, tensors: Mapping[str, Tensor], prefix: str = "") -> Tensor:
        """Copy named tensors into a vector (elements,), and return it. Either may be spooled."""
        for name, view in self.views(vector).items():
            spool.copy_into(view, tensors[prefix + name])
        return vector

    def adopt(self, module: nn.Module) -> Tensor:
        """Move the parameters that are laid out into one vector and return it; they become views of it."""
        parameters = {name: p for name, p in module.named_parameters() if p.requires_grad}
        first = next(iter(parameters.values()), torch.empty(0))  # a module may have none
        vector = torch.empty(self.elements, dtype=first.dtype, device=first.device)
        with torch.no_grad():
            for name, view in self.views(vector).items():
                view.copy_(parameters[name])
                parameters[name].data = view
                advance()
        return vector

"""Where the fragments of a model lie in its flat parameter vector."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import torch
from torch import Tensor

from murmura.swarm.hosting.flat import Piece


class Layout(Protocol):
    """Where parameters lie in a flat vector."""

    @property
    def pieces(self) -> tuple[Piece, ...]: ...
    @property
    def elements(self) -> int: ...


class Fragments:
    """Where the fragments lie in a flat vector.

    Args:
      names: of the tensors in each, see `protocols.collective.fragments.cut`.
    """

    def __init__(self, layout: Layout, names: Sequence[Sequence[str]]) -> None:
        places = {piece.name: (piece.start, piece.end) for piece in layout.pieces}
        self._bounds = [_joined(sorted(places[name] for name in group)) for group in names]
        self.elements = layout.elements

    def __len__(self) -> int:
        return len(self._bounds)

    def size(self, fragment: int) -> int:
        """Return how many numbers a fragment has."""
        return sum(end - start for start, end in self._bounds[fragment])

    def gather(self, vector: Tensor, fragment: int) -> Tensor:
        """Return a copy of a fragment of a vector (n,) as one vector (size,)."""
        return torch.cat([vector[start:end] for start, end in self._bounds[fragment]])

    def read(self, vector: Tensor, fragment: int) -> Tensor:
        """Return the same to look at: it shares its memory where the fragment is in one place, as a whole model is."""
        if len(self._bounds[fragment]) == 1:
            start, end = self._bounds[fragment][0]
            return vector[start:end]
        return self.gather(vector, fragment)

    def scatter(self, values: Tensor, fragment: int, out: Tensor) -> None:
        """Write a fragment (size,) to its places in a vector (n,)."""
        at = 0
        for start, end in self._bounds[fragment]:
            out[start:end] = values[at : at + end - start]
            at += end - start


def _joined(bounds: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Make neighbours one."""
    joined: list[tuple[int, int]] = []
    for start, end in bounds:
        if joined and joined[-1][1] == start:
            joined[-1] = (joined[-1][0], end)
        else:
            joined.append((start, end))
    return joined

"""Where the fragments of a model lie in its flat parameter vector."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

import torch
from torch import Tensor

from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.flat import FlatLayout

WHOLE: Final = slice(None)


class Fragments:
    """Where the fragments lie in a flat vector.

    Args:
      names: the tensors of each fragment; see `protocols.collective.fragments.cut`.
    """

    def __init__(self, layout: FlatLayout, names: Sequence[Sequence[str]]) -> None:
        places = {piece.name: (piece.start, piece.end) for piece in layout.pieces}
        self._by_name = places
        self._tensors = [sorted(places[name] for name in group) for group in names]
        self._bounds = [_joined(tensors) for tensors in self._tensors]
        self.elements = layout.elements

    def __len__(self) -> int:
        return len(self._bounds)

    def size(self, fragment: int) -> int:
        """Return the number of parameters in a fragment."""
        return sum(end - start for start, end in self._bounds[fragment])

    def tensor_sizes(self, fragment: int) -> list[int]:
        """Return the sizes of a fragment's tensors, in the order of its vector."""
        return [end - start for start, end in self._tensors[fragment]]

    def spans_of(self, fragment: int, names: Collection[str]) -> list[slice]:
        """Return the ranges of a fragment's vector that hold any of these tensors."""
        wanted = set(map(self._by_name.get, names))
        spans = []
        at = 0
        for start, end in self._tensors[fragment]:
            if (start, end) in wanted:
                spans.append(slice(at, at + end - start))
            at += end - start
        return spans

    def gather(self, vector: Tensor, fragment: int) -> Tensor:
        """Return a copy of a fragment of a vector (n,) as one vector (size,)."""
        return torch.cat([vector[start:end] for start, end in self._bounds[fragment]])

    def spans(self, fragment: int) -> list[slice]:
        """Divide a fragment into blocks of bounded size."""
        return spool.spans(self.size(fragment))

    def read(self, vector: Tensor, fragment: int, span: slice = WHOLE) -> Tensor:
        """Return a range of a fragment, read-only: it shares the vector's memory if it is contiguous there."""
        views = [vector[place] for place in self._places(fragment, span)]
        return views[0] if len(views) == 1 else torch.cat(views)

    def scatter(self, values: Tensor, fragment: int, out: Tensor, span: slice = WHOLE) -> None:
        """Write a range of a fragment to its places in a vector (n,)."""
        at = 0
        for place in self._places(fragment, span):
            out[place] = values[at : at + place.stop - place.start]
            at += place.stop - place.start
        self.release(out, fragment, span)

    def release(self, vector: Tensor | spool.Sliced, fragment: int, span: slice) -> None:
        """Drop a range of a fragment from resident memory, if the vector (n,) is spooled."""
        if isinstance(vector, Tensor):
            for place in self._places(fragment, span):
                spool.release(vector[place])

    def _places(self, fragment: int, span: slice) -> list[slice]:
        first, last, _ = span.indices(self.size(fragment))
        places = []
        for start, end in self._bounds[fragment]:
            if first < end - start and last > 0:
                places.append(slice(start + max(0, first), min(end, start + last)))
            first, last = first - (end - start), last - (end - start)
        return places or [slice(0, 0)]


def _joined(bounds: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Merge adjacent ranges."""
    joined: list[tuple[int, int]] = []
    for start, end in bounds:
        if joined and joined[-1][1] == start:
            joined[-1] = (joined[-1][0], end)
        else:
            joined.append((start, end))
    return joined

"""Parameters of two precisions, sliced like one float32 vector."""

from __future__ import annotations

import bisect
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.device import send
from murmura.swarm.runtime.hosting.flat import FlatLayout
from murmura.swarm.runtime.hosting.rounding import Rounding


class MixedVector:
    """Reading a range returns a copy on the device. Writing one rounds stochastically.

    Args:
      tensors: float32 or bfloat16, contiguous and on one device, by their names in `layout`.
    """

    dtype = torch.float32

    def __init__(
        self, layout: FlatLayout, tensors: Mapping[str, Tensor], rounding: Rounding
    ) -> None:
        self._starts = [piece.start for piece in layout.pieces]
        self._pieces = [tensors[piece.name].view(-1) for piece in layout.pieces]
        self._elements = layout.elements
        self._rounding = rounding
        self.device = self._pieces[0].device
        self.is_cpu = self._pieces[0].is_cpu

    def __len__(self) -> int:
        return self._elements

    def __getitem__(self, span: slice) -> Tensor:
        start, stop, _ = span.indices(len(self))
        values = torch.empty(stop - start, dtype=self.dtype, device=self.device)
        for stored, place in self._parts(span):
            values[place] = stored
        return values

    def __setitem__(self, span: slice, values: Tensor) -> None:
        for stored, place in self._parts(span):
            if stored.dtype == self.dtype:
                stored.copy_(values[place])
            else:
                self._rounding.write(stored, send(values[place], self.device))

    def nearest(self, values: Tensor, span: slice) -> Tensor:
        """Return the float32 values closest to these that a range can hold, on their device."""
        rounded = values.clone()
        for stored, place in self._parts(span):
            if stored.dtype != self.dtype:
                rounded[place] = values[place].to(stored.dtype)
        return rounded

    def load(self, vector: Tensor) -> None:
        """Take the values that are `nearest` to a vector (n,), which may be spooled."""
        for stored, place in self._parts(slice(None)):
            spool.copy_into(stored, vector[place])

    def _parts(self, span: slice) -> Iterator[tuple[Tensor, slice]]:
        """Yield the views that make up a range, each with its place in that range."""
        start, stop, _ = span.indices(len(self))
        index = bisect.bisect_right(self._starts, start) - 1
        at = start
        while at < stop:
            offset = self._starts[index]
            stored = self._pieces[index][at - offset : stop - offset]
            yield stored, slice(at - start, at - start + len(stored))
            at += len(stored)
            index += 1

"""AdamW with its moments stored in 8 bits, in blocks that share a scale (arXiv:2110.02861).

The code of a value is the fourth root of its ratio to the block's largest value, which keeps small values
accurate. Only exactly rounded operations are used, so pipeline replicas remain bit-identical.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import torch
import torch.nn.functional as F
from torch import Tensor

from murmura.protocols.run import AdamWSpec
from murmura.swarm.runtime.hosting.adamw import adamw_step
from murmura.swarm.runtime.hosting.device import free_bytes
from murmura.swarm.runtime.hosting.exact import sqrt
from murmura.swarm.runtime.hosting.flat import SPAN_ELEMENTS, spans, zeros_like

_BLOCK: Final = 64
_GOLDEN: Final = 0.6180339887498949
_GPU_SPAN_ELEMENTS: Final = 1 << 24
_FREE_BYTES_PER_ELEMENT: Final = 128
"""Four times the temporaries, because a step that runs out of memory cannot be repeated."""


class FlatAdamW8:
    """Keeps 2.1 bytes of state per parameter instead of 8."""

    def __init__(self, spec: AdamWSpec, parameters: Tensor, *, decayed_elements: int) -> None:
        self._spec = spec
        self._parameters = parameters
        self._decayed_elements = decayed_elements
        self._first = _Moment(parameters, signed=True)
        self._second = _Moment(parameters, signed=False)

    def vectors(self) -> Mapping[str, Tensor]:
        return {"exp_avg": self._first.codes, "exp_avg_sq": self._second.codes}

    def scalars(self) -> Mapping[str, Tensor]:
        return {"exp_avg": self._first.scales, "exp_avg_sq": self._second.scales}

    @torch.no_grad()
    def apply(self, gradient: Tensor, *, rate: float, step: int) -> None:
        # With rounding to nearest, a moment that decays by less than half a code never changes.
        dither = (0.5 + step * _GOLDEN) % 1.0
        for span in spans(len(gradient), None if gradient.is_cpu else _gpu_span(gradient.device)):
            first, second = self._first.read(span), self._second.read(span).square_()
            adamw_step(
                self._spec,
                self._parameters[span],
                gradient[span],
                first,
                second,
                decayed=self._decayed_elements - span.start,
                rate=rate,
                step=step,
            )
            self._first.write(span, first, dither)
            self._second.write(span, sqrt(second), dither)


def _gpu_span(device: torch.device) -> int:
    """Return the elements to update at once. A span takes 70 kernels, whatever its size."""
    fitting = free_bytes(device) // _FREE_BYTES_PER_ELEMENT // _BLOCK * _BLOCK
    return max(SPAN_ELEMENTS, min(fitting, _GPU_SPAN_ELEMENTS))


def decode_moment(codes: Tensor, scales: Tensor) -> Tensor:
    """Return a stored moment (n,) as plain AdamW keeps it."""
    is_first = codes.dtype == torch.int8
    moment = _Moment(scales.new_empty(len(codes)), signed=is_first)
    moment.codes = codes
    moment.scales = scales
    values = moment.read(slice(0, len(codes)))
    return values if is_first else values.square_()


def encode_moment(values: Tensor, *, is_first: bool) -> tuple[Tensor, Tensor]:
    """Return the codes and the scales of one of plain AdamW's two moments (n,)."""
    moment = _Moment(values, signed=is_first)
    moment.write(slice(0, len(values)), values if is_first else sqrt(values), dither=0.5)
    return moment.codes, moment.scales


class _Moment:
    """A quantized vector. Unsigned values are divisors, so they are never rounded to zero."""

    def __init__(self, like: Tensor, *, signed: bool) -> None:
        self.codes = zeros_like(like, dtype=torch.int8 if signed else torch.uint8)
        self.scales = like.new_zeros(-(-len(like) // _BLOCK))
        self._low, self._high = (0, 127) if signed else (1, 255)

    def read(self, span: slice) -> Tensor:
        roots = _blocks(self.codes[span].to(self.scales.dtype)).div_(self._high)
        values = roots.square().square_().copysign_(roots).mul_(self._scales_of(span))
        return values.view(-1)[: span.stop - span.start]

    def write(self, span: slice, values: Tensor, dither: float) -> None:
        sizes = _blocks(values).abs()
        scales = self._scales_of(span).copy_(sizes.amax(dim=1, keepdim=True))
        sizes.div_(scales.clamp(min=torch.finfo(sizes.dtype).tiny)).mul_(self._high**4)
        # The dither is a share of the gap between two codes' values, so that it adds no bias.
        below = sqrt(sqrt(sizes)).floor_()
        gaps = (below + 1).square_().square_().sub_(below.square_().square_())
        codes = sqrt(sqrt(sizes.add_(gaps.mul_(dither)))).floor_().clamp_(self._low, self._high)
        self.codes[span] = codes.view(-1)[: len(values)].copysign_(values)

    def _scales_of(self, span: slice) -> Tensor:
        return self.scales[span.start // _BLOCK : -(-span.stop // _BLOCK), None]


def _blocks(values: Tensor) -> Tensor:
    missing = -len(values) % _BLOCK
    return (F.pad(values, (0, missing)) if missing else values).view(-1, _BLOCK)

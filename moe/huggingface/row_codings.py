"""The encodings of `moe.activations`, which run on any device. Shapes: R rows, C width.

A spot check must tell the rounding of a host's answer from a fault. With 8 or 16 bits, the decoded
values bound it. With 4, a row that is unlike the others of its call can have several times the typical
error, so the host states each row's error, and is believed as far as the code can explain their sum.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import torch
import torch.nn.functional as F
from torch import Tensor

from murmura.protocols.frames import TensorSpec
from murmura.protocols.wire.activations import BLOCK, four_bit_specs
from murmura.swarm.runtime.averaging.codecs import Int8, Plain
from murmura.swarm.runtime.calls import WireTensor
from murmura.swarm.runtime.hosting.device import send
from murmura.swarm.runtime.tensors import four_bits
from murmura.swarm.runtime.tensors.wire import from_wire, to_wire

_ERROR_STEPS: Final = 255
"""A stated error is a byte, whose largest value stands for the row's whole length."""
_BELIEVED_ERROR: Final = 1.5 * four_bits.ERROR
"""As a root mean square over a call's rows. The code's own is at most about `four_bits.ERROR`."""
_CHECKED_ERROR_MAX: Final = 0.5
"""A coarser row would excuse any answer. At most 9% of a call's rows can be believed to be such."""


class RowCoding(Protocol):
    """An answer has the tensors of a request's rows, and may have further ones after them."""

    def specs(self, count: int, width: int, *, is_answer: bool) -> tuple[TensorSpec, ...]: ...

    def encode(self, values: Tensor, *, is_answer: bool) -> Sequence[WireTensor]:
        """Encode finite (R, C) float32 values on their device."""

    def decode(
        self, wires: Sequence[WireTensor], count: int, width: int, device: torch.device
    ) -> Tensor:
        """Return (R, C) float32 from tensors that match `specs`. It may not be finite."""

    def rounding(self, wires: Sequence[WireTensor], values: Tensor) -> Tensor:
        """Return the error (R,) that a check of each decoded row must allow besides its tolerance.

        It is infinite for a row that cannot be checked.
        """


@dataclass(frozen=True, slots=True)
class Flat:
    """Encodes all rows as one vector, so an int8 block may span several of them."""

    codec: Plain | Int8

    def specs(self, count: int, width: int, *, is_answer: bool) -> tuple[TensorSpec, ...]:
        return self.codec.specs(count * width)

    def encode(self, values: Tensor, *, is_answer: bool) -> Sequence[WireTensor]:
        return self.codec.encode(values.flatten())

    def decode(
        self, wires: Sequence[WireTensor], count: int, width: int, device: torch.device
    ) -> Tensor:
        return self.codec.decode(wires, count * width, device).view(count, width)

    def rounding(self, wires: Sequence[WireTensor], values: Tensor) -> Tensor:
        blocks = F.pad(values.abs().flatten(), (0, -values.numel() % BLOCK)).view(-1, BLOCK)
        errors = (blocks.amax(dim=1, keepdim=True) / 254).expand_as(blocks)  # bfloat16 errs less
        return _lengths(errors.flatten()[: values.numel()].view_as(values))


class FourBits:
    """Encodes the rows as the tokens of one sequence."""

    def specs(self, count: int, width: int, *, is_answer: bool) -> tuple[TensorSpec, ...]:
        specs = four_bit_specs(1, count, width)
        return (*specs, TensorSpec("uint8", (count,))) if is_answer else specs

    def encode(self, values: Tensor, *, is_answer: bool) -> Sequence[WireTensor]:
        codes, statistics = four_bits.encode(values[None])
        wires = [to_wire(codes), to_wire(statistics)]
        if is_answer:
            decoded = four_bits.decode(codes, statistics, values.size(1))[0]
            lengths = _lengths(decoded)
            errors = (_lengths(decoded.sub_(values)) / lengths).nan_to_num_().clamp_(max=1.0)
            wires.append(to_wire(errors.mul_(_ERROR_STEPS).ceil_().byte()))
        return wires

    def decode(
        self, wires: Sequence[WireTensor], count: int, width: int, device: torch.device
    ) -> Tensor:
        codes, statistics = (send(from_wire(wire), device) for wire in wires[:2])
        return four_bits.decode(codes, statistics, width)[0]

    def rounding(self, wires: Sequence[WireTensor], values: Tensor) -> Tensor:
        """A check's tolerance covers the typical error, so 4 bits leave most checks as strict as 8."""
        errors = from_wire(wires[2]) / _ERROR_STEPS
        errors /= max(1.0, float(errors.square().mean().sqrt()) / _BELIEVED_ERROR)
        errors = send(errors, values.device)
        excess = (errors - four_bits.ERROR).clamp_(min=0.0) * _lengths(values)
        return excess.masked_fill_(errors > _CHECKED_ERROR_MAX, torch.inf)


CODINGS: Final[dict[str, RowCoding]] = {
    "bfloat16": Flat(Plain(torch.bfloat16)),
    "int8": Flat(Int8(BLOCK)),
    "int4": FourBits(),
}


def _lengths(rows: Tensor) -> Tensor:
    """A length that overflows counts as 0, or a huge answer would escape its check."""
    lengths: Tensor = torch.linalg.vector_norm(rows, dim=1)
    return lengths.nan_to_num_(posinf=0.0)

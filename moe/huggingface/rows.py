"""The tensors of `protocols.moe.layer_calls`, and their encoding. Shapes: R rows, C width."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import torch.nn.functional as F
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.moe.layer_calls import SKIPPED, VALUES_MAX, LayerCall
from murmura.protocols.moe.settings import MoeSpec
from murmura.swarm.averaging.codecs import CODECS, Codec, Int8
from murmura.swarm.calls import WireTensor
from murmura.swarm.tensors.wire import check_finite_untrusted, tensor_untrusted, to_wire

_BLOCK: Final = 64
_CODECS: Final[dict[str, Codec]] = {"bfloat16": CODECS["bfloat16"], "int8": Int8(block=_BLOCK)}


@dataclass(frozen=True, slots=True)
class Rows:
    """The input of a layer's experts, on the CPU."""

    choices: Tensor
    """(R, k) int64"""
    weights: Tensor
    """(R, k)"""
    x: Tensor
    """(R, C)"""
    grad_y: Tensor | None = None
    """(R, C), in a backward pass."""

    def restricted(self, used: Tensor) -> tuple[Tensor, Rows]:
        """Return the indices of the rows with a `used` (R, k) choice, and those rows."""
        index = used.any(dim=1).nonzero().flatten()
        choices = self.choices.where(used, SKIPPED)
        grad_y = None if self.grad_y is None else self.grad_y.index_select(0, index)
        return index, Rows(
            choices[index], self.weights[index], self.x.index_select(0, index), grad_y
        )


@dataclass(frozen=True, slots=True)
class Result:
    values: Tensor
    """(R, C): y in a forward pass, and grad_x in a backward pass."""
    grad_weights: Tensor | None = None
    """(R, k)"""


class RowCodec:
    """The `_untrusted` methods raise RemoteProtocolError only."""

    def __init__(self, spec: MoeSpec, width: int) -> None:
        self._codec = _CODECS[spec.activations]
        self.k = spec.k
        self.width = width
        self.rows_max = VALUES_MAX // max(width, spec.k)

    def encode_rows(self, rows: Rows) -> list[WireTensor]:
        wires = [to_wire(rows.choices.short()), to_wire(rows.weights)]
        wires += self._codec.encode(rows.x.flatten())
        if rows.grad_y is not None:
            wires += self._codec.encode(rows.grad_y.flatten())
        return wires

    def gradient_of(self, wires: Sequence[WireTensor]) -> Sequence[WireTensor]:
        """Return grad_y of the encoded rows of a backward pass."""
        return wires[-len(self._codec.specs(1)) :]

    def rows_untrusted(self, wires: Sequence[WireTensor], call: LayerCall) -> Rows:
        count = wires[0].spec.shape[0] if len(wires) > 2 and wires[0].spec.shape else 0
        if not 0 < count <= self.rows_max:
            raise RemoteProtocolError(f"a call must have 1 to {self.rows_max} rows")
        choices = tensor_untrusted(wires[0], TensorSpec("int16", (count, self.k)), "choices")
        if not set(choices.flatten().tolist()) <= {SKIPPED, *call.experts}:
            raise RemoteProtocolError("a row has chosen an expert that the call does not name")
        weights = self._weights_untrusted(wires[1], count)
        values = wires[2:]
        if call.backward is None:
            return Rows(choices.long(), weights, self.values_untrusted(values, count))
        half = len(values) // 2
        x = self.values_untrusted(values[:half], count)
        return Rows(choices.long(), weights, x, self.values_untrusted(values[half:], count))

    def encode_result(self, result: Result) -> list[WireTensor]:
        wires = list(self._codec.encode(result.values.flatten()))
        if result.grad_weights is not None:
            wires.append(to_wire(result.grad_weights))
        return wires

    def result_untrusted(self, wires: Sequence[WireTensor], rows: Rows) -> Result:
        count = len(rows.x)
        if rows.grad_y is None:
            return Result(self.values_untrusted(wires, count))
        grad_x = self.values_untrusted(wires[:-1], count)
        grad_weights = self._weights_untrusted(wires[-1], count)
        return Result(grad_x, grad_weights.where(rows.choices != SKIPPED, 0.0))

    def rounding(self, values: Tensor) -> Tensor:
        """Bound the norm (R,) of each decoded row's error. An int8 block may span several rows."""
        blocks = F.pad(values.abs().flatten(), (0, -values.numel() % _BLOCK)).view(-1, _BLOCK)
        errors = (blocks.amax(dim=1, keepdim=True) / 254).expand_as(blocks)  # bfloat16 errs less
        lengths: Tensor = errors.flatten()[: values.numel()].view_as(values).norm(dim=1)
        return lengths

    def _weights_untrusted(self, wire: WireTensor, count: int) -> Tensor:
        return tensor_untrusted(wire, TensorSpec("float32", (count, self.k)), "weights")

    def values_untrusted(self, wires: Sequence[WireTensor], count: int) -> Tensor:
        elements = count * self.width
        if tuple(wire.spec for wire in wires) != self._codec.specs(elements):
            raise RemoteProtocolError(
                f"expected {count} rows of {self.width} values in {self._codec.name}"
            )
        values = self._codec.decode(wires, elements).view(count, self.width)
        check_finite_untrusted(values, "a row")
        return values

"""The tensors of `protocols.moe.layer_calls`, and their encoding. Shapes: R rows, C width."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from murmura.moe.huggingface.row_codings import CODINGS
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.moe.layer_calls import SKIPPED, VALUES_MAX, LayerCall
from murmura.protocols.moe.settings import MoeSpec
from murmura.swarm.runtime.calls import WireTensor
from murmura.swarm.runtime.hosting.device import send
from murmura.swarm.runtime.tensors.wire import check_finite_untrusted, tensor_untrusted, to_wire

_CPU: Final = torch.device("cpu")


@dataclass(frozen=True, slots=True)
class Rows:
    """The input of a layer's experts. `choices` and `weights` are on the CPU, the rest on any device."""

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
        on_device = send(index, self.x.device)
        grad_y = None if self.grad_y is None else self.grad_y.index_select(0, on_device)
        return index, Rows(
            choices[index], self.weights[index], self.x.index_select(0, on_device), grad_y
        )


@dataclass(frozen=True, slots=True)
class Result:
    values: Tensor
    """(R, C): y in a forward pass, and grad_x in a backward pass."""
    grad_weights: Tensor | None = None
    """(R, k), on the CPU."""


class RowCodec:
    """Works on the rows' device. The `_untrusted` methods blame a peer with RemoteProtocolError."""

    def __init__(self, spec: MoeSpec, width: int) -> None:
        self._name = spec.activations
        self._coding = CODINGS[spec.activations]
        self.k = spec.k
        self.width = width
        self.rows_max = VALUES_MAX // max(width, spec.k)

    def encode_rows(self, rows: Rows, forward: Sequence[WireTensor] = ()) -> list[WireTensor]:
        """`forward` has the same rows as encoded for their forward pass, if that was kept."""
        wires = list(forward) or [
            to_wire(rows.choices.short()),
            to_wire(rows.weights),
            *self._coding.encode(rows.x, is_answer=False),
        ]
        if rows.grad_y is not None:
            wires += self._coding.encode(rows.grad_y, is_answer=False)
        return wires

    def gradient_of(self, wires: Sequence[WireTensor]) -> Sequence[WireTensor]:
        """Return grad_y of the encoded rows of a backward pass."""
        return wires[-len(self._coding.specs(1, self.width, is_answer=False)) :]

    def rows_untrusted(
        self, wires: Sequence[WireTensor], call: LayerCall, device: torch.device = _CPU
    ) -> Rows:
        count = wires[0].spec.shape[0] if len(wires) > 2 and wires[0].spec.shape else 0
        if not 0 < count <= self.rows_max:
            raise RemoteProtocolError(f"a call must have 1 to {self.rows_max} rows")
        choices = tensor_untrusted(wires[0], TensorSpec("int16", (count, self.k)), "choices")
        if not set(choices.flatten().tolist()) <= {SKIPPED, *call.experts}:
            raise RemoteProtocolError("a row has chosen an expert that the call does not name")
        weights = self._weights_untrusted(wires[1], count)
        values = wires[2:]
        if call.backward is None:
            return Rows(choices.long(), weights, self.values_untrusted(values, count, device))
        half = len(values) // 2
        x = self.values_untrusted(values[:half], count, device)
        return Rows(choices.long(), weights, x, self.values_untrusted(values[half:], count, device))

    def encode_result(self, result: Result) -> list[WireTensor]:
        wires = list(self._coding.encode(result.values, is_answer=True))
        if result.grad_weights is not None:
            wires.append(to_wire(result.grad_weights))
        return wires

    def result_untrusted(self, wires: Sequence[WireTensor], rows: Rows) -> Result:
        count = len(rows.x)
        encoded = wires if rows.grad_y is None else wires[:-1]
        values = self.values_untrusted(encoded, count, rows.x.device, is_answer=True)
        if rows.grad_y is None:
            return Result(values)
        grad_weights = self._weights_untrusted(wires[-1], count)
        return Result(values, grad_weights.where(rows.choices != SKIPPED, 0.0))

    def rounding(self, wires: Sequence[WireTensor], result: Result) -> Tensor:
        """Return `RowCoding.rounding` for a result that was decoded from these tensors."""
        return self._coding.rounding(wires, result.values)

    def _weights_untrusted(self, wire: WireTensor, count: int) -> Tensor:
        return tensor_untrusted(wire, TensorSpec("float32", (count, self.k)), "weights")

    def values_untrusted(
        self,
        wires: Sequence[WireTensor],
        count: int,
        device: torch.device = _CPU,
        *,
        is_answer: bool = False,
    ) -> Tensor:
        specs = self._coding.specs(count, self.width, is_answer=is_answer)
        if tuple(wire.spec for wire in wires) != specs:
            raise RemoteProtocolError(
                f"expected {count} rows of {self.width} values in {self._name}"
            )
        values = self._coding.decode(wires, count, self.width, device)
        check_finite_untrusted(values, "a row")
        return values

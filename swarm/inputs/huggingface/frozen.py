"""Frozen weights that are stored in 16, 8 or 4 bits, and behave like float32 tensors.

`FrozenWeight` works below autograd, so a backward pass saves the small form, and models and `peft`
need no changes. Matrix products and embedding lookups widen a few rows at a time. Any other
operation receives a widened copy.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from murmura.swarm.inputs.huggingface.quantization import dequantize, quantize_matrix
from murmura.swarm.inputs.model_files.formats import BLOCK
from murmura.swarm.inputs.models.footprint import GPU_WIDENED_ELEMENTS
from murmura.swarm.runtime.hosting.finite import largest
from murmura.swarm.runtime.hosting.progress import advance

aten: Final = torch.ops.aten
_CPU_ELEMENTS: Final = 1 << 20
"""Widened at once: few enough to stay in the cache."""
_FLOAT16_MAX: Final = torch.finfo(torch.float16).max
_FLOAT16_PEAK_MIN: Final = 2.0**-5
"""With such a largest value, float16 changes no bfloat16 value by more than a millionth of it."""


def freeze(tensor: Tensor, bits: int) -> Tensor:
    """Store a matrix, or a stack of them, in at most `bits` bits per value. Others become float32."""
    if tensor.dim() < 2 or (bits == 32 and tensor.element_size() > 2):
        return tensor.float()
    if bits >= 16 or tensor.size(-1) % BLOCK:
        return FrozenWeight(tensor if tensor.element_size() == 2 else tensor.bfloat16())
    codes, scales = quantize_matrix(tensor.flatten(0, -2), bits)
    return FrozenWeight(codes.view(*tensor.shape[:-1], -1), scales.view(*tensor.shape[:-1], -1))


def widened(weight: Tensor) -> Tensor:
    """Return what `freeze` has stored as an ordinary tensor."""
    return weight.widened() if isinstance(weight, FrozenWeight) else weight


def operand(weight: Tensor, dtype: torch.dtype) -> Tensor:
    """Return a weight for a product in this type: without its wrapper, if it is stored in it."""
    if isinstance(weight, FrozenWeight) and weight.stored.dtype == dtype and not weight.transposed:
        return weight.stored
    return weight


def keep_widened(module: nn.Module) -> None:
    """Replace a module's frozen weights by ordinary tensors of the same values. Ties remain."""
    wide: dict[Tensor, nn.Parameter] = {}
    for owner in module.modules():
        for name, weight in list(owner.named_parameters(recurse=False)):
            if isinstance(weight, FrozenWeight):
                if weight not in wide:
                    wide[weight] = nn.Parameter(weight.widened(), requires_grad=False)
                setattr(owner, name, wide[weight])


class FrozenWeight(Tensor):
    """A read-only tensor.

    Args:
      stored: 16-bit values, or the codes of `quantize`.
      dtype: what it is widened to.
      transposed: its last two dimensions are those of `stored` in reverse.
    """

    stored: Tensor
    scales: Tensor | None
    transposed: bool

    def __new__(
        cls,
        stored: Tensor,
        scales: Tensor | None = None,
        dtype: torch.dtype = torch.float32,
        transposed: bool = False,
    ) -> FrozenWeight:
        columns = stored.size(-1) if scales is None else scales.size(-1) * BLOCK
        form = torch.empty((*stored.shape[:-1], columns), device="meta")
        form = form.mT if transposed else form
        self = cls._make_wrapper_subclass(
            cls, form.shape, strides=form.stride(), dtype=dtype, device=stored.device
        )
        self.stored = stored
        self.scales = scales
        self.transposed = transposed
        return self

    def __repr__(self) -> str:  # type: ignore[override]
        return f"FrozenWeight({tuple(self.shape)}, stored as {self.stored.dtype})"

    # With these two methods, `Module.to` replaces the stored tensors.
    def __tensor_flatten__(self) -> tuple[list[str], tuple[torch.dtype, bool]]:
        names = ["stored"] if self.scales is None else ["stored", "scales"]
        return names, (self.dtype, self.transposed)

    @staticmethod
    def __tensor_unflatten__(inner: dict[str, Tensor], rest: Any, *_: object) -> FrozenWeight:
        return FrozenWeight(inner["stored"], inner.get("scales"), *rest)

    @classmethod
    def __torch_dispatch__(cls, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        kwargs = kwargs or {}
        match op, args:
            case aten.mm.default, (x, FrozenWeight() as weight):
                return weight._product(x)
            case aten.addmm.default, (bias, x, FrozenWeight() as weight) if not kwargs:
                return weight._product(x).add_(bias)
            case aten.embedding.default, (FrozenWeight(transposed=False) as weight, tokens, *_):
                return weight._rows(tokens)
            case ((aten.detach.default | aten.alias.default), (weight,)):
                return cls(weight.stored, weight.scales, weight.dtype, weight.transposed)
            case (aten.t.default, (weight,)) | (aten.transpose.int, (weight, -2, -1)):
                return cls(weight.stored, weight.scales, weight.dtype, not weight.transposed)
            case aten.select.int, (weight, 0, expert) if weight.dim() > 2:
                scales = None if weight.scales is None else weight.scales[expert]
                return cls(weight.stored[expert], scales, weight.dtype, weight.transposed)
            case aten._to_copy.default, (weight,):
                device = kwargs.get("device") or weight.device
                scales = None if weight.scales is None else weight.scales.to(device)
                dtype = kwargs.get("dtype") or weight.dtype
                return cls(weight.stored.to(device), scales, dtype, weight.transposed)
            case _, (FrozenWeight(), *_) if op._schema.arguments[0].is_write:
                raise TypeError(f"a frozen weight cannot be modified by {op}")
        args, kwargs = tree_map_only(cls, cls.widened, (args, kwargs))
        return op(*args, **kwargs)

    def prepare_for(self, dtype: torch.dtype) -> None:
        """Store 16-bit values so that `operand` returns them, unless they would lose precision."""
        if self.scales is not None:
            return
        if dtype == torch.float16 and _FLOAT16_PEAK_MIN <= largest(self.stored) <= _FLOAT16_MAX:
            self.stored = self.stored.half()
        # As a parameter, it is not mistaken for an activation that a backward pass needs.
        self.stored = nn.Parameter(self.stored, requires_grad=False)

    def widened(self, matrices: Tensor | None = None) -> Tensor:
        """Return the values as an ordinary tensor: all, or these matrices of a stack."""
        values = self._rows(slice(None) if matrices is None else matrices)
        return values.mT if self.transposed else values

    def matrices(self, indices: list[int]) -> Iterator[Tensor]:
        """Yield these matrices of a stack. Small ones are widened several at a time."""
        count = self._elements_at_once // self.shape[1:].numel()
        if not count:
            yield from (self[index] for index in indices)
            return
        for group in torch.split(torch.tensor(indices, dtype=torch.long).to(self.device), count):
            advance()
            yield from self.widened(group)

    @property
    def _elements_at_once(self) -> int:
        return _CPU_ELEMENTS if self.is_cpu else GPU_WIDENED_ELEMENTS

    def _rows(self, index: slice | Tensor) -> Tensor:
        if self.scales is None:
            return self.stored[index].to(self.dtype)
        return dequantize(self.stored[index], self.scales[index], self.dtype)

    def _product(self, x: Tensor) -> Tensor:
        """Return `x @ self`."""
        elements = self._elements_at_once
        if self.numel() <= elements:
            return x @ self.widened()
        result = x.new_zeros(len(x), self.size(1))
        rows = len(self.stored)
        for span in _row_spans(rows, self.numel() // rows, elements=elements):
            if self.transposed:
                result[:, span].addmm_(x, self._rows(span).T)
            else:
                result.addmm_(x[:, span], self._rows(span))
        return result


def _row_spans(rows: int, columns: int, *, elements: int) -> Iterator[slice]:
    count = max(1, elements // columns)
    for start in range(0, rows, count):
        advance()
        yield slice(start, start + count)

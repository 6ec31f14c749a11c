"""Frozen weights that are stored in 16, 8 or 4 bits, and behave like float32 tensors.

`FrozenWeight` works below autograd, so a backward pass saves the small form, and models and `peft`
need no changes. Matrix products and embedding lookups widen a few rows at a time. Any other
operation receives a widened copy. A weight with a `Source` is streamed; see `streaming`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, Protocol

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
_TILE_COLUMNS: Final = 32 * BLOCK
"""A CPU packs the input again for each piece of a weight, so longer rows are divided too."""
_FLOAT16_MAX: Final = torch.finfo(torch.float16).max
_FLOAT16_PEAK_MIN: Final = 2.0**-5
"""With such a largest value, float16 changes no bfloat16 value by more than a millionth of it."""
_FEW_MATRICES_SHARE: Final = 0.25
"""Up to this share of a streamed stack is fetched without the rest, as for a generated token."""


class Source(Protocol):
    """Supplies the values of a weight whose memory is shared with other layers."""

    def require(self) -> None:
        """Make the weight's tensors valid, until a weight of another layer is read."""

    def gather(self, indices: Tensor) -> list[Tensor]:
        """Return a copy of these matrices of a stack: the stored values, and any scales."""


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
    if not isinstance(weight, FrozenWeight) or weight.transposed or weight.source:
        return weight
    return weight.stored if weight.stored.dtype == dtype else weight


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
    source: Source | None

    def __new__(
        cls,
        stored: Tensor,
        scales: Tensor | None = None,
        dtype: torch.dtype = torch.float32,
        transposed: bool = False,
        source: Source | None = None,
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
        self.source = source
        return self

    def __repr__(self) -> str:  # type: ignore[override]
        return f"FrozenWeight({tuple(self.shape)}, stored as {self.stored.dtype})"

    # With these two methods, `Module.to` replaces the stored tensors.
    def __tensor_flatten__(self) -> tuple[list[str], tuple[torch.dtype, bool, Source | None]]:
        names = ["stored"] if self.scales is None else ["stored", "scales"]
        return names, (self.dtype, self.transposed, self.source)

    @staticmethod
    def __tensor_unflatten__(inner: dict[str, Tensor], rest: Any, *_: object) -> FrozenWeight:
        return FrozenWeight(inner["stored"], inner.get("scales"), *rest)

    @classmethod
    def __torch_dispatch__(cls, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        kwargs = kwargs or {}
        match op, args:
            case aten.mm.default, (x, FrozenWeight(_is_operand=False) as weight):
                return weight._product(x)
            case aten.addmm.default, (bias, x, FrozenWeight(_is_operand=False) as weight) if (
                not kwargs
            ):
                return weight._product(x).add_(bias)
            case aten.embedding.default, (FrozenWeight(transposed=False) as weight, tokens, *_):
                return weight._rows(tokens)
            case ((aten.detach.default | aten.alias.default), (weight,)):
                return weight._as(weight.dtype, transposed=weight.transposed)
            case (aten.t.default, (weight,)) | (aten.transpose.int, (weight, -2, -1)):
                return weight._as(weight.dtype, transposed=not weight.transposed)
            case aten.select.int, (weight, 0, expert) if weight.dim() > 2:
                scales = None if weight.scales is None else weight.scales[expert]
                return cls(
                    weight.stored[expert], scales, weight.dtype, weight.transposed, weight.source
                )
            case aten._to_copy.default, (weight,):
                device = kwargs.get("device") or weight.device
                dtype = kwargs.get("dtype") or weight.dtype
                if device == weight.device:
                    return weight._as(dtype, transposed=weight.transposed)
                weight._require()
                scales = None if weight.scales is None else weight.scales.to(device)
                return cls(weight.stored.to(device), scales, dtype, weight.transposed)
            case _, (FrozenWeight(), *_) if op._schema.arguments[0].is_write:
                raise TypeError(f"a frozen weight cannot be modified by {op}")
        args, kwargs = tree_map_only(cls, cls.widened, (args, kwargs))
        return op(*args, **kwargs)

    def prepare_for(self, dtype: torch.dtype) -> None:
        """Store 16-bit values so that `operand` returns them, unless they would lose precision."""
        if self.scales is not None or self.source:
            return
        if dtype == torch.float16 and _FLOAT16_PEAK_MIN <= largest(self.stored) <= _FLOAT16_MAX:
            self.stored = self.stored.half()
        # As a parameter, it is not mistaken for an activation that a backward pass needs.
        self.stored = nn.Parameter(self.stored, requires_grad=False)

    def widened(self, matrices: Tensor | None = None, *, used: int | None = None) -> Tensor:
        """Return the values as an ordinary tensor: all, or these matrices of a stack.

        Args:
          used: how many matrices of the stack the whole product needs.
        """
        if self.source and matrices is not None and self._fetches_only(used or len(self)):
            stored, *scales = self.source.gather(matrices)
            values = FrozenWeight(stored, next(iter(scales), None), self.dtype).widened()
        else:
            values = self._rows(slice(None) if matrices is None else matrices)
        return values.mT if self.transposed else values

    def matrices(self, indices: list[int]) -> Iterator[Tensor]:
        """Yield these matrices of a stack. Small ones are widened several at a time."""
        if self.stored.dtype == self.dtype and not self.source:
            stack = self.stored.mT if self.transposed else self.stored
            yield from (stack[index] for index in indices)
            return
        count = self._elements_at_once // self.shape[1:].numel()
        if not (count or self._fetches_only(len(indices))):
            yield from (self[index] for index in indices)
            return
        for group in torch.split(
            torch.tensor(indices, dtype=torch.long).to(self.device), count or 1
        ):
            advance()
            yield from self.widened(group, used=len(indices))

    def _fetches_only(self, matrices: int) -> bool:
        return self.source is not None and matrices <= _FEW_MATRICES_SHARE * len(self)

    @property
    def _is_operand(self) -> bool:
        """Whether it is multiplied in one call, as `operand` lets it be if it is resident."""
        is_narrow = self.scales is None and self.dtype.itemsize == 2
        needs_copy = self.is_cpu and self.stored.dtype != self.dtype
        return self.source is not None and is_narrow and not needs_copy

    def _as(self, dtype: torch.dtype, *, transposed: bool) -> FrozenWeight:
        return FrozenWeight(self.stored, self.scales, dtype, transposed, self.source)

    def _require(self) -> None:
        if self.source:
            self.source.require()

    @property
    def _elements_at_once(self) -> int:
        return _CPU_ELEMENTS if self.is_cpu else GPU_WIDENED_ELEMENTS

    def _rows(self, index: slice | Tensor) -> Tensor:
        self._require()
        if self.scales is None:  # a view of a GPU's slot could outlive its values
            is_shared = self.source is not None and isinstance(index, slice) and not self.is_cpu
            return self.stored[index].to(self.dtype, copy=is_shared)
        return dequantize(self.stored[index], self.scales[index], self.dtype)

    def _product(self, x: Tensor) -> Tensor:
        """Return `x @ self`."""
        elements = self._elements_at_once
        if self.numel() <= elements:
            return x @ self.widened()
        result = x.new_zeros(len(x), self.size(1))
        is_precise = x.dtype == torch.float32  # each tile rounds the result once more
        if self.transposed and self.is_cpu and is_precise and x.size(1) > _TILE_COLUMNS:
            for start in range(0, x.size(1), _TILE_COLUMNS):
                part = x[:, start : start + _TILE_COLUMNS]
                self._columns(start, start + part.size(1))._add_product(result, part)
        else:
            self._add_product(result, x)
        return result

    def _add_product(self, result: Tensor, x: Tensor) -> None:
        rows = len(self.stored)
        for span in _row_spans(rows, self.numel() // rows, elements=self._elements_at_once):
            if self.transposed:
                result[:, span].addmm_(x, self._rows(span).T)
            else:
                result.addmm_(x[:, span], self._rows(span))

    def _columns(self, start: int, end: int) -> FrozenWeight:
        """Return a view of these columns of the stored matrix. They must be whole blocks."""
        if self.scales is None:
            stored, scales = self.stored[:, start:end], None
        else:
            blocks = slice(start // BLOCK, end // BLOCK)
            codes = torch.unflatten(self.stored, 1, (self.scales.size(1), -1))
            stored, scales = codes[:, blocks].flatten(1), self.scales[:, blocks]
        return FrozenWeight(stored, scales, self.dtype, self.transposed, self.source)


def _row_spans(rows: int, columns: int, *, elements: int) -> Iterator[slice]:
    count = max(1, elements // columns)
    for start in range(0, rows, count):
        advance()
        yield slice(start, start + count)

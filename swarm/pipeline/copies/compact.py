"""The compact form of a stage's state: a sixth of its size for adapters, and otherwise a third.

AdamW's first moments recover within a few steps, so they are dropped. Without second moments those
steps would be several times too large, so they are kept as row and column means (Adafactor,
arXiv:1804.04235).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.frames import TensorSpec
from murmura.swarm.results.export.stored_model import parameters_of
from murmura.swarm.runtime.hosting.adamw8 import decode_moment, encode_moment
from murmura.swarm.runtime.hosting.flat import FlatLayout
from murmura.swarm.runtime.hosting.module import BUFFERS, PARAMETERS, SCALARS, STEP
from murmura.swarm.runtime.state.copy_files import ROWS
from murmura.swarm.runtime.state.manifest import NamedSpec

_FIRST: Final = "exp_avg"
_SECOND: Final = "exp_avg_sq"
_COLUMNS: Final = "columns"


def compact(state: Mapping[str, Tensor], *, rounded: bool) -> dict[str, Tensor]:
    """Return the compact form of `HostedStage.state`.

    Args:
      rounded: Store parameters in bfloat16. This would erase small changes to pretrained weights.
    """
    found = _unchanged(state)
    parameters = parameters_of(state)
    for name, second in _second_moments(state, _layout(parameters)).items():
        parameter = parameters[name]
        matrix = _as_matrix(second).float()
        rows = matrix.mean(dim=1)
        rows /= rows.mean().clamp(min=torch.finfo(rows.dtype).tiny)
        found[f"{PARAMETERS}/{name}"] = parameter.bfloat16() if rounded else parameter
        found[f"{ROWS}/{name}"] = rows.bfloat16()
        found[f"{_COLUMNS}/{name}"] = matrix.mean(dim=0).bfloat16()
    return found


def expand(tensors: Mapping[str, Tensor], dtype: torch.dtype, state_bits: int) -> dict[str, Tensor]:
    """Return a state that a stage can load, with the same bits on any CPU."""
    parameters = {name: tensor.to(dtype) for name, tensor in parameters_of(tensors).items()}
    layout = _layout(parameters)
    second = torch.empty(layout.elements, dtype=dtype)
    for name, view in layout.views(second).items():
        product = torch.outer(
            tensors[f"{ROWS}/{name}"].float(), tensors[f"{_COLUMNS}/{name}"].float()
        )
        _as_matrix(view).copy_(product.abs_())
    state = _unchanged(tensors)
    if state_bits == 8:
        second, scales = encode_moment(second, is_first=False)
        state[f"{SCALARS}/{_FIRST}"] = torch.zeros_like(scales)
        state[f"{SCALARS}/{_SECOND}"] = scales
    first = torch.zeros(layout.elements, dtype=torch.int8 if state_bits == 8 else dtype)
    groups = {PARAMETERS: parameters, _FIRST: layout.views(first), _SECOND: layout.views(second)}
    return state | {f"{g}/{name}": t for g, named in groups.items() for name, t in named.items()}


def state_shapes(
    parameters: Mapping[str, tuple[int, ...]], *, is_compact: bool
) -> dict[str, tuple[int, ...]]:
    """Return the shapes in a state with these parameters, except those of buffers and scales."""
    shapes: dict[str, tuple[int, ...]] = {STEP: ()}
    for name, shape in parameters.items():
        shapes[f"{PARAMETERS}/{name}"] = shape
        if is_compact:
            rows, columns = _as_matrix(torch.empty(shape, device="meta")).shape
            shapes |= {f"{ROWS}/{name}": (rows,), f"{_COLUMNS}/{name}": (columns,)}
        else:
            shapes |= {f"{_FIRST}/{name}": shape, f"{_SECOND}/{name}": shape}
    return shapes


def is_state_of(
    tensors: Iterable[NamedSpec], parameters: Mapping[str, TensorSpec], *, is_compact: bool
) -> bool:
    """Tell whether these tensors have the names and shapes of a state with these parameters."""
    shapes = {name: spec.shape for name, spec in parameters.items()}
    others = f"{BUFFERS}/", f"{SCALARS}/"
    found = {t.name: t.shape for t in tensors if not t.name.startswith(others)}
    return found == state_shapes(shapes, is_compact=is_compact)


def _unchanged(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: state[name] for name in state if name.partition("/")[0] in (STEP, BUFFERS)}


def _layout(parameters: Mapping[str, Tensor]) -> FlatLayout:
    return FlatLayout({name: tuple(tensor.shape) for name, tensor in parameters.items()})


def _as_matrix(tensor: Tensor) -> Tensor:
    return tensor.flatten(1) if tensor.ndim > 1 else tensor.view(1, -1)


def _second_moments(state: Mapping[str, Tensor], layout: FlatLayout) -> dict[str, Tensor]:
    moments = {piece.name: state[f"{_SECOND}/{piece.name}"] for piece in layout.pieces}
    if (scales := state.get(f"{SCALARS}/{_SECOND}")) is None:
        return moments
    codes = torch.cat([moment.flatten() for moment in moments.values()])
    return layout.views(decode_moment(codes, scales))

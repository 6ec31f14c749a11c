"""A trained state that does not depend on how the model is split, as in an amendment's file.

NAME                            a trained parameter
exp_avg/NAME, exp_avg_sq/NAME   after a recut, its AdamW moments in the same data type
best/NAME, validation/best      after a recut, the best model, and its step and loss
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.frames import TensorSpec
from murmura.protocols.learning.validation import Validation
from murmura.swarm.runtime.hosting.adamw8 import decode_moment, encode_moment
from murmura.swarm.runtime.hosting.finite import is_finite
from murmura.swarm.runtime.hosting.flat import FlatLayout
from murmura.swarm.runtime.hosting.module import PARAMETERS, SCALARS
from murmura.swarm.runtime.state.best import BestStore
from murmura.swarm.runtime.state.best_files import WHOLE_MODEL, BestPart
from murmura.swarm.runtime.state.tensor_file import TensorReader

_FIRST: Final = "exp_avg"
_SECOND: Final = "exp_avg_sq"
_MOMENTS: Final = (_FIRST, _SECOND)
_BEST: Final = "best"
_VALIDATION: Final = "validation/best"


def portable_specs(parameters: Mapping[str, TensorSpec]) -> dict[str, TensorSpec]:
    """Describe the portable state of these parameters."""
    moments = {f"{group}/{name}": spec for group in _MOMENTS for name, spec in parameters.items()}
    return {**parameters, **moments}


def portable_state(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Convert a `HostedModule.state`, whose 8-bit moments share scales across parameters."""
    layout = _layout_of(state)
    names = [piece.name for piece in layout.pieces]
    portable = {name: state[f"{PARAMETERS}/{name}"] for name in names}
    for group in _MOMENTS:
        moments = {name: state[f"{group}/{name}"] for name in names}
        if (scales := state.get(f"{SCALARS}/{group}")) is not None:
            codes = torch.cat([moment.flatten() for moment in moments.values()])
            moments = layout.views(decode_moment(codes, scales))
        portable |= _grouped(group, moments)
    return portable


def read_state(file: TensorReader, specs: Mapping[str, TensorSpec]) -> dict[str, Tensor]:
    """Return as much of a `HostedModule.state` as the file has. Raises ValueError, and as `file`."""
    layout = _layout_of(specs)

    def read(prefix: str) -> dict[str, Tensor]:
        tensors = {piece.name: file.read(prefix + piece.name) for piece in layout.pieces}
        for piece in layout.pieces:
            if tensors[piece.name].shape != piece.shape or not is_finite(tensors[piece.name]):
                raise ValueError(f"{prefix}{piece.name} has the wrong shape or is not finite")
        return tensors

    state = _grouped(PARAMETERS, read(""))
    for group in _MOMENTS if _has_moments(file) else ():
        moments = read(f"{group}/")
        if f"{SCALARS}/{group}" in specs:
            values = torch.cat([moment.flatten() for moment in moments.values()])
            codes, state[f"{SCALARS}/{group}"] = encode_moment(values, is_first=group == _FIRST)
            moments = layout.views(codes)
        state |= _grouped(group, moments)
    return state


def is_usable(portable: Mapping[str, Tensor]) -> bool:
    """Tell whether an optimizer step can follow a state from a peer."""
    squares = (portable[name] for name in portable if name.startswith(f"{_SECOND}/"))
    return all(map(is_finite, portable.values())) and all(each.min() >= 0 for each in squares)


def parameters_in(portable: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name: portable[name] for name in portable if "/" not in name}


def best_tensors(best: Validation, parameters: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the entries that carry the best model."""
    validation = torch.tensor([best.step, best.loss], dtype=torch.float64)
    return _grouped(_BEST, parameters) | {_VALIDATION: validation}


def adopt_best(path: Path, step: int, store: BestStore, *, only_known: bool) -> None:
    """Retain the best model of a recut at `step`, and forget better ones, whose stages are gone.

    Raises OSError and SafetensorError.

    Args:
      only_known: Ignore a model that the store has not recorded, as the data may have changed.
    """
    file = TensorReader(path)
    if not _has_moments(file):
        return
    if _VALIDATION not in file.entries:
        store.forget_better(math.inf, until=step)
        return
    best_step, loss = file.read(_VALIDATION).tolist()
    best = Validation(int(best_step), loss)
    if only_known and best not in store.history.entries:
        return
    store.forget_better(loss, until=step)
    names = [name for name in file.entries if name.startswith(f"{_BEST}/")]
    store.retain(
        BestPart(WHOLE_MODEL, best),
        lambda: {name.removeprefix(f"{_BEST}/"): file.read(name) for name in names},
    )


def _has_moments(file: TensorReader) -> bool:
    return any(name.startswith(f"{_FIRST}/") for name in file.entries)


def _layout_of(state: Mapping[str, Tensor | TensorSpec]) -> FlatLayout:
    prefix = f"{PARAMETERS}/"
    names = (name for name in state if name.startswith(prefix))
    return FlatLayout({name.removeprefix(prefix): tuple(state[name].shape) for name in names})


def _grouped(group: str, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {f"{group}/{name}": tensor for name, tensor in tensors.items()}

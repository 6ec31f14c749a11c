"""Inspects a torch optimizer's state, and whether it can train a flat parameter vector.

Flattening does not affect elementwise optimizers, but matrix-wise ones such as Muon or Adafactor
would silently compute something else. Future optimizers cannot be listed, so each is tested on
three values, once as a single vector and once as separate parameters.
"""

from __future__ import annotations

import functools
import inspect
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor

MakeTorch: TypeAlias = Callable[..., torch.optim.Optimizer]
"""(parameters, lr=...) -> an optimizer."""

STEP: Final = "step"
"""torch's key for the step counter."""
_VALUES: Final = (0.01, -1.0, 30.0)
"""Widely spaced, to expose any dependence on the overall norm."""
_GRADIENTS: Final = ((1.0, -2.0, 0.1), (3.0, 0.5, -0.1), (1.0, -1.0, 2.0))
_RATE: Final = 0.01


@dataclass(frozen=True, slots=True)
class StateForm:
    """The structure of an optimizer's state for a vector (n,), by name."""

    vectors: Mapping[str, torch.dtype]
    """Each has shape (n,)."""
    scalars: Mapping[str, Tensor]
    """The scalars other than the step counter, all 0."""
    count: Tensor | int | None
    """An example of the step counter, or None if there is none."""


def state_form(make: MakeTorch, *, like: Tensor) -> StateForm:
    """Return the structure of the optimizer's state for vectors of this dtype and device.

    Raises ValueError, naming the optimizer, if flattening the parameters would change its results.
    """
    whole = torch.tensor(_VALUES, dtype=like.dtype, device=like.device)
    name = name_of(make)
    try:
        together = make([torch.nn.Parameter(whole.clone())], lr=_RATE)
        apart = make([torch.nn.Parameter(part.clone()) for part in torch.split(whole, 1)], lr=_RATE)
        name = name_of(type(together))
        if (problem := closure_problem(together)) is not None:
            raise ValueError(problem)
        if not torch.allclose(_trained(together), _trained(apart), rtol=1e-3, atol=0.0):
            raise ValueError("its update of an element depends on others in the same matrix")
        return _form_of(together.state[together.param_groups[0]["params"][0]])
    except (ValueError, TypeError, RuntimeError, NotImplementedError) as error:
        reason = str(error).partition("\n")[0]
        raise ValueError(
            f"{name} cannot be used here, where all parameters are one vector: {reason}"
        ) from error


def closure_problem(optimizer: torch.optim.Optimizer) -> str | None:
    """Return an error message if the optimizer re-evaluates the loss within a step, like LBFGS."""
    # Use the class's method, because LR schedulers wrap the instance's.
    _, *known = inspect.signature(type(optimizer).step).parameters.values()
    wanted = [
        parameter.name
        for parameter in known
        if parameter.default is parameter.empty
        and parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
    ]
    if not wanted:
        return None
    return "it evaluates the loss several times per step, but gets only one gradient here"


def fresh_state(optimizer: torch.optim.Optimizer) -> Any:
    """Return the initial state of such an optimizer for the same parameters.

    It is empty for most, which initialize lazily, but Adagrad requires it. A custom class whose
    constructor differs from torch's is assumed to initialize lazily.
    """
    kind = type(optimizer)
    known = inspect.signature(kind).parameters
    options = {name: value for name, value in optimizer.defaults.items() if name in known}
    groups = [
        {key: group[key] for key in group if key != "param_names"}
        for group in optimizer.param_groups
    ]
    try:
        return kind(groups, **options).state
    except TypeError:
        return defaultdict(dict)


def name_of(make: Any) -> str:
    """Return an optimizer's public name, such as `torch.optim.LBFGS`."""
    while isinstance(make, functools.partial) or hasattr(make, "__wrapped__"):
        make = make.func if isinstance(make, functools.partial) else make.__wrapped__
    name = getattr(make, "__qualname__", repr(make))
    return f"torch.optim.{name}" if getattr(torch.optim, name, None) is make else name


def _trained(optimizer: torch.optim.Optimizer) -> Tensor:
    """Do some steps, and return all parameters in one vector."""
    parameters = optimizer.param_groups[0]["params"]
    for row in _GRADIENTS:
        gradient = torch.tensor(row, dtype=parameters[0].dtype, device=parameters[0].device)
        pieces = torch.split(gradient, [len(parameter) for parameter in parameters])
        for parameter, piece in zip(parameters, pieces, strict=True):
            parameter.grad = piece.clone()
        optimizer.step()
    return torch.cat([parameter.detach() for parameter in parameters])


def _form_of(state: Mapping[str, Any]) -> StateForm:
    vectors: dict[str, torch.dtype] = {}
    scalars: dict[str, Tensor] = {}
    for name, value in sorted(state.items()):
        if name == STEP or value is None:
            continue
        if isinstance(value, Tensor) and value.shape == (len(_VALUES),):
            vectors[name] = value.dtype
        elif isinstance(value, Tensor) and not value.shape:
            scalars[name] = torch.zeros_like(value)
        else:  # it would be lost with every checkpoint
            raise ValueError(f"it keeps {name!r}, which no checkpoint can hold")
    return StateForm(vectors, scalars, state.get(STEP))

"""What an optimizer of torch keeps for a vector of parameters, and whether it can train one at all.

A hosted module is one vector. That changes nothing for an optimizer that treats every number by itself; one that looks at a
whole matrix, such as Muon or Adafactor, would compute something else without a word. Nobody can list the optimizers that
there will be, so each is tried on three numbers, once together and once apart.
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
"""Under this name torch counts steps."""
_VALUES: Final = (0.01, -1.0, 30.0)
"""Far apart, so that whatever depends on the norm of all shows."""
_GRADIENTS: Final = ((1.0, -2.0, 0.1), (3.0, 0.5, -0.1), (1.0, -1.0, 2.0))
_RATE: Final = 0.01


@dataclass(frozen=True, slots=True)
class StateForm:
    """What is kept for a vector (n,), by name."""

    vectors: Mapping[str, torch.dtype]
    """Of (n,) each."""
    scalars: Mapping[str, Tensor]
    """Single numbers, all 0, but for the count of steps."""
    count: Tensor | int | None
    """An example of how the steps are counted; None: they are not."""


def state_form(make: MakeTorch, *, like: Tensor) -> StateForm:
    """Return what the optimizer keeps for vectors of this dtype and device.

    Raises ValueError when it cannot train a vector as it would train a module's parameters; the text names it.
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
    """Say that an optimizer computes the loss itself, several times for a step, as LBFGS does; None: it does not."""
    # The class's own method: schedules put a wrapper into the object.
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
    """Return the state that such an optimizer begins with, for the same parameters.

    For most that is none, since they make it at their first step; Adagrad wants it to be there. Somebody's own class may not be
    made as torch's are, and is taken for one of the former.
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
    """Name an optimizer as people write it, `torch.optim.LBFGS`."""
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

"""Which models may train together: those whose trained tensors have the same names and shapes, on the same frozen ones.

Dtypes are left out, and so are the order of an optimizer's groups and what wrappers put before names: friends whose machines
want other precisions, or who compile their model, still have the same one.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Final, TypeAlias

import msgpack
import torch
from torch import Tensor, nn

from murmura.protocols.run import ScriptModelSpec
from murmura.protocols.run.model import TENSOR_LINES_MAX, TENSOR_NAME_MAX
from murmura.swarm.tensors.wire import bytes_of

Shape: TypeAlias = tuple[int, ...]
Named: TypeAlias = list[tuple[str, Tensor]]

RUNNING_STATISTICS: Final = ("running_mean", "running_var")
_SAMPLES: Final = 256
"""Numbers of each frozen tensor that are compared: two base models differ in all of them, and a large one is not read through."""
_COUNT_MAX: Final = 1 << 16
"""Tensors that one line of a run can stand for here. Only the text of an error depends on it."""
_COPIES: Final = ": those that keep a second copy of the weights cannot take part"
_NUMBER: Final = re.compile(r"(?:^|\.)(0|[1-9]\d{0,8})(?=\.|$)")
_SPAN: Final = re.compile(r"(?:^|\.)(\d{1,9})-(\d{1,9})(?=\.|$)")


def trained_and_frozen(model: nn.Module, optimizer: torch.optim.Optimizer) -> tuple[Named, Named]:
    """Return what the optimizer trains, with the model's names in an order that all peers have, and the rest of the model.

    Raises ValueError when the optimizer trains something else, or nothing.
    """
    named = _plain_names(model.named_parameters())
    ours = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    trained = [(name, p) for name, p in named if id(p) in ours and p.requires_grad]
    if not trained:
        raise ValueError(f"the optimizer trains no parameter of this model{_COPIES}")
    if strangers := len(ours - {id(parameter) for _, parameter in named}):
        raise ValueError(
            f"the optimizer trains {strangers} tensors that are not in this model{_COPIES}"
        )
    chosen = {id(parameter) for _, parameter in trained}
    return trained, [(name, p) for name, p in named if id(p) not in chosen]


def running_statistics(model: nn.Module) -> Named:
    """Return the buffers that training changes and that a mean of several peers makes sense of: those of norms."""
    named = _plain_names(model.named_buffers())
    return [(name, b) for name, b in named if name.endswith(RUNNING_STATISTICS)]


def attached_spec(trained: Named, frozen: Named) -> ScriptModelSpec:
    """Describe a model so that only peers with the same one take part."""
    shapes = {name: tuple(parameter.shape) for name, parameter in trained}
    told = [
        "murmura attached model",
        [[name, list(shape)] for name, shape in shapes.items()],
        [[name, list(parameter.shape), sample_of(parameter)] for name, parameter in frozen],
    ]
    lines = ((name, shape) for name, shape in folded(shapes) if len(name) <= TENSOR_NAME_MAX)
    return ScriptModelSpec(
        kind="script",
        sha256=hashlib.sha256(bytes(msgpack.packb(told))).hexdigest(),
        parameters=sum(parameter.numel() for _, parameter in trained),
        tensors=dict(islice(lines, TENSOR_LINES_MAX)),
    )


def folded(shapes: Mapping[str, Shape]) -> Iterator[tuple[str, Shape]]:
    """Yield one line for all tensors that differ in the number of their layer alone, `layers.0-9.weight`."""
    numbered: dict[tuple[str, str, Shape], list[int]] = {}
    for name, shape in shapes.items():
        if (place := _NUMBER.search(name)) is None:
            yield name, shape
        else:
            around = name[: place.start(1)], name[place.end(1) :], shape
            numbered.setdefault(around, []).append(int(place[1]))
    for (before, after, shape), numbers in numbered.items():
        for first, last in _spans(numbers):
            span = f"{first}-{last}" if last > first else str(first)
            yield f"{before}{span}{after}", shape


def _spans(numbers: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield (first, last) of each stretch without a gap."""
    first = last = numbers[0]
    for number in numbers[1:]:
        if number != last + 1:
            yield first, last
            first = number
        last = number
    yield first, last


def unfolded(lines: Mapping[str, Shape]) -> dict[str, Shape]:
    """Return the single tensors of a run's lines, as far as there are not absurdly many."""
    shapes: dict[str, Shape] = {}
    for line, shape in lines.items():
        span = _SPAN.search(line)
        if span is None:
            shapes[line] = shape
            continue
        first, last = int(span[1]), min(int(span[2]), int(span[1]) + _COUNT_MAX // len(lines))
        for number in range(first, last + 1):
            shapes[f"{line[: span.start(1)]}{number}{line[span.end(2) :]}"] = shape
    return shapes


def difference(run: ScriptModelSpec, ours: ScriptModelSpec) -> str:
    """Say in what our model is another one than the run's; empty when it is none."""
    if run.sha256 == ours.sha256:
        return ""
    theirs, own = unfolded(run.tensors or {}), unfolded(ours.tensors or {})
    for name, shape in sorted(own.items(), key=lambda item: -len(item[1])):  # matrices say more
        if name in theirs and theirs[name] != shape:
            return f"{name} has the shape {_text(theirs[name])} there, and {_text(shape)} here"
    for name, shape in theirs.items():
        if name not in own:
            return f"{name} ({_text(shape)}) is trained there, and not here"
    for name, shape in own.items():
        if name not in theirs:
            return f"{name} ({_text(shape)}) is trained here, and not there"
    return (
        "what is trained is the same, but the frozen weights beneath differ: "
        "another base model, or the same one in 4 or 8 bits on one side alone"
    )


def _plain_names(tensors: Iterable[tuple[str, Tensor]]) -> Named:
    """Return tensors under the names that they have without `torch.compile` and wrappers, by name and number."""
    named = list(tensors)
    plain = [(unwrapped(name), tensor) for name, tensor in named]
    if len(dict(plain)) < len(named):  # a model of somebody's own has such names by itself
        plain = named
    return sorted(plain, key=lambda pair: _order(pair[0]))


def unwrapped(name: str) -> str:
    """Remove the name components that `torch.compile` and DistributedDataParallel add."""
    steps = [step for step in name.split(".") if step != "_orig_mod"]
    while len(steps) > 1 and steps[0] == "module":  # DistributedDataParallel's
        del steps[0]
    return ".".join(steps)


def _order(name: str) -> list[tuple[int, str]]:
    """Sort layer 10 behind layer 9."""
    return [(int(step), "") if step.isdecimal() else (-1, step) for step in name.split(".")]


def sample_of(parameter: Tensor) -> bytes:
    """Return some numbers of a tensor, in a precision that a copy of it in another dtype has as well."""
    flat = parameter.detach().reshape(-1)
    chosen = flat[:: max(1, flat.numel() // _SAMPLES)][:_SAMPLES]
    return bytes(bytes_of(chosen.to("cpu", torch.bfloat16)))


def _text(shape: Shape) -> str:
    return "x".join(map(str, shape)) if shape else "one number"

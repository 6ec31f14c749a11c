"""A model's identity: the names and shapes of its trained tensors, and its frozen weights.

It ignores dtypes, the order of optimizer groups and wrappers' prefixes, so peers that use another
precision or `torch.compile` can train together.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Final, TypeAlias

import msgpack
import torch
from torch import Tensor, nn

from murmura.protocols.run import ScriptModelSpec
from murmura.protocols.run.model import TENSOR_LINES_MAX, TENSOR_NAME_MAX
from murmura.swarm.runtime.tensors.wire import bytes_of

Shape: TypeAlias = tuple[int, ...]
Named: TypeAlias = list[tuple[str, Tensor]]
Read: TypeAlias = Callable[[Tensor], Tensor | None]
"""Returns all values of a tensor that may be sharded."""

RUNNING_STATISTICS: Final = ("running_mean", "running_var")
_WRAPPED: Final = ("_orig_mod", "_checkpoint_wrapped_module")
_SAMPLES: Final = 256
"""Elements compared per frozen tensor. Different base models differ almost everywhere."""
_COUNT_MAX: Final = 1 << 16
"""The limit on tensors that a run's name ranges expand to. It only affects an error message."""
_COPIES: Final = ": optimizers that keep a second copy of the weights are not supported"
_NUMBER: Final = re.compile(r"(?:^|\.)(0|[1-9]\d{0,8})(?=\.|$)")
_SPAN: Final = re.compile(r"(?:^|\.)(\d{1,9})-(\d{1,9})(?=\.|$)")


def trained_and_frozen(model: nn.Module, optimizer: torch.optim.Optimizer) -> tuple[Named, Named]:
    """Return the trained and the other parameters, in an order that is the same for all peers.

    Raises ValueError if the optimizer trains none of them, or tensors outside the model.
    """
    named = _plain_names(model.named_parameters())
    ours = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    trained = [(name, p) for name, p in named if id(p) in ours and p.requires_grad]
    if not trained:
        raise ValueError(f"the optimizer trains no parameter of this model{_COPIES}")
    if foreign := len(ours - {id(parameter) for _, parameter in named}):
        raise ValueError(
            f"the optimizer trains {foreign} tensors that are not in this model{_COPIES}"
        )
    chosen = {id(parameter) for _, parameter in trained}
    return trained, [(name, p) for name, p in named if id(p) not in chosen]


def running_statistics(model: nn.Module) -> Named:
    """Return the running statistics of normalization layers."""
    named = _plain_names(model.named_buffers())
    return [(name, b) for name, b in named if name.endswith(RUNNING_STATISTICS)]


def idle_adapters(frozen: Named, read: Read) -> dict[str, Tensor]:
    """Return the frozen LoRA factors whose product is zero, such as those of DPO's reference model."""
    tensors = dict(frozen)
    idle: dict[str, Tensor] = {}
    for name, second in frozen:
        first = name.replace(".lora_B.", ".lora_A.")
        if first != name and first in tensors and not _whole(second, read).any():
            idle |= {first: tensors[first], name: second}
    return idle


def _whole(tensor: Tensor, read: Read) -> Tensor:
    """If a rank has failed, the caller learns of that afterwards."""
    values = read(tensor)
    return torch.zeros(0) if values is None else values


def attached_spec(trained: Named, frozen: Named, read: Read = Tensor.detach) -> ScriptModelSpec:
    """Describe a model so that only peers with the same one take part."""
    shapes = {name: tuple(parameter.shape) for name, parameter in trained}
    told = [
        "murmura attached model",
        [[name, list(shape)] for name, shape in shapes.items()],
        [[name, list(p.shape), sample_of(_whole(p, read))] for name, p in frozen],
    ]
    lines = ((name, shape) for name, shape in folded(shapes) if len(name) <= TENSOR_NAME_MAX)
    return ScriptModelSpec(
        kind="script",
        sha256=hashlib.sha256(bytes(msgpack.packb(told))).hexdigest(),
        parameters=sum(parameter.numel() for _, parameter in trained),
        tensors=dict(islice(lines, TENSOR_LINES_MAX)),
    )


def folded(shapes: Mapping[str, Shape]) -> Iterator[tuple[str, Shape]]:
    """Merge names that differ only in their layer index into ranges, such as `layers.0-9.weight`."""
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
    """Yield (first, last) of each run of consecutive integers."""
    first = last = numbers[0]
    for number in numbers[1:]:
        if number != last + 1:
            yield first, last
            first = number
        last = number
    yield first, last


def unfolded(lines: Mapping[str, Shape]) -> dict[str, Shape]:
    """Expand name ranges into single tensors, up to about `_COUNT_MAX`."""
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
    """Describe how our model differs from the run's; empty if it does not."""
    if run.sha256 == ours.sha256:
        return ""
    theirs = unfolded(run.tensors or {})
    own = unfolded(ours.tensors or {})
    for name, shape in sorted(own.items(), key=lambda item: -len(item[1])):  # matrices first
        if name in theirs and theirs[name] != shape:
            return f"{name} has the shape {_text(theirs[name])} there, and {_text(shape)} here"
    for name, shape in theirs.items():
        if name not in own:
            return f"{name} ({_text(shape)}) is trained there, and not here"
    for name, shape in own.items():
        if name not in theirs:
            return f"{name} ({_text(shape)}) is trained here, and not there"
    return (
        "the trained tensors match, but the frozen weights differ: "
        "the base model is different, or is quantized on only one side"
    )


def _plain_names(tensors: Iterable[tuple[str, Tensor]]) -> Named:
    """Return the tensors in sorted order, named as without `torch.compile` and other wrappers."""
    named = list(tensors)
    plain = [(unwrapped(name), tensor) for name, tensor in named]
    if len(dict(plain)) < len(named):  # the model uses such names itself
        plain = named
    return sorted(plain, key=lambda pair: _order(pair[0]))


def unwrapped(name: str) -> str:
    """Remove the name components that `torch.compile`, activation checkpointing and DDP add."""
    steps = [step for step in name.split(".") if step not in _WRAPPED]
    while len(steps) > 1 and steps[0] == "module":  # DistributedDataParallel's
        del steps[0]
    return ".".join(steps)


def _order(name: str) -> list[tuple[int, str]]:
    """Return a sort key that puts layer 10 after layer 9."""
    return [(int(step), "") if step.isdecimal() else (-1, step) for step in name.split(".")]


def sample_of(parameter: Tensor) -> bytes:
    """Return evenly spaced elements in bfloat16, so that copies in other dtypes compare equal."""
    flat = parameter.detach().reshape(-1)
    chosen = flat[:: max(1, flat.numel() // _SAMPLES)][:_SAMPLES]
    return bytes(bytes_of(chosen.to("cpu", torch.bfloat16)))


def _text(shape: Shape) -> str:
    return "x".join(map(str, shape)) if shape else "scalar"

"""Progress within one compute task: tells slow work from a hung device, and interrupts long steps.

Models report each layer through `watch_layers`; other long loops call `advance`. Does not import torch.
"""

from __future__ import annotations

import math
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Final, Literal, TypeAlias, TypeVar

from murmura.protocols.shown import duration
from murmura.swarm.runtime.hosting.errors import StepInterruptedError

if TYPE_CHECKING:
    from torch import nn

Direction: TypeAlias = Literal["forward", "backward"]
Result = TypeVar("Result")

_SHORT_S: Final = 0.05
"""Layers reached within this time have a short backward pass too, and are spared the cost of a hook."""
_LARGE_ELEMENTS: Final = 1 << 20
"""A module with this many weights reports by itself: a whole layer of a large model can take minutes."""


@dataclass(frozen=True, slots=True)
class TaskProgress:
    """The position of a running step or evaluation."""

    seconds: float
    layers_computed: int
    """In both directions, over all microbatches."""
    direction: Direction
    layer: int
    """Counted from 1."""
    layers: int

    def __str__(self) -> str:
        return (
            f"{self.direction} pass, layer {self.layer} of {self.layers} "
            f"({self.layers_computed:,} computed in {duration(self.seconds)})"
        )


class Activity:
    """What one compute thread is doing. Written by it and by autograd's threads, read by the event loop."""

    def __init__(self, clock: Callable[[], float] | None = None) -> None:
        self.interrupt_after_s = math.inf
        """A task that has run this long ends at its next layer."""
        self.at_each_layer: Callable[[], object] | None = None
        self.allowed_s = 0.0
        """Time without progress that does not count as a stall."""
        self._clock = clock or time.perf_counter
        self._began_s: float | None = None
        self._advanced_s = 0.0
        self._modules = 0
        self._layers_computed = 0
        self._position: tuple[Direction, int, int] | None = None

    def __enter__(self) -> None:
        """Begin a task on the calling thread."""
        self._layers_computed = 0
        self._position = None
        self._modules = len(sys.modules)
        self._advanced_s = self._began_s = self._clock()
        _current.activity = self

    def __exit__(self, *_: object) -> None:
        self._began_s = self._position = _current.activity = None

    @property
    def task_seconds(self) -> float:
        """The age of the running task; 0 if there is none."""
        began_s = self._began_s
        return 0.0 if began_s is None else self._clock() - began_s

    @property
    def progress(self) -> TaskProgress | None:
        """None unless a task is computing layers."""
        position = self._position
        return position and TaskProgress(self.task_seconds, self._layers_computed, *position)

    def stalled_seconds(self) -> float:
        """Return the time since the running task last made progress; 0 if there is none.

        Imports count as progress: libraries load lazily, for many seconds. They are finite, so they cannot hide a hang.
        """
        if self._began_s is None:
            return 0.0
        if (modules := len(sys.modules)) > self._modules:
            self._modules = modules
            self.advance()
        return max(0.0, self._clock() - self._advanced_s - self.allowed_s)

    def advance(self) -> None:
        self._advanced_s = self._clock()

    def mark_waiting(self) -> None:
        self._position = None
        self.advance()

    def check_interrupt(self) -> None:
        if self._began_s is not None and self.task_seconds >= self.interrupt_after_s:
            self.interrupt_after_s = 0.0  # a retry would only be interrupted again
            raise StepInterruptedError("interrupted: this node is shutting down")

    def reached(self, direction: Direction, layer: int, layers: int, *_: object) -> None:
        """Record a layer, or with `layer` 0 a part of one. Raises StepInterruptedError."""
        if layer:
            self._layers_computed += 1
            self._position = direction, layer, layers
            if self.at_each_layer is not None:
                self.at_each_layer()
        self.advance()
        self.check_interrupt()


class _Current(threading.local):
    activity: Activity | None = None


@dataclass(slots=True)
class _Work:
    """What all threads of this process have done."""

    chunks: int = 0


_current: Final = _Current()
_work: Final = _Work()


def advance() -> None:
    """Record that a chunk of work is done. Safe on any thread; never raises."""
    _work.chunks += 1
    if (activity := _current.activity) is not None:
        activity.advance()


def mark_waiting() -> None:
    """Record that the current task waits for a peer. It has not hung, but it is not computing."""
    if (activity := _current.activity) is not None:
        activity.mark_waiting()


def chunks_done() -> int:
    """Return a number that changes whenever any thread calls `advance`."""
    return _work.chunks


def check_interrupt() -> None:
    """Mark a point at which the current task may safely be abandoned. Raises StepInterruptedError."""
    if (activity := _current.activity) is not None:
        activity.check_interrupt()


def in_current_task(work: Callable[..., Result]) -> Callable[..., Result]:
    """Wrap work for another thread, so that it advances the current task and is interrupted with it."""
    activity = _current.activity

    def wrapped(*args: object) -> Result:
        _current.activity = activity
        try:
            return work(*args)
        finally:
            _current.activity = None

    return wrapped


@contextmanager
def checking(check: Callable[[], object]) -> Iterator[None]:
    """Call `check` at each layer that the current task computes. It may raise to abandon the pass."""
    activity = _current.activity or Activity()
    activity.at_each_layer = check
    try:
        yield
    finally:
        activity.at_each_layer = None


@contextmanager
def allowing(seconds: float) -> Iterator[None]:
    """Allow the current task this much longer between signs of progress."""
    activity = _current.activity or Activity()
    activity.allowed_s = seconds
    try:
        yield
    finally:
        activity.advance()
        activity.allowed_s = 0.0


@dataclass(frozen=True, slots=True)
class _LayerHook:
    """A forward hook. It refers to no thread and no module, so the model can be copied."""

    layer: int
    layers: int

    def __call__(self, module: nn.Module, inputs: object, output: object) -> None:
        import torch

        if torch.compiler.is_compiling() or (activity := _current.activity) is None:
            return
        activity.reached("forward", self.layer, self.layers)
        if activity.task_seconds < _SHORT_S:
            return
        first = output[0] if isinstance(output, tuple | list) and output else output
        if (node := getattr(first, "grad_fn", None)) is not None:
            # Bound here, because a device's backward pass runs on one of autograd's threads.
            node.register_prehook(partial(activity.reached, "backward", self.layer, self.layers))


def watch_layers(module: nn.Module) -> None:
    """Make a model's forward and backward passes report progress and be interruptible. Idempotent."""
    import torch

    layers = dict.fromkeys(_layers(module)) or {module: None}
    numbers = {layer: number for number, layer in enumerate(layers, 1)}
    for part in module.modules():
        weights = chain(part.parameters(recurse=False), part.buffers(recurse=False))
        wanted = part in numbers or sum(weight.numel() for weight in weights) >= _LARGE_ELEMENTS
        hooks = part._forward_hooks.values()
        watched = any(isinstance(hook, _LayerHook) for hook in hooks)
        if wanted and not watched and not isinstance(part, torch.jit.ScriptModule):
            part.register_forward_hook(_LayerHook(numbers.get(part, 0), len(numbers)))


def _layers(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the members of the outermost containers, if they have parameters."""
    from torch import nn

    containers = nn.ModuleList, nn.ModuleDict, nn.Sequential
    for child in module.children():
        if not isinstance(module, containers) or isinstance(child, containers):
            yield from _layers(child)
        elif next(child.parameters(), None) is not None:
            yield child

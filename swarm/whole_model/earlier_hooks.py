"""Lets subclasses of `WholeModelMode` call and override its hooks with their earlier signatures.

    _open_model(task, batches, resources)
    _build_learner(task, batches, seed, wanted[, room_bytes])
    _write(path, tensors[, options], *, step, **about)

Subclasses also keep the attributes that are now those of `LocalTraining`. Nothing in the project
itself uses any of this.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias

import trio
from torch import Tensor

from murmura.protocols.earlier_names import ClassT
from murmura.swarm.results.export.stored_model import StoredModel
from murmura.swarm.runtime.hosting.speedups import Speedups
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import Batches, Task
from murmura.swarm.training.learner.workers.opening import open_learner

Hook: TypeAlias = Callable[..., Any]
_EARLIER_OPEN_ARGUMENTS: Final = 3
_IN_LOCAL_TRAINING: Final = {
    "_evaluation": "evaluation",
    "_has_data": "has_data",
    "_learner": "learner",
    "_pace": "recent",
    "_problem": "problem",
    "_retain": "retain",
    "_sample": "sample",
    "_score": "score",
    "_task": "task",
}


def keep_earlier_attributes(cls: ClassT) -> ClassT:
    """Forward a mode's earlier attributes to its `LocalTraining`."""
    for earlier, name in _IN_LOCAL_TRAINING.items():
        setattr(cls, earlier, _forwarded(name))
    return cls


def _forwarded(name: str) -> property:
    return property(
        lambda mode: getattr(mode._local, name),
        lambda mode, value: setattr(mode._local, name, value),
    )


def accept_earlier_hooks(cls: ClassT) -> ClassT:
    """Make each hook that a class defines accept the signature that it was not written for."""
    adapters = {"_open_model": _open_model, "_build_learner": _build_learner, "_write": _write}
    for name, adapt in adapters.items():
        hook = getattr(cls, name)
        if name in vars(cls) or not hasattr(hook, "__wrapped__"):  # its own, or a mixin's
            setattr(cls, name, adapt(hook))
    return cls


def builds_own_learner(open_model: Hook) -> bool:
    """Tell whether an `_open_model` has the earlier signature."""
    parameters = inspect.signature(open_model).parameters.values()
    required = [p for p in parameters if p.default is p.empty and p.kind is p.POSITIONAL_OR_KEYWORD]
    return len(required[1:]) == _EARLIER_OPEN_ARGUMENTS


def _open_model(hook: Hook) -> Hook:
    if builds_own_learner(hook):
        return hook

    async def earlier(mode: Any, task: Task, batches: Batches, resources: Resources) -> Any:
        return await hook(mode, await mode._new_learner(task, batches, resources), resources)

    @functools.wraps(hook)
    async def either(mode: Any, *args: Any, **named: Any) -> Any:
        is_earlier = len(args) + len(named) == _EARLIER_OPEN_ARGUMENTS
        return await (earlier if is_earlier else hook)(mode, *args, **named)

    return either


def _build_learner(hook: Hook) -> Hook:
    parameters = inspect.signature(hook).parameters

    def earlier(
        mode: Any,
        task: Task,
        batches: Batches,
        seed: int,
        wanted: str,
        room_bytes: int | None = None,
    ) -> Learner:
        return open_learner(mode._run, task, batches, wanted, seed=seed, spare_bytes=room_bytes)

    def present(
        mode: Any,
        task: Task,
        batches: Batches,
        wanted: str,
        spare_bytes: int | None,
        speedups: Speedups,
    ) -> Any:
        room = {"room_bytes": spare_bytes} if "room_bytes" in parameters else {}
        return hook(mode, task, batches, mode._seed, wanted, **room)

    @functools.wraps(hook)
    def either(mode: Any, *args: Any, **named: Any) -> Any:
        is_earlier = "seed" in named or any(isinstance(third, int) for third in args[2:3])
        if is_earlier == ("seed" in parameters):
            return hook(mode, *args, **named)
        return earlier(mode, *args, **named) if is_earlier else present(mode, *args, **named)

    return either


def _write(hook: Hook) -> Hook:
    parameters = inspect.signature(hook).parameters

    async def earlier(
        mode: Any,
        path: Path,
        tensors: Callable[[], Mapping[str, Tensor]],
        options: Mapping[str, Any] | None = None,
        *,
        step: int,
        merge: bool = False,
        **about: Any,
    ) -> Any:
        model = StoredModel(step, await trio.to_thread.run_sync(tensors), about)
        return await hook(mode, path, model, options or {"merged": merge or None})

    async def present(mode: Any, path: Path, model: StoredModel, options: Mapping[str, Any]) -> Any:
        form = {"merge": options.get("merged")} if "merge" in parameters else {"options": options}
        return await hook(
            mode, path, lambda: model.parameters, step=model.step, **form, **model.about
        )

    @functools.wraps(hook)
    async def either(mode: Any, *args: Any, **named: Any) -> Any:
        is_earlier = "step" in named
        if is_earlier == ("tensors" in parameters):
            return await hook(mode, *args, **named)
        return await (
            earlier(mode, *args, **named) if is_earlier else present(mode, *args, **named)
        )

    return either

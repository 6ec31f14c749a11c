"""Simulated processes: groups of tasks and threads that can be suspended, or killed without cleanup."""

from __future__ import annotations

import _thread
import contextvars
import fcntl
import io
import os
import sys
import threading
import traceback
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, Final
from unittest import mock

import trio

from murmura.swarm.runtime.hosting import progress
from testkit.world import threads

KILLED: Final = 137
CRASHED: Final = 70
"""The exit code after an uncaught exception."""
CURRENT: Final[contextvars.ContextVar[Process | None]] = contextvars.ContextVar(
    "process", default=None
)
"""Tasks and threads inherit it."""
_real_flock: Final = fcntl.flock


class Process:
    """Runs `main` in a thread, and exits with its result.

    Args:
      layer_s: the virtual time in which it trains one layer on one sequence.
    """

    def __init__(self, name: str, main: Callable[[], int], layer_s: float = 0.0) -> None:
        self.name = name
        self.label = name
        """Tells the nodes of one machine apart in the log."""
        self.environ: dict[bytes, bytes] | None = None
        """Replaces the environment that the others share."""
        self.layer_s = layer_s
        self.trained_s = 0.0
        """When it last began to train a layer."""
        self.computed_s = 0.0
        """When it last began a layer in either direction, with or without gradients."""
        self.chunks_done = 0
        """See `swarm.runtime.hosting.progress.chunks_done`."""
        self.stdin = io.StringIO()
        self.stdout = ""
        self.stderr = ""
        self.code: int | None = None
        self.ended = trio.Event()
        self.is_suspended = False
        self.resources = ExitStack()
        """What the kernel releases when it exits."""
        self.held: list[trio.lowlevel.Task] = []
        context = contextvars.Context()
        context.run(CURRENT.set, self)
        context.run(threads.spawn, lambda: self._run(main))

    def __repr__(self) -> str:
        return f"<{self.name}: exit code {self.code}, {(self.stdout + self.stderr)[-600:]!r}>"

    async def suspend(self) -> None:
        self.is_suspended = True
        await trio.lowlevel.checkpoint()  # tasks that were already scheduled take a last step
        await trio.lowlevel.checkpoint()

    def resume(self) -> None:
        if self.code is None:
            self.is_suspended = False
            _run_queue().extend(self.held)
            self.held.clear()

    async def kill(self) -> None:
        await self.suspend()
        await self._exit(KILLED)

    def _run(self, main: Callable[[], int]) -> None:
        try:
            code = main()
        except BaseException:  # noqa: BLE001 - as the interpreter does
            traceback.print_exc()
            code = CRASHED
        threads.wait(self._exit, code)

    async def _exit(self, code: int) -> None:
        if self.code is None:
            self.code = code
            self.is_suspended = True  # threads that it has abandoned end with it
            self.resources.close()
            self.ended.set()


class Scheduler(trio.abc.Instrument):
    """Holds back the tasks of suspended processes. Unlike cancelling, that runs no `finally`."""

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        process = task.context.get(CURRENT)
        if process is not None and process.is_suspended:
            process.held.append(_run_queue().pop())


def install() -> None:
    """Give each process its own environment, input, output, locks and count of work."""
    os.environ.__class__ = _Environment
    sys.stdin = _Input()
    sys.stdout = _Output("stdout", sys.stdout)
    sys.stderr = _Output("stderr", sys.stderr)
    fcntl.flock = _flock
    mock.patch.object(progress, "_work", _WorkPerProcess()).start()
    for module in [each for name, each in sys.modules.items() if name.startswith("murmura.")]:
        for name, value in vars(module).items():
            if isinstance(value, _thread.LockType | _thread.RLock):
                setattr(module, name, _LockPerProcess())


def _run_queue() -> Any:
    return trio._core._run.GLOBAL_RUN_CONTEXT.runner.runq


def _flock(file: Any, operation: int) -> None:
    _real_flock(file, operation)
    if process := CURRENT.get():
        descriptor = file if isinstance(file, int) else file.fileno()
        process.resources.callback(_unlock, process, descriptor, os.fstat(descriptor))


def _unlock(process: Process, descriptor: int, locked: os.stat_result) -> None:
    with suppress(OSError):
        if process.code == KILLED and os.path.samestat(locked, os.fstat(descriptor)):
            _real_flock(descriptor, fcntl.LOCK_UN)


class _Environment(os._Environ):
    @property
    def _data(self) -> Any:
        process = CURRENT.get()
        return (process and process.environ) or vars(self)["_data"]


class _LockPerProcess:
    def __init__(self) -> None:
        self._locks = defaultdict[Process | None, Any](threading.RLock)

    def __enter__(self) -> None:
        self._locks[CURRENT.get()].acquire()

    def __exit__(self, *_: object) -> None:
        self._locks[CURRENT.get()].release()


class _WorkPerProcess:
    @property
    def chunks(self) -> int:
        return process.chunks_done if (process := CURRENT.get()) else 0

    @chunks.setter
    def chunks(self, count: int) -> None:
        if process := CURRENT.get():
            process.chunks_done = count


class _Input(io.StringIO):
    def readline(self, size: int = -1) -> str:
        return process.stdin.readline(size) if (process := CURRENT.get()) else ""


class _Output(io.TextIOBase):
    encoding = "utf-8"
    errors = "strict"

    def __init__(self, name: str, real: Any) -> None:
        self._name = name
        self._real = real

    def write(self, text: str) -> int:
        if process := CURRENT.get():
            setattr(process, self._name, getattr(process, self._name) + text)
        else:
            self._real.write(text)
            self._real.flush()
        return len(text)

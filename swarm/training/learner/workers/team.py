"""One set of worker processes, from their start until the first of them fails."""

from __future__ import annotations

import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import outcome
import torch
from torch import Tensor

from murmura.swarm.runtime.hosting.channel import Channel, ChannelClosedError, Message
from murmura.swarm.runtime.hosting.progress import advance, check_interrupt
from murmura.swarm.runtime.system.tether import tethered_group
from murmura.swarm.training.learner.workers.group import Group
from murmura.swarm.training.learner.workers.messages import Setup

COMMAND = (sys.executable, "-P", "-m", "murmura.swarm.training.learner.workers")
STALLED_S = 60.0
"""A worker that has shown no progress for this long has failed."""
_POLL_S: Final = 0.05
_EXIT_S: Final = 2.0


class WorkerError(Exception):
    """A worker has failed. `device` is None if no single one is at fault."""

    def __init__(self, device: str | None, reason: str) -> None:
        super().__init__(f"the worker on {device} {reason}" if device else reason)
        self.device = device


@dataclass(slots=True)
class _Process:
    device: str
    process: subprocess.Popen[bytes]
    channel: Channel
    answer: Message | None = None
    progressed_s: float = field(default_factory=time.monotonic)

    def read(self) -> None:
        """Take the messages that have arrived. Raises WorkerError."""
        try:
            while self.channel.has_message():
                message = self.channel.receive()
                if message["kind"] == "failed":
                    raise WorkerError(self.device, f"failed: {message['reason']}")
                if message["kind"] == "alive":
                    progressed_s = time.monotonic() - message["stalled_s"]
                    self.progressed_s = max(self.progressed_s, progressed_s)
                else:
                    self.answer = message
        except ChannelClosedError:
            raise WorkerError(self.device, self._ending()) from None

    def _ending(self) -> str:
        with suppress(subprocess.TimeoutExpired):
            if (status := self.process.wait(_EXIT_S)) < 0:
                return f"was ended by signal {-status} ({signal.strsignal(-status)})"
        return f"exited with status {self.process.returncode}"


class Team:
    """Every method that waits raises WorkerError rather than hang. After any error, call `close`."""

    def __init__(self, setup: Setup, devices: Sequence[str]) -> None:
        self._folder = Path(tempfile.mkdtemp(prefix="murmura-"))
        self._processes: list[_Process] = []
        self._group: Group | None = None
        self._is_connected = False
        self.may_be_in_collective = False
        """After an error: whether a rank may have been communicating, rather than computing."""
        self._thread: threading.Thread | None = None
        self._end = weakref.finalize(self, _end, self._processes, self._folder)
        start = {"setup": setup.to_plain(), "folder": str(self._folder), "ranks": len(devices) + 1}
        for rank, device in enumerate(devices, 1):
            self._processes.append(worker := _spawn(device))
            with suppress(ChannelClosedError):  # the next read finds the cause
                worker.channel.send("start", rank=rank, device=device, **start)

    @property
    def is_connected(self) -> bool:
        return self._is_connected

    def has_answered(self) -> bool:
        """Tell whether all workers are ready, or have computed their shares."""
        for worker in self._processes:
            worker.read()
            if worker.answer is None and time.monotonic() > worker.progressed_s + STALLED_S:
                self.may_be_in_collective = self._is_connected
                raise WorkerError(worker.device, f"made no progress for {STALLED_S:g} s")
        return all(worker.answer is not None for worker in self._processes)

    def answers(self) -> list[Message]:
        """Wait for the workers' answers."""
        while not self.has_answered():
            select.select([worker.channel for worker in self._processes], [], [], _POLL_S)
            advance()
            check_interrupt()
        return [worker.answer for worker in self._processes if worker.answer is not None]

    def connect(self, device: torch.device, *, nccl: bool = True) -> None:
        """Form the group, once the workers are ready."""

        def connect() -> None:
            self._send_all("connect", nccl=nccl)
            self._group = Group(self._folder, 0, len(self._processes) + 1, device, nccl=nccl)
            self._group.connect()

        self.answers()
        self._watched(connect)
        self._is_connected = True

    def assign(self, parameters: Tensor, jobs: Sequence[Message]) -> None:
        """Send each worker its job, and the parameters (n,) to compute with."""

        def assign() -> None:
            assert self._group is not None
            for worker, job in zip(self._processes, jobs, strict=True):
                worker.channel.send("compute", **job)
            self._group.broadcast(parameters)

        for worker in self._processes:
            worker.answer = None
            worker.progressed_s = time.monotonic()
        self._watched(assign)

    def add_gradients(self, gradient: Tensor) -> None:
        """Add the workers' gradients to ours (n,), once they have answered."""

        def add() -> None:
            assert self._group is not None
            self._send_all("reduce")
            self._group.reduce(gradient)

        self._watched(add)

    def close(self) -> None:
        """End the processes, and the collective in progress with them."""
        self._end()
        if self._group is not None:
            self._group.abort()
            if self._thread is not None:
                self._thread.join(_EXIT_S)

    def _send_all(self, kind: str, **fields: object) -> None:
        for worker in self._processes:
            worker.channel.send(kind, **fields)

    def _watched(self, collective: Callable[[], None]) -> None:
        """Run a collective on another thread, because none can be interrupted when a rank fails."""
        results: list[outcome.Outcome[None]] = []
        is_done = threading.Event()

        def run() -> None:
            results.append(outcome.capture(collective))
            is_done.set()

        for worker in self._processes:
            worker.read()
        self.may_be_in_collective = True
        self._thread = threading.Thread(target=run, name="group", daemon=True)
        self._thread.start()
        started_s = time.monotonic()
        while not is_done.wait(_POLL_S):
            for worker in self._processes:
                worker.read()
            if time.monotonic() > started_s + STALLED_S:
                silent = min(self._processes, key=lambda worker: worker.progressed_s)
                raise WorkerError(silent.device, f"did not respond for {STALLED_S:g} s")
            advance()
            check_interrupt()
        if isinstance(result := results[0], outcome.Error):
            select.select([worker.channel for worker in self._processes], [], [], _EXIT_S)
            for worker in self._processes:  # a worker's own account is the better one
                worker.read()
            reason = str(result.error).strip().partition("\n")[0]
            raise WorkerError(None, f"the devices cannot communicate: {reason}")
        self.may_be_in_collective = False


def _spawn(device: str) -> _Process:
    ours, theirs = socket.socketpair()
    with theirs:
        try:
            process = subprocess.Popen(
                [*COMMAND, str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                process_group=tethered_group(),
            )
        except OSError as error:
            ours.close()
            raise WorkerError(device, f"cannot start: {error}") from error
    return _Process(device, process, Channel(ours))


def _end(processes: Sequence[_Process], folder: Path) -> None:
    for worker in processes:
        worker.process.kill()
    for worker in processes:
        with suppress(subprocess.TimeoutExpired):  # stuck in a driver
            worker.process.wait(_EXIT_S)
        worker.channel.close()
    shutil.rmtree(folder, ignore_errors=True)

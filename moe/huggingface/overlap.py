"""Hides the latency of remote experts: while one microbatch waits for its hosts, another computes.

The library's forward pass cannot be suspended, so each microbatch in flight has a thread. They take
turns, and together use no more cores than one would.
"""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import chain
from typing import Final

import torch
from torch import Tensor, nn

from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.moe.layer_calls import Microbatch
from murmura.swarm.runtime.hosting.progress import in_current_task
from murmura.swarm.training.learner.batch import Batch
from murmura.swarm.training.learner.passes import Passes


class _Lane(threading.local):
    turn: threading.Lock | None = None
    microbatch: Microbatch | None = None


_lane: Final = _Lane()


class Overlap:
    """Computes a learner's batches, as its `FurtherDevices` would.

    Args:
      count: microbatches in flight.
      loss: returns the mean over a microbatch.
      step: returns the run's progress.
    """

    active: tuple[str, ...] = ()
    restarts = 0
    warnings: tuple[str, ...] = ()

    def __init__(
        self, count: int, loss: Callable[[nn.Module, Batch], Tensor], step: Callable[[], int]
    ) -> None:
        self._count = count
        self._loss = loss
        self._step = step
        self._turn = threading.Lock()
        self._modules: list[nn.Module] = []
        self._budget: int | None = None
        self._pool: ThreadPoolExecutor | None = None

    def compute(self, own: Passes, batch: Batch, *, gradient: bool) -> float:
        if not gradient:
            return own.compute(batch, len(batch.x), gradient=False)
        return own.microbatches.retrying(lambda: self._differentiate(own, batch))

    def close(self) -> None:
        if self._pool is not None:
            self._pool.shutdown()
            self._pool = None

    def _differentiate(self, own: Passes, batch: Batch) -> float:
        if self._budget != own.microbatches.activation_budget:  # the aliases have copied it
            self._budget = own.microbatches.activation_budget
            self.close()
        if self._pool is None:
            self._modules = [_alias(own.hosted.module) for _ in range(self._count)]
            threads = torch.get_num_threads()
            self._pool = ThreadPoolExecutor(
                self._count, "microbatch", initializer=torch.set_num_threads, initargs=(threads,)
            )
        parts = self._split(own, batch)
        work = in_current_task(self._work)
        lanes = [self._pool.submit(work, own, module, parts) for module in self._modules]
        if errors := [error for lane in lanes if (error := lane.exception())]:
            own.hosted.reset_gradient()
            self.close()
            raise errors[0]
        own.hosted.gradient().div_(len(batch.x))
        return sum(lane.result() for lane in lanes) / len(batch.x)

    def _split(self, own: Passes, batch: Batch) -> Generator[Batch, None, None]:
        """The microbatches in flight share the memory that one could have."""
        for part in own.microbatches.split(batch):
            for rows in torch.arange(len(part.x)).chunk(self._count):
                yield part.take(rows.tolist())

    def _work(self, own: Passes, module: nn.Module, parts: Generator[Batch, None, None]) -> float:
        """Differentiate and return the sum of sequences' losses. A failure ends `parts` for all."""
        total = 0.0
        _lane.turn = self._turn
        with self._turn, closing(parts):
            for part in parts:
                _lane.microbatch = Microbatch(float(len(part.x)), self._step())
                with own.acceleration.precision():
                    loss = self._loss(module, part.to(own.hosted.device)) * len(part.x)
                own.hosted.backpropagate(loss)
                total += loss.item()
        return total


@contextmanager
def waiting() -> Iterator[None]:
    """Let another microbatch compute during this block."""
    if (turn := _lane.turn) is None:
        yield
        return
    turn.release()
    try:
        yield
    finally:
        turn.acquire()


def current_microbatch() -> Microbatch:
    if _lane.microbatch is None:
        raise LocalProtocolError("remote experts are trained only within an Overlap")
    return _lane.microbatch


def _alias(module: nn.Module) -> nn.Module:
    """Return a copy with the same tensors. A pass sets hooks, which must not affect other passes."""
    shared = {id(tensor): tensor for tensor in chain(module.parameters(), module.buffers())}
    return copy.deepcopy(module, shared)

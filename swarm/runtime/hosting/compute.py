"""A thread that runs all work of one device for trio tasks. Only `torch_threads` imports torch.

- Work runs oldest first, one batch at a time (`swarm.runtime.hosting.batching`). A full queue raises.
- `reserve` holds back other work for that of `run_urgent`.
- Cancelling a waiter withdraws work that has not started. Started work is always awaited and its
  result returned, with the cancellation delivered at the next trio checkpoint. The caller therefore
  always knows whether its work was counted.
- At shutdown, `interrupt` ends a forward or backward pass at its next layer. None of it is counted.
- `on_value` runs on the trio thread, in the order in which results were produced. Tasks wake in any
  order, so bookkeeping that later work relies on belongs in `on_value`.
"""

from __future__ import annotations

import functools
import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Final, TypeVar, cast

import outcome
import trio

from murmura.protocols.errors import LocalProtocolError
from murmura.swarm.runtime.hosting.batching import BatchQueue, Task, Urgency
from murmura.swarm.runtime.hosting.errors import BusyError, ClosedError, StepInterruptedError
from murmura.swarm.runtime.hosting.progress import Activity
from murmura.swarm.runtime.hosting.speedups import NO_SPEEDUPS, Speedups
from murmura.swarm.runtime.hosting.threads import load_torch
from murmura.swarm.runtime.system.calls import be_nice

log = logging.getLogger(__name__)

Item = TypeVar("Item")
Result = TypeVar("Result")

CLOSE_S: Final = 10.0
"""Longer than any batch on a working device, and well within the node's 25 s shutdown limit."""


@dataclass(slots=True)
class ComputeStats:
    """Counters written by the compute thread and readable from any thread."""

    batches: int = 0
    tasks: int = 0
    refused: int = 0
    """Tasks that found the queue full."""
    withdrawn: int = 0
    """Tasks whose waiter was cancelled before they began."""
    busy_s: float = 0.0
    waited_s: float = 0.0
    """Total time that tasks spent in the queue."""


@dataclass(slots=True, eq=False)
class _Job(Task):
    work: Callable[[Sequence[Any]], Sequence[outcome.Outcome[Any]]]
    item: Any
    waiter: trio.lowlevel.Task
    on_value: Callable[[], None] | None
    asked_s: float


class ComputeThread(AbstractAsyncContextManager["ComputeThread"]):
    """Use as `async with ComputeThread(...) as compute: await compute.run(fn, ...)`.

    Args:
      name: Thread name, as shown by tools.
      prepare: Called on the thread before any work, such as `torch_threads(2)`.
      nice: Niceness (0 to 19) of the thread and its children, so the user's programs take priority.
      queue_max: Maximum number of queued tasks. The longest wait is about this many batches.
      batch_max: Maximum number of microbatches per batch.
      device: The requested device; see `swarm.runtime.hosting.device`.
      spare_bytes: Memory that may be used to save work.
    """

    def __init__(
        self,
        name: str,
        *,
        prepare: Callable[[], None] = lambda: None,
        nice: int = 0,
        queue_max: int = 64,
        batch_max: int = 1,
        device: str = "cpu",
        spare_bytes: int = 0,
        speedups: Speedups = NO_SPEEDUPS,
    ) -> None:
        self.device = device
        self.spare_bytes = spare_bytes
        self.speedups = speedups
        self.stats = ComputeStats()
        self.at_close: list[Callable[[], None]] = []
        """Called on the thread after its last task."""
        self._prepare = prepare
        self._nice = nice
        self._queue: BatchQueue[_Job] = BatchQueue(tasks_max=queue_max, size_max=batch_max)
        self._changed = threading.Condition()  # guards _queue and _closed; never held during work
        self._closed = False
        self._reserved_until_s = -math.inf
        self._trio: trio.lowlevel.TrioToken | None = None
        self.activity = Activity()
        self.interrupted = trio.Event()
        """Set once a task of `run_own` has been interrupted: its result will never come."""
        self._exited = trio.Event()
        # A daemon, so that a device that hangs cannot keep the process from ending.
        self._thread = threading.Thread(target=self._main, name=name, daemon=True)

    async def __aenter__(self) -> ComputeThread:
        self._trio = trio.lowlevel.current_trio_token()
        self._thread.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Reject queued tasks, and wait up to `CLOSE_S` for the running one."""
        self.interrupt()
        self._exited.set()
        with self._changed:
            self._closed = True
            self._changed.notify()
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(self._thread.join, CLOSE_S)
        if self._thread.is_alive():
            log.warning("compute thread abandoned: name=%s", self._thread.name)

    @property
    def waiting(self) -> int:
        """Number of tasks not yet started: the queue length that peers may see."""
        return len(self._queue)

    @property
    def task_seconds(self) -> float:
        """Elapsed time of the running batch, or 0 if idle."""
        return self.activity.task_seconds

    def interrupt(self, after_s: float = 0.0) -> None:
        """From now on, stop tasks older than `after_s` at their next layer. Those without layers finish."""
        self.activity.interrupt_after_s = min(after_s, self.activity.interrupt_after_s)
        self.reserve(0.0)

    def reserve(self, seconds: float) -> None:
        """Keep the thread for urgent tasks, unless it is shutting down. Replaces a reservation."""
        is_granted = seconds > 0 and self.activity.interrupt_after_s == math.inf
        if is_granted or self._reserved_until_s > -math.inf:
            with self._changed:
                self._reserved_until_s = time.perf_counter() + seconds if is_granted else -math.inf
                self._changed.notify()

    async def run(self, fn: Callable[..., Result], *args: Any) -> Result:
        """Return `fn(*args)`, run on the thread. Raises BusyError, ClosedError and errors of `fn`."""
        call = functools.partial(fn, *args)
        return cast("Result", await self._submit(_alone, call))

    async def run_urgent(self, fn: Callable[..., Result], *args: Any) -> Result:
        """Like `run`, but ahead of other tasks while the thread is reserved."""
        call = functools.partial(fn, *args)
        return cast("Result", await self._submit(_alone, call, urgency="urgent"))

    async def run_own(self, fn: Callable[..., Result], *args: Any) -> Result:
        """Like `run`, for the node's own few jobs, which a queue full of peers' calls must not block.

        Raises ClosedError and errors of `fn`. If the task is interrupted, the caller waits until it is
        cancelled or the thread closes: an error would stop its mode before the last checkpoint.
        """
        call = functools.partial(fn, *args)
        with suppress(StepInterruptedError):
            return cast("Result", await self._submit(_alone, call, urgency="own"))
        log.info("computation interrupted: thread=%s", self._thread.name)
        self.interrupted.set()
        await self._exited.wait()
        raise ClosedError("the compute thread is closing")

    async def run_joined(
        self,
        work: Callable[[Sequence[Item]], Sequence[outcome.Outcome[Result]]],
        item: Item,
        *,
        key: object,
        size: int = 1,
        on_value: Callable[[], None] | None = None,
    ) -> Result:
        """Run an item in a batch with queued items of the same key, and return its result.

        Args:
          work: Maps the items, oldest first, to one outcome each. Equal keys must imply equal `work`.
          size: Number of microbatches in this item.
          on_value: Called on the trio thread with a successful result. Must not raise.
        """
        return cast("Result", await self._submit(work, item, key=key, size=size, on_value=on_value))

    async def _submit(
        self,
        work: Callable[[Sequence[Any]], Sequence[outcome.Outcome[Any]]],
        item: Any,
        *,
        key: object = None,
        size: int = 1,
        on_value: Callable[[], None] | None = None,
        urgency: Urgency = "ordinary",
    ) -> Any:
        await trio.lowlevel.checkpoint_if_cancelled()
        waiter = trio.lowlevel.current_task()
        job = _Job(key, size, work, item, waiter, on_value, time.perf_counter(), urgency=urgency)
        with self._changed:
            if self._closed or self._trio is None:
                raise ClosedError("the compute thread is not running; its log says why")
            if not self._queue.add(job, bounded=urgency != "own"):
                self.stats.refused += 1
                raise BusyError("the queue of the compute thread is full")
            self._changed.notify()

        def withdraw(_: object) -> trio.lowlevel.Abort:
            with self._changed:
                if not self._queue.withdraw(job):
                    return trio.lowlevel.Abort.FAILED
            self.stats.withdrawn += 1
            return trio.lowlevel.Abort.SUCCEEDED

        return await trio.lowlevel.wait_task_rescheduled(withdraw)

    # --- on the compute thread ---

    def _main(self) -> None:
        be_nice(self._nice)  # torch's threads inherit it
        try:
            with self.activity:
                self._prepare()
        except Exception:
            log.exception("compute thread cannot start: name=%s", self._thread.name)
            with self._changed:
                self._closed = True
        while batch := self._next():
            self._do(batch)
            del batch  # its arguments may be large, and the next task far off
        for close in self.at_close:
            close()

    def _next(self) -> list[_Job]:
        """Wait for work; empty means that the thread should end."""
        with self._changed:
            while not self._closed:
                reserved_s = self._reserved_until_s - time.perf_counter()
                if batch := self._queue.take(is_reserved=reserved_s > 0):
                    return batch
                self._changed.wait(reserved_s if reserved_s > 0 else None)
            while refused := self._queue.take():
                self._deliver(
                    refused,
                    [outcome.Error(ClosedError("the compute thread is closing")) for _ in refused],
                )
            return []

    def _do(self, batch: list[_Job]) -> None:
        begun_s = time.perf_counter()
        results: Sequence[outcome.Outcome[Any]]
        try:
            with self.activity:
                results = batch[0].work([job.item for job in batch])
            if len(results) != len(batch):
                raise LocalProtocolError(f"{len(batch)} items gave {len(results)} results")
        except Exception as error:  # noqa: BLE001 - the boundary: whatever the work raises belongs to its waiters
            results = [outcome.Error(error) for _ in batch]
        self.stats.batches += 1
        self.stats.tasks += len(batch)
        self.stats.busy_s += time.perf_counter() - begun_s
        self.stats.waited_s += sum(begun_s - job.asked_s for job in batch)
        self._deliver(batch, results)

    def _deliver(self, batch: Sequence[_Job], results: Sequence[outcome.Outcome[Any]]) -> None:
        """Wake all waiters of a batch with one entry into the event loop."""
        assert self._trio is not None
        self._trio.run_sync_soon(_wake, tuple(zip(batch, results, strict=True)))


def torch_threads(count: int) -> Callable[[], None]:
    """Return a `prepare` that loads torch and lets it use `count` cores from this thread."""
    return functools.partial(load_torch, count)


def _alone(calls: Sequence[Callable[[], Any]]) -> list[outcome.Outcome[Any]]:
    return [outcome.Value(call()) for call in calls]


def _wake(pairs: Sequence[tuple[_Job, outcome.Outcome[Any]]]) -> None:
    for job, result in pairs:
        if job.on_value is not None and isinstance(result, outcome.Value):
            job.on_value()
        trio.lowlevel.reschedule(job.waiter, result)

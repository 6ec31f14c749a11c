"""Batching policy of the compute thread: the oldest task, plus those that can be batched with it.

Pure logic without a clock, torch or threads.
- The oldest waiting task is normally in the next batch, so no task starves.
- Tasks with the same key join it in order. The first that does not fit ends the batch, so a small
  task never overtakes a larger one of its kind.
- A task without a key is a barrier that no batch crosses. Discarding a gradient relies on this.
- While the thread is reserved, only urgent tasks are taken. The node's own tasks suspend that, since
  peers may be waiting for them with a deadline. The caller bounds the reserved time.
- The queue is bounded. When it is full, a task is refused immediately and its peer tries elsewhere.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Generic, Literal, TypeAlias, TypeVar

T = TypeVar("T", bound="Task")
Urgency: TypeAlias = Literal["ordinary", "urgent", "own"]


@dataclass(slots=True, eq=False)
class Task:
    """A queued unit of work, compared by identity."""

    key: Hashable | None
    """Tasks with equal keys (call kind, step, sample shape) can be batched. None runs alone."""
    size: int
    """Microbatches, or whatever `BatchQueue.size_max` counts."""
    urgency: Urgency = field(default="ordinary", kw_only=True)


class BatchQueue(Generic[T]):
    """Waiting tasks in order of arrival."""

    def __init__(self, *, tasks_max: int, size_max: int) -> None:
        self._tasks: deque[T] = deque()
        self._tasks_max = tasks_max
        self._size_max = size_max

    def __len__(self) -> int:
        return len(self._tasks)

    def add(self, task: T, *, bounded: bool = True) -> bool:
        """Append a task. Return False if it is `bounded` and the queue is full."""
        if bounded and len(self._tasks) >= self._tasks_max:
            return False
        self._tasks.append(task)
        return True

    def withdraw(self, task: T) -> bool:
        """Remove a task that is no longer awaited. Return False if it was already taken."""
        try:
            self._tasks.remove(task)
        except ValueError:
            return False
        return True

    def take(self, *, is_reserved: bool = False) -> list[T]:
        """Remove and return the next batch, oldest first; empty when nothing may run.

        A task larger than the maximum is done alone.
        """
        if not self._tasks:
            return []
        if is_reserved and all(task.urgency != "own" for task in self._tasks):
            urgent = [task for task in self._tasks if task.urgency == "urgent"][:1]
            for task in urgent:
                self._tasks.remove(task)
            return urgent
        oldest = self._tasks.popleft()
        batch = [oldest]
        if oldest.key is None:
            return batch
        size = oldest.size
        joinable = itertools.takewhile(lambda task: task.key is not None, tuple(self._tasks))
        for task in joinable:
            if task.key != oldest.key:
                continue
            size += task.size
            if size > self._size_max:
                break
            self._tasks.remove(task)
            batch.append(task)
        return batch

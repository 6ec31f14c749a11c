"""A stage's side of a commit: all-reduces its gradient with the other replicas, and keeps the result until the step is decided."""

from __future__ import annotations

import logging
from collections.abc import Callable

import trio
from torch import Tensor

from murmura.protocols.pipeline.events import Event, ReduceFailed, ReduceFinished, StartReduce
from murmura.protocols.pipeline.view import Record
from murmura.swarm.pipeline.reduction.all_reduce import (
    Reduction,
    ReductionFailedError,
)
from murmura.swarm.pipeline.reduction.gradient_check import GradientCheck
from murmura.swarm.pipeline.stage.gradient import ReducedGradient
from murmura.swarm.pipeline.stage.state import StageState
from murmura.swarm.runtime.hosting.compute import ComputeThread

log = logging.getLogger(__name__)


class Committing:
    """Runs one all-reduce at a time. A new one cancels the previous one.

    Args:
      state: Holds the stage, and applies the committed step.
      feed: Receives the outcome of each all-reduce.
    """

    def __init__(
        self,
        reduction: Reduction,
        state: StageState,
        compute: ComputeThread,
        *,
        feed: Callable[[Event], None],
        check: GradientCheck | None = None,
    ) -> None:
        self._reduction = reduction
        self._state = state
        self._compute = compute
        self._feed = feed
        self._check = check
        self._scope: trio.CancelScope | None = None
        self._reduced: dict[bytes, ReducedGradient] = {}
        """The reduced gradients that the next record may name, by hash."""

    def start(self, asked: StartReduce, nursery: trio.Nursery) -> None:
        self.stop()
        self._scope = trio.CancelScope()
        nursery.start_soon(self._reduce, asked, self._scope)

    def stop(self) -> None:
        if self._scope is not None:
            self._scope.cancel()
            self._scope = None

    def forget(self) -> None:
        """Drop the reduced gradients, which can no longer be committed."""
        self.stop()
        self._reduced.clear()

    def apply(self, record: Record) -> None:
        """Apply the reduced gradient that this record commits."""
        assert self._state.stage is not None
        reduced = self._reduced[record.stages[self._state.stage].gradient_hash]
        self._reduced.clear()
        self._state.apply(record, reduced)

    async def _contribution(self, asked: StartReduce) -> tuple[Tensor, float]:
        """Return the local gradient on the CPU, and the local sum of losses."""
        if not self._reduction.contributes(asked):
            return await self._state.zero_gradient(), 0.0
        host = await self._state.built()
        gradient = host.stage.gradient()
        if not gradient.is_cpu:
            gradient = await self._compute.run_own(gradient.cpu)
        return gradient, host.loss_sum()

    async def _checked(self, asked: StartReduce, gradient: Tensor) -> ReducedGradient | bytes:
        """Return the reduced gradient, or the hash that rejects it. Raises ReductionFailedError."""
        if self._check is None:
            return await self._reduction.reduce(asked, gradient)
        result = await self._check.reduce(asked, gradient, self._state.complete)
        return result if isinstance(result, ReducedGradient) else result.as_hash(self._check.me)

    async def _reduce(self, asked: StartReduce, scope: trio.CancelScope) -> None:
        with scope:
            gradient, loss_sum = await self._contribution(asked)
            try:
                reduced = await self._checked(asked, gradient)
            except ReductionFailedError as failure:
                log.warning("reduction failed: step=%d reason=%s", asked.step, failure)
                now_s = trio.current_time()
                self._feed(ReduceFailed(now_s, asked.index, asked.ballot, failure.peer))
                return
            if isinstance(reduced, bytes):
                await trio.lowlevel.checkpoint_if_cancelled()
                now_s = trio.current_time()
                self._feed(ReduceFinished(now_s, asked.index, asked.ballot, reduced, 0.0, 0.0))
                return
            reduced = await self._state.stored(reduced)
            state_hash = await self._state.offered_root(asked.step - 1)
            # Work on a compute thread is not interrupted, so a cancelled all-reduce may get this far.
            await trio.lowlevel.checkpoint_if_cancelled()
            self._reduced = {h: r for h, r in self._reduced.items() if r.index == asked.index}
            self._reduced[reduced.gradient_hash] = reduced
            self._feed(
                ReduceFinished(
                    trio.current_time(),
                    asked.index,
                    asked.ballot,
                    reduced.gradient_hash,
                    reduced.squared_norm,
                    loss_sum,
                    state_hash,
                )
            )

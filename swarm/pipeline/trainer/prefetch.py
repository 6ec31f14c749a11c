"""Connects the steps of a pipeline to its data source."""

from __future__ import annotations

from typing import Final

import trio

from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.source import DataSource

_AHEAD_TOKENS: Final = 1 << 20
_AHEAD_STEPS: Final = 3
_POLL_S: Final = 1.0


class Prefetch:
    """Steps count from 1. Every node prepares all microbatches, since it may train or check any."""

    def __init__(self, source: DataSource, run: RunSpec) -> None:
        self._source = source
        self._batch = run.training.batch
        self._end = run.training.steps * self._batch
        self._ahead = max(
            _AHEAD_STEPS * self._batch, _AHEAD_TOKENS // pipeline_of(run).model.context
        )
        self._followed = 0

    def advance(self, step: int) -> bool:
        """Prepare the data from this step on. Return False while the step has to wait for it."""
        start = self._positions(step).start
        if step != self._followed:
            self._followed = step
            self._source.expect([range(start, min(self._end, start + self._ahead))], end=self._end)
        return start >= self._end or self.has(step)

    def has(self, step: int) -> bool:
        """Tell whether a step's batches can be read without blocking, for any step that a peer names."""
        positions = self._positions(step)
        return 0 <= positions.start < self._end and self._source.has(positions)

    async def ready(self, step: int) -> None:
        """Wait until `has` is true. A step after the last is only for validation."""
        if self._positions(step).start < self._end:
            await self._source.ready(self._positions(step))

    async def ready_soon(self, step: int) -> None:
        """Like `ready`, but return early, since other trainers may finish the step meanwhile."""
        with trio.move_on_after(_POLL_S):
            await self.ready(step)

    def _positions(self, step: int) -> range:
        return range((step - 1) * self._batch, step * self._batch)

"""Draws a learner's next batch while a GPU finishes the current one.

This happens on the compute thread, once a step's kernels are queued. Another thread would compete
for the interpreter while they are being launched.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.training.learner.batch import Batch


class NextBatch:
    """Holds one batch. A wrong guess is discarded, so the order of the data never changes."""

    def __init__(self) -> None:
        self._expected: tuple[Callable[[Any], Batch], object] | None = None
        self._batch: Batch | None = None

    def take(self, draw: Callable[[Any], Batch], index: object, *, then: object) -> Batch:
        """Return `draw(index)`, and expect `draw(then)` next unless `then` is None."""
        batch = self._batch if self._expected == (draw, index) else None
        self._expected = None if then is None else (draw, then)
        self._batch = None
        return draw(index) if batch is None else batch

    def prepare(self) -> None:
        if self._expected is not None and self._batch is None:
            draw, index = self._expected
            with suppress(DataError):  # `take` raises it, if the batch is needed
                self._batch = draw(index)

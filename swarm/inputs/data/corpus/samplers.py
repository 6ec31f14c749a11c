"""Microbatches of a corpus as a pure function of the seed and the step: peers need no shared state."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, Protocol

import numpy as np

from murmura.protocols.frames import TensorSpec
from murmura.swarm.inputs.data.corpus.order import sample_at
from murmura.swarm.inputs.data.corpus.store import key_of
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.sequences import IGNORED, PADDING, Batching, Row, TokenBatch

if TYPE_CHECKING:
    from murmura.swarm.inputs.data.corpus.split import Corpus, Sequences


FILLER: Final = (~0, ~0)
"""Completes the last validation batch. It has no targets."""


class Examples(Protocol):
    """Rows of tokens, with `~t` for those that are not learned."""

    @property
    def mean_length(self) -> float: ...

    def training_rows(self, positions: Sequence[int], seed: int) -> Sequence[Row]:
        """Return the rows at these positions of the seed's order."""
        ...

    def validation_rows(self, count: int) -> Sequence[Row]: ...


def count_targets(row: Row) -> int:
    return int(np.count_nonzero(np.asarray(row[1:]) >= 0))


class ExampleSampler:
    """One example per row, padded to the longest of its microbatch.

    As in `transformers`, targets are not shifted and `IGNORED` marks those that are not learned.
    The first position is never a target. It holds, as float32, the mean number of targets per row
    in the whole step, so that every microbatch can compute its share of the step's mean loss.

    Args:
      weight: counts a row's terms in that mean.
    """

    def __init__(
        self, corpus: Examples, batching: Batching, weight: Callable[[Row], int] = count_targets
    ) -> None:
        self._weight = weight
        self.mean_length = corpus.mean_length
        self._corpus = corpus
        self._batching = batching
        self._latest: tuple[int, Sequence[Row], float] = (-1, (), 0.0)
        self._validation = corpus.validation_rows(batching.evaluation_samples)
        rows = -(-batching.evaluation_samples // batching.sequences) * batching.sequences
        self._validation_mean = sum(map(self._weight, self._validation)) / rows

    def training_batch(self, step: int, index: int) -> TokenBatch:
        cached_step, rows, mean = self._latest
        if cached_step != step:
            rows, mean = self._rows(self._batching.step_positions(step))
            self._latest = step, rows, mean
        return collate(rows[self._batching.microbatch(index)], mean)

    def batch_at(self, positions: Sequence[int]) -> TokenBatch:
        """Return the samples at these positions of the training order, as one whole step."""
        return collate(*self._rows(positions))

    def _rows(self, positions: Sequence[int]) -> tuple[Sequence[Row], float]:
        rows = self._corpus.training_rows(positions, self._batching.seed)
        return rows, sum(map(self._weight, rows)) / len(rows)

    def held_out_batch(self, index: int) -> TokenBatch:
        chosen = self._validation[self._batching.microbatch(index)]
        filler = [FILLER] * (self._batching.sequences - len(chosen))
        return collate([*chosen, *filler], self._validation_mean)


def collate(rows: Sequence[Row], mean_targets: float) -> TokenBatch:
    shape = len(rows), max(map(len, rows), default=0)
    inputs, targets = np.full(shape, PADDING, np.int32), np.full(shape, IGNORED, np.int32)
    for index, row in enumerate(rows):
        tokens = np.asarray(row, np.int32)
        inputs[index, : len(row)] = np.maximum(tokens, ~tokens)
        targets[index, : len(row)] = np.where(tokens < 0, IGNORED, tokens)
    targets.view(np.float32)[:, :1] = mean_targets
    return TokenBatch(
        TensorSpec("int32", shape), bytearray(inputs.tobytes()), bytearray(targets.tobytes())
    )


class WindowSampler:
    """Windows of `context` bytes, with targets shifted by one, for training from scratch."""

    def __init__(self, corpus: Corpus, batching: Batching) -> None:
        self.mean_length = batching.context
        self._batching = batching
        self._training = _Ring(corpus.tokens, corpus.training, batching.context)
        self._validation = _Ring(corpus.tokens, corpus.validation, batching.context)
        if self._training.size <= batching.context:
            raise DataError(
                f"{self._training.size} bytes of training text are too few: there must be more than"
                f" model.context ({batching.context})"
            )

    def training_batch(self, step: int, index: int) -> TokenBatch:
        return self.batch_at(self._batching.step_positions(step)[self._batching.microbatch(index)])

    def batch_at(self, positions: Sequence[int]) -> TokenBatch:
        """Return the samples at these positions of the training order."""
        return self._training.batch(positions, str(self._batching.seed))

    def held_out_batch(self, index: int) -> TokenBatch:
        rows = self._batching.microbatch(index)
        return self._validation.batch(range(rows.start, rows.stop), "validation")


class _Ring:
    """Passages concatenated into a ring. Each pass splits it into windows at a new offset."""

    def __init__(self, text: memoryview, passages: Sequences, context: int) -> None:
        self._text = text
        self._context = context
        self._ring_ends = np.cumsum(passages["length"])
        self._text_ends = passages["start"] + passages["length"]
        self.size = int(passages["length"].sum())

    def batch(self, positions: Sequence[int], seed: str) -> TokenBatch:
        inputs, targets = bytearray(), bytearray()
        windows = max(1, self.size // self._context)
        for position in positions:
            offset = key_of(f"{seed}:{position // windows}".encode())
            window = self._read(offset + sample_at(position, windows, seed) * self._context)
            inputs += window[:-1]
            targets += window[1:]
        return TokenBatch(TensorSpec("uint8", (len(positions), self._context)), inputs, targets)

    def _read(self, start: int) -> bytearray:
        window = bytearray()
        while missing := self._context + 1 - len(window):
            at = (start + len(window)) % self.size
            passage = self._ring_ends.searchsorted(at, side="right")
            end = self._text_ends[passage]
            window += self._text[end - (self._ring_ends[passage] - at) : end][:missing]
        return window

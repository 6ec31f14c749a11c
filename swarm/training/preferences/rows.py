"""A preference pair as one row of a batch. Does not import torch.

The chosen conversation has the even positions, and the rejected one the odd positions. Code that
counts, pads or distributes rows thus needs to know nothing about pairs.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from murmura.protocols.frames import TensorSpec
from murmura.swarm.inputs.data.corpus.samplers import ExampleSampler
from murmura.swarm.inputs.data.corpus.split import Corpus
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.sequences import IGNORED, PADDING, Batching, Row, Sampler, TokenBatch


class PairedExamples:
    """The `Examples` of a run that teaches preferences. Raises DataError."""

    def __init__(self, corpus: Corpus) -> None:
        if not corpus.has_pairs:
            raise DataError("this run teaches preferences, but some rows have no rejected answer")
        self.mean_length = corpus.mean_length
        self._corpus = corpus

    def sampler(self, batching: Batching) -> Sampler:
        return ExampleSampler(self, batching, weight=lambda row: 1)

    def training_rows(self, positions: Sequence[int], seed: int) -> Sequence[Row]:
        return [self._row(each) for each in self._corpus.training_at(positions, seed)]

    def validation_rows(self, count: int) -> Sequence[Row]:
        return [np.array(self._row(each), np.int32) for each in self._corpus.validation[:count]]

    def _row(self, sequence: np.void) -> list[int]:
        positions = itertools.zip_longest(*self._corpus.read_pair(sequence), fillvalue=~0)
        return [token for both in positions for token in both]


@dataclass(frozen=True, slots=True)
class StagedPairs:
    """Doubles the rows of a sampler. Stages pass the reference's activations in the second half."""

    pairs: Sampler

    @property
    def mean_length(self) -> float:
        return self.pairs.mean_length

    def training_batch(self, step: int, index: int) -> TokenBatch:
        return _doubled(self.pairs.training_batch(step, index))

    def held_out_batch(self, index: int) -> TokenBatch:
        return _doubled(self.pairs.held_out_batch(index))

    def batch_at(self, positions: Sequence[int]) -> TokenBatch:
        return _doubled(self.pairs.batch_at(positions))


def _doubled(batch: TokenBatch) -> TokenBatch:
    rows, length = batch.spec.shape

    def padded(buffer: bytearray, padding: int) -> bytearray:
        tokens = np.frombuffer(buffer, np.int32).reshape(rows, length)
        return bytearray(np.hstack((tokens, np.full_like(tokens, padding))).tobytes())

    spec = TensorSpec("int32", (rows, 2 * length))
    return TokenBatch(spec, padded(batch.inputs, PADDING), padded(batch.targets, IGNORED))

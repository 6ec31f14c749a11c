"""The microbatches of a pipeline that rehearses. Does not import torch."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from murmura.protocols.frames import TensorSpec
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.corpus.order import sample_at
from murmura.swarm.inputs.data.corpus.samplers import collate
from murmura.swarm.inputs.data.sequences import IGNORED, PADDING, Batching, Sampler, TokenBatch
from murmura.swarm.training.rehearsal.layout import Layout
from murmura.swarm.training.rehearsal.rows import rehearsed_rows, turn_at


class RehearsingSampler:
    """Adds conversations to a share of another sampler's microbatches. Raises DataError."""

    def __init__(self, run: RunSpec, examples: Sampler, batching: Batching) -> None:
        self.mean_length = examples.mean_length
        self._examples = examples
        self._batching = batching
        self._layout = Layout(run)
        self._rows = rehearsed_rows(run)

    def training_batch(self, step: int, index: int) -> TokenBatch:
        batching = self._batching
        examples = self._examples.training_batch(step, index)
        turn = turn_at(step * batching.microbatches + index, self._layout.spec.share)
        if turn is None:
            return self._joined(examples)
        turns = range(turn * batching.sequences, (turn + 1) * batching.sequences)
        seed = f"rehearsal:{batching.seed}:"
        rows = [self._rows[sample_at(at, len(self._rows), seed)] for at in turns]
        return self._joined(examples, collate(rows, 0.0))

    def held_out_batch(self, index: int) -> TokenBatch:
        return self._joined(self._examples.held_out_batch(index))

    def batch_at(self, positions: Sequence[int]) -> TokenBatch:
        return self._joined(self._examples.batch_at(positions))

    def _joined(self, examples: TokenBatch, rehearsed: TokenBatch | None = None) -> TokenBatch:
        rows, length = examples.spec.shape
        length = self._layout.padded(length)
        parts = {0: examples}
        if rehearsed is not None:
            parts[length] = rehearsed
            length += self._layout.spec.staged_tokens
        inputs = np.full((rows, length), PADDING, np.int32)
        targets = np.full((rows, length), IGNORED, np.int32)
        for start, part in parts.items():
            columns = slice(start, start + part.spec.shape[1])
            inputs[:, columns] = np.frombuffer(part.inputs, np.int32).reshape(rows, -1)
            targets[:, columns] = np.frombuffer(part.targets, np.int32).reshape(rows, -1)
        spec = TensorSpec("int32", (rows, length))
        return TokenBatch(spec, bytearray(inputs.tobytes()), bytearray(targets.tobytes()))

"""A pipeline's microbatch as one row without padding. Does not import torch.

    the common prefix | separator | the rest of a conversation | separator | the rest of the next ...

Activations are zero at the separators, and every codec keeps zeros. A stage thus finds the layout
in its input, and calls, audits and spot checks need no further data. The prefix is sent and computed
once. It also holds the attention sink, which the 4-bit code keeps precise only at a row's start.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from murmura.protocols.frames import TensorSpec
from murmura.swarm.inputs.data.sequences import IGNORED, SEPARATOR, Sampler, TokenBatch


@dataclass(frozen=True, slots=True)
class PackedSampler:
    """Packs each batch of an `ExampleSampler`."""

    examples: Sampler
    sides: int = 1
    """The conversations that alternate in an example. All of the first side come first."""

    @property
    def mean_length(self) -> float:
        return self.examples.mean_length

    def training_batch(self, step: int, index: int) -> TokenBatch:
        return packed(self.examples.training_batch(step, index), self.sides)

    def held_out_batch(self, index: int) -> TokenBatch:
        return packed(self.examples.held_out_batch(index), self.sides)

    def batch_at(self, positions: Sequence[int]) -> TokenBatch:
        return packed(self.examples.batch_at(positions), self.sides)


def packed(batch: TokenBatch, sides: int = 1) -> TokenBatch:
    """Each conversation ends with its last target. One without targets keeps a single token."""
    inputs = _conversations(batch.inputs, batch.spec, sides).clip(min=0)
    targets = _conversations(batch.targets, batch.spec, sides)
    mean_weight = targets[0, 0]
    targets[:, 0] = IGNORED
    is_target = targets != IGNORED
    prefix = _common_prefix(inputs, is_target)
    ends = (is_target * np.arange(inputs.shape[1])).max(axis=1).clip(min=prefix) + 1
    first = is_target.any(axis=1).argmax()

    def joined(rows: NDArray[np.int32], separator: int) -> NDArray[np.int32]:
        rests = (np.r_[separator, row[prefix:end]] for row, end in zip(rows, ends, strict=True))
        return np.concatenate([rows[first, :prefix], *rests], dtype=np.int32)

    x = joined(inputs, SEPARATOR)
    y = joined(targets, IGNORED)
    y[0] = mean_weight
    spec = TensorSpec("int32", (1, len(x)))
    return TokenBatch(spec, bytearray(x.tobytes()), bytearray(y.tobytes()))


def _conversations(buffer: bytearray, spec: TensorSpec, sides: int) -> NDArray[np.int32]:
    rows = np.frombuffer(buffer, np.int32).reshape(spec.shape)
    return np.vstack([rows[:, side::sides] for side in range(sides)])


def _common_prefix(inputs: NDArray[np.int32], is_target: NDArray[np.bool_]) -> int:
    """Return its length. It ends before the first position that predicts a target."""
    rows = inputs[is_target.any(axis=1), :-1]
    if not len(rows):
        return 0
    is_shared = (rows == rows[0]).all(axis=0) & ~is_target[:, 1:].any(axis=0)
    return int(is_shared.argmin())

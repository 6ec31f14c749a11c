"""Batches of tokens, and the interface of the samplers that produce them. Does not import torch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias

from murmura.protocols.frames import TensorSpec

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

Row: TypeAlias = "Sequence[int] | NDArray[np.int32]"

END_OF_FILE: Final = b"\0"
"""Follows each text in the training data of a byte-level model."""
PADDING: Final = -1
"""In the inputs of a batch of examples."""
SEPARATOR: Final = -2
"""In its inputs, if they are packed into one row."""
IGNORED: Final = -100
"""In its targets."""


@dataclass(frozen=True, slots=True)
class TokenBatch:
    """One batch of tokens. The buffers are the caller's own and writable, ready to be sent or wrapped."""

    spec: TensorSpec
    """(sequences, context) of uint8 or int32: of `inputs` and of `targets`."""
    inputs: bytearray
    targets: bytearray
    """The token that follows each input token."""


class Sampler(Protocol):
    """Microbatches as a pure function of the run. Steps and indices count from 0."""

    @property
    def mean_length(self) -> float:
        """Tokens per training sequence."""

    def training_batch(self, step: int, index: int) -> TokenBatch: ...
    def held_out_batch(self, index: int) -> TokenBatch: ...

    def batch_at(self, positions: Sequence[int]) -> TokenBatch:
        """Return samples of the training order as one step. Raises DataError for unordered data."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Batching:
    seed: int
    """Seed of the training order. Validation batches do not depend on it."""
    context: int
    sequences: int
    """Per microbatch."""
    microbatches: int
    """Per optimizer step."""
    evaluation_samples: int
    is_packed: bool = False
    """A pipeline sends a microbatch's sequences as one row."""

    def step_positions(self, step: int) -> range:
        size = self.sequences * self.microbatches
        return range(step * size, (step + 1) * size)

    def microbatch(self, index: int) -> slice:
        return slice(index * self.sequences, (index + 1) * self.sequences)


class RunText(Protocol):
    """A run's text, whatever its data kind."""

    @property
    def tokens(self) -> bytes | memoryview: ...

    def sampler(self, batching: Batching) -> Sampler:
        """Raises DataError."""

    def validation_start(self) -> tuple[Sequence[int], bool]:
        """Return the first validation tokens, and whether they are a conversation."""

    def taught_part(self) -> RunText | None:
        """Return the training conversations for a second sample, unless the first is of those already."""

"""Samples windows from one stream of tokens. Does not import torch.

Each window starts at a hash of (seed, purpose, step, microbatch, sequence), so the sampler has no
state and a late joiner needs no history.

In conversations, a token x outside an answer is stored as -1 - x and is not learned. All learned
tokens of a step have the same weight, so each sequence carries the step's mean count of them: as a
negative float32 in place of its first target.
"""

from __future__ import annotations

import hashlib
import itertools
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from murmura.protocols.frames import TensorSpec
from murmura.protocols.run import ChatsSpec, TextSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.sequences import Batching, TokenBatch

_QUESTION_WITHIN: Final = 1 << 14
_COUNTER: Final = struct.Struct("<QQQ")
_NEGATIVE: Final = struct.Struct("<f")


class Dataset:
    """The run's text, split into a training part and a held-out part at its end that is never trained on."""

    def __init__(
        self,
        text: bytes | memoryview,
        *,
        seed: int,
        sequences: int,
        context: int,
        held_out: float,
        answers_of: tuple[int, int] | None = None,
    ) -> None:
        """Args:
        text: Bytes, or a view of int32 tokens.
        sequences: Sequences per batch.
        context: Tokens per sequence.
        held_out: Fraction of the text, at its end, used for validation.
        answers_of: For conversations, the number of batches per step and per evaluation.
        """
        self._text = text
        self._dtype = "int32" if isinstance(text, memoryview) else "uint8"
        self._seed = seed.to_bytes(8, "little")
        self._sequences = sequences
        self._context = context
        self.mean_length = context
        self._answers_of = answers_of
        self._counted: tuple[tuple[bytes, int], float] | None = None
        """Cached mean of answer tokens per sequence, for the last requested step."""
        held_out_tokens = int(len(text) * held_out)
        self.training_range = range(len(text) - held_out_tokens)
        self.held_out_range = range(len(text) - held_out_tokens, len(text))
        if min(held_out_tokens, len(self.training_range)) <= self._context:
            unit = "bytes" if self._dtype == "uint8" else "tokens"
            raise DataError(
                f"{len(text)} {unit} of text are too few: the validation split ({held_out_tokens} {unit}) and the training split "
                f"must each be longer than model.context ({self._context})"
            )

    def training_batch(self, step: int, index: int) -> TokenBatch:
        """Return microbatch `index` of optimizer step `step`, both counted from 0."""
        return self._batch(b"training", self.training_range, step, index)

    def held_out_batch(self, index: int) -> TokenBatch:
        """Return validation microbatch `index`. It is the same at every step, so losses are comparable."""
        return self._batch(b"held-out", self.held_out_range, 0, index)

    def batch_at(self, positions: Sequence[int]) -> TokenBatch:
        raise DataError("the samples of an older data kind have no order")

    def _batch(self, purpose: bytes, part: range, step: int, index: int) -> TokenBatch:
        context = self._context
        inputs, targets = bytearray(), bytearray()
        for start in self._starts(purpose, part, step, index):
            inputs += self._text[start : start + context]
            targets += self._text[start + 1 : start + context + 1]
        if self._answers_of is not None:
            answers = _NEGATIVE.pack(-self._answers(purpose, part, step))
            for row in range(0, len(targets), context * _NEGATIVE.size):
                targets[row : row + _NEGATIVE.size] = answers
        return TokenBatch(TensorSpec(self._dtype, (self._sequences, context)), inputs, targets)

    def _starts(self, purpose: bytes, part: range, step: int, index: int) -> Iterator[int]:
        """Yield where the sequences of a batch begin."""
        for sequence in range(self._sequences):
            yield (
                part.start
                + self._hash(purpose, step, index, sequence) % (len(part) - self._context)
            )

    def _answers(self, purpose: bytes, part: range, step: int) -> float:
        """Return how many tokens are learned in a sequence of this step, on average."""
        if self._counted is None or self._counted[0] != (purpose, step):
            assert self._answers_of is not None
            batches = self._answers_of[part is self.held_out_range]
            learned = sum(
                token >= 0
                for index in range(batches)
                for start in self._starts(purpose, part, step, index)
                for token in self._text[start + 2 : start + self._context + 1]
            )
            self._counted = (purpose, step), learned / (batches * self._sequences)
        return self._counted[1]

    def _hash(self, purpose: bytes, step: int, index: int, sequence: int) -> int:
        counter = _COUNTER.pack(step, index, sequence)
        digest = hashlib.blake2b(counter, digest_size=8, key=self._seed, person=purpose).digest()
        return int.from_bytes(digest, "little")


@dataclass(frozen=True, slots=True)
class TokenStream:
    """The `RunText` of these data kinds: bytes, or a view of int32 tokens."""

    tokens: bytes | memoryview
    spec: TextSpec

    def sampler(self, batching: Batching) -> Dataset:
        batches = batching.microbatches, -(-batching.evaluation_samples // batching.sequences)
        return Dataset(
            self.tokens,
            seed=batching.seed,
            sequences=batching.sequences,
            context=batching.context,
            held_out=self.spec.held_out,
            answers_of=batches if isinstance(self.spec, ChatsSpec) else None,
        )

    def taught_part(self) -> None:
        return None

    def validation_start(self) -> tuple[Sequence[int], bool]:
        start = len(self.tokens) - int(len(self.tokens) * self.spec.held_out)
        tokens = self.tokens[start : start + _QUESTION_WITHIN]
        if isinstance(self.spec, ChatsSpec):  # the stream may start in the middle of a question
            return list(itertools.dropwhile(lambda token: token < 0, tokens)), True
        return tokens, False

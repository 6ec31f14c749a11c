"""Cut stored examples into sequences, and divide these into training and validation data."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from murmura.swarm.corpus.order import permutation
from murmura.swarm.corpus.store import Entry, Store, key_of
from murmura.swarm.data.errors import DataError

Sequences: TypeAlias = NDArray[np.void]
"""A structured array with the fields of `Entry`."""
_DTYPE: Final = np.dtype(list(zip(Entry._fields, ("i8", "i8", "i8", "?", "?"), strict=True)))
_PASSAGE_BYTES: Final = 2048
_PASSAGES_MIN: Final = 200


@dataclass(frozen=True, slots=True)
class Corpus:
    tokens: memoryview
    start: tuple[int, ...]
    """Precedes every sequence of plain text."""
    training: Sequences
    """In the dataset's order."""
    validation: Sequences
    """In a seeded order, so that any prefix is a fair sample."""
    given: bool
    """The validation data is the dataset's own split."""
    duplicates: int
    """Sequences that are left out because they would be in both splits."""

    @property
    def is_bytes(self) -> bool:
        return self.tokens.itemsize == 1

    def read(self, sequence: np.void) -> list[int]:
        """Return a sequence's tokens, with `~t` for those that are not learned."""
        start = [~token for token in self.start] if sequence["is_text"] else []
        return [*start, *self.tokens[sequence["start"] : sequence["start"] + sequence["length"]]]


def learns_within(tokens: Sequence[int], context: int) -> bool:
    """Tell whether a conversation still has a target after truncation."""
    return any(token >= 0 for token in tokens[1:context])


def split_store(
    store: Store, *, start: tuple[int, ...], context: int, held_out: float, seed: int
) -> Corpus:
    """Use the given validation split, or else sample the share `held_out`. Raises DataError."""
    sequences = np.fromiter(_sequences(store, len(start), context), dtype=_DTYPE)
    training, validation = sequences[~sequences["validation"]], sequences[sequences["validation"]]
    if not len(training):
        raise DataError(f"no training example has anything to learn in its first {context} tokens")
    validation = validation[~np.isin(validation["key"], training["key"])]
    given = bool(len(validation))
    if not given:
        keys, first, copies = np.unique(training["key"], return_index=True, return_counts=True)
        count = min(len(keys) - 1, max(1, round(held_out * len(keys)))) if held_out else 0
        order = permutation(len(keys), f"{seed}:split")
        # The rarest come first, because all copies of a validation sequence are lost to training.
        order = order[np.argsort(copies[order], kind="stable")]
        validation = training[first[order[:count]]]
        training = training[~np.isin(training["key"], validation["key"])]
    validation = validation[permutation(len(validation), f"{seed}:validation")]
    duplicates = len(sequences) - len(training) - len(validation)
    return Corpus(store.tokens, start, training, validation, given, duplicates)


def _sequences(store: Store, start_tokens: int, context: int) -> Iterator[Entry]:
    """Truncate conversations to the context, and cut documents into equal pieces that fit it."""
    tokens, piece_max = store.tokens, max(1, context - start_tokens)
    if tokens.itemsize == 1:  # byte models draw their windows from longer passages
        piece_max = max(context, min(_PASSAGE_BYTES, len(tokens) // _PASSAGES_MIN))
    for entry in store.entries():
        if not entry.is_text:
            if learns_within(tokens[entry.start : entry.start + entry.length], context):
                yield entry._replace(length=min(entry.length, context))
        elif entry.length and start_tokens + entry.length > 1:
            pieces = -(-entry.length // piece_max)
            cuts = (entry.start + entry.length * piece // pieces for piece in range(pieces + 1))
            for start, end in itertools.pairwise(cuts):
                yield entry._replace(start=start, length=end - start, key=key_of(tokens[start:end]))

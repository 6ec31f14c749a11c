"""Split stored examples into sequences, and divide these into training and validation data."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from murmura.protocols.run.data import Labels, SplitSpec
from murmura.swarm.inputs.data.corpus.order import permutation, sample_at
from murmura.swarm.inputs.data.corpus.prompts import PromptGroups
from murmura.swarm.inputs.data.corpus.samplers import ExampleSampler, WindowSampler
from murmura.swarm.inputs.data.corpus.store import Alternatives, Entry, Store, key_of
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.sequences import Batching, Sampler
from murmura.swarm.inputs.data.source import RunData

Sequences: TypeAlias = NDArray[np.void]
"""A structured array with the fields of `Entry`."""
SEQUENCE_DTYPE: Final = np.dtype(
    list(zip(Entry._fields, ("i8", "i8", "i8", "?", "?", "i8", "i8"), strict=True))
)
_PASSAGE_BYTES: Final = 2048
_PASSAGES_MIN: Final = 200
_VALIDATION_MIN: Final = 8
_VALIDATION_MAX: Final = 1000
"""Sequences to aim for, within a tenth of the data."""
_PROMPTS_MIN: Final = 10
"""With fewer prompts, as in many poems for one request, the answers are what is new."""
_SEEDS_MAX: Final = 4096
_HASHES_MAX: Final = 20_000_000
"""Bounds on the search for a split's seed."""
_SCANNED_TOKENS: Final = 1 << 22


class Pair(NamedTuple):
    """The tokens of a preference pair, each side with the prompt."""

    chosen: list[int]
    rejected: list[int]


@dataclass(frozen=True, slots=True)
class Corpus:
    """The `RunText` of the data kinds `examples` and `own`."""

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
    report: tuple[str, ...] = ()
    """For a member's own data: the files and rows that were used and skipped."""
    alternatives: Alternatives = field(default_factory=dict)
    labels: Labels = ""

    @property
    def is_bytes(self) -> bool:
        return self.tokens.itemsize == 1

    @property
    def has_pairs(self) -> bool:
        """Whether all sequences are preference pairs."""
        return all(split["rejected_length"].all() for split in (self.training, self.validation))

    @property
    def training_tokens(self) -> int:
        return int(self.training["length"].sum() + self.training["rejected_length"].sum())

    @property
    def mean_length(self) -> float:
        return self.training_tokens / len(self.training)

    def pass_samples(self, context: int) -> int:
        """Count the samples in one pass over the training data."""
        return (
            int(self.training["length"].sum()) // context if self.is_bytes else len(self.training)
        )

    def sampler(self, batching: Batching) -> Sampler:
        return (WindowSampler if self.is_bytes else ExampleSampler)(self, batching)

    def training_rows(self, positions: Sequence[int], seed: int) -> list[list[int]]:
        return [self.read(sequence) for sequence in self.training_at(positions, seed)]

    def training_at(self, positions: Sequence[int], seed: int) -> Sequences:
        """Return the sequences at these positions of the seed's order."""
        return self.training[[sample_at(at, len(self.training), str(seed)) for at in positions]]

    def validation_rows(self, count: int) -> list[NDArray[np.int32]]:
        return [np.array(self.read(sequence), np.int32) for sequence in self.validation[:count]]

    def validation_start(self) -> tuple[Sequence[int], bool]:
        first = (self.validation if len(self.validation) else self.training)[0]
        return self.read(first), not first["is_text"]

    def taught_part(self) -> Corpus | None:
        taught = self.training[~self.training["is_text"]]
        if not (len(taught) and len(self.validation)):
            return None
        return replace(self, training=taught, validation=taught[:0])

    def read(self, sequence: np.void) -> list[int]:
        """Return a sequence's tokens, with `~t` for those that are not learned."""
        start = [~token for token in self.start] if sequence["is_text"] else []
        return [*start, *self.tokens[sequence["start"] : sequence["start"] + sequence["length"]]]

    def distinct_tokens(self) -> set[int]:
        """Return those of both splits, with `~t` for those that are not learned."""
        found = {~token for token in self.start if self.training["is_text"].any()}
        for at in range(0, len(self.tokens), _SCANNED_TOKENS):
            found.update(np.unique(self.tokens[at : at + _SCANNED_TOKENS]).tolist())
        return found

    def read_pair(self, sequence: np.void) -> Pair:
        rejected = self.tokens[sequence["rejected_start"] :][: sequence["rejected_length"]]
        return Pair(self.read(sequence), list(rejected))

    def digest(self, sequences: Sequences) -> bytes:
        """Hash these sequences exactly: their tokens, and which of them are learned."""
        digest = hashlib.sha256(sequences["length"].tobytes())
        for start, length in zip(sequences["start"], sequences["length"], strict=True):
            digest.update(self.tokens[start : start + length])
        for pair in sequences[sequences["rejected_length"] > 0]:
            digest.update(self.tokens[pair["rejected_start"] :][: pair["rejected_length"]])
        return digest.digest()


def as_corpus(data: RunData | None) -> Corpus:
    """Narrow the type, for a run whose data settings have `row_files`."""
    assert isinstance(data, Corpus)
    return data


def keys_digest(sequences: Sequences) -> bytes:
    """Return the hash that release 0.2.0 stored. It ignores the case and spacing of conversations."""
    return hashlib.sha256(sequences["key"].tobytes()).digest()


def learns_within(tokens: Sequence[int], context: int) -> bool:
    """Tell whether a conversation still has a target after truncation."""
    return any(token >= 0 for token in tokens[1:context])


def differ_within(chosen: Sequence[int], rejected: Sequence[int], context: int) -> bool:
    """Tell whether a pair still has two different answers after truncation."""
    has_answers = learns_within(chosen, context) and learns_within(rejected, context)
    return has_answers and chosen[:context] != rejected[:context]


def split_store(
    store: Store,
    *,
    start: tuple[int, ...],
    context: int,
    held_out: float,
    seed: int,
    stable: SplitSpec | None = None,
) -> Corpus:
    """Use the given validation split, or else sample the share `held_out`. Raises DataError."""
    sequences = np.fromiter(_sequences(store, len(start), context, stable), dtype=SEQUENCE_DTYPE)
    training = sequences[~sequences["validation"]]
    validation = sequences[sequences["validation"]]
    if not len(training):
        raise DataError(f"no training example has anything to learn in its first {context} tokens")
    group_of = PromptGroups(store).of if stable and stable.by_prompt else np.asarray
    validation = validation[~np.isin(group_of(validation["key"]), group_of(training["key"]))]
    given = bool(len(validation))
    if not given:
        keys, first, copies = np.unique(training["key"], return_index=True, return_counts=True)
        if stable is None:
            order = permutation(len(keys), f"{seed}:split")
            # The rarest come first, because all copies of a validation sequence are lost to training.
            chosen = order[np.argsort(copies[order], kind="stable")][: _wanted(len(keys), held_out)]
        else:
            chosen = _held_out(group_of(keys), held_out, stable.seed)
        validation = training[first[chosen]]
        training = training[~np.isin(training["key"], validation["key"])]
    validation = validation[permutation(len(validation), f"{seed}:validation")]
    duplicates = len(sequences) - len(training) - len(validation)
    return Corpus(
        store.tokens,
        start,
        training,
        validation,
        given,
        duplicates,
        alternatives=store.alternatives,
    )


def validation_share(sequences: int, usual: float = 0.05) -> float:
    share = min(usual, float(f"{_VALIDATION_MAX / sequences:.1g}"))
    return max(share, min(0.1, round(_VALIDATION_MIN / sequences, 2)))


def choose_split(
    store: Store, *, start: tuple[int, ...], context: int, held_out: float
) -> SplitSpec:
    """Find a seed that holds out the wanted share, even of a small dataset, and loses few duplicates."""
    split = SplitSpec(passage_bytes=_passage_bytes(store) if store.tokens.itemsize == 1 else 0)
    sequences = np.fromiter(_sequences(store, len(start), context, split), dtype=SEQUENCE_DTYPE)
    keys, copies = np.unique(sequences["key"][~sequences["validation"]], return_counts=True)
    wanted = _wanted(len(keys), held_out)
    groups = keys
    if held_out or sequences["validation"].any():
        prompts = PromptGroups(store)
        distinct = np.unique(sequences["key"])
        if _PROMPTS_MIN <= len(np.unique(prompts.of(distinct))) < len(distinct):
            split = replace(split, by_prompt=True)
            groups = prompts.of(keys)
    scores = []
    for seed in range(min(_SEEDS_MAX, 1 + _HASHES_MAX // max(1, len(keys)))):
        chosen = _held_out(groups, held_out, seed)
        count = len(chosen)
        # Whole groups rarely add up to the wanted size, and a score needs enough rows.
        misses = (count == 0 < wanted) + (not wanted <= count <= 2 * wanted)
        lost = int(copies[chosen].sum()) - count
        scores.append((misses if split.by_prompt else 0, abs(count - wanted), lost))
        if not any(scores[-1]):
            break
    return replace(split, seed=scores.index(min(scores)))


def _wanted(distinct: int, held_out: float) -> int:
    return min(distinct - 1, max(1, round(held_out * distinct))) if held_out else 0


def _held_out(keys: NDArray[np.int64], share: float, seed: int) -> NDArray[np.intp]:
    """Select among keys by multiply-shift hashing. The last is left for training if no other is."""
    hashes = (keys * (key_of(f"{seed}:split".encode()) | 1)).view(np.uint64)
    is_chosen = hashes < np.uint64(share * 2**64)
    return np.flatnonzero(keys != keys[-1:] if is_chosen.all() else is_chosen)


def _passage_bytes(store: Store) -> int:
    return min(_PASSAGE_BYTES, len(store.tokens) // _PASSAGES_MIN)


def _sequences(
    store: Store, start_tokens: int, context: int, stable: SplitSpec | None
) -> Iterator[Entry]:
    """Truncate conversations to the context, and split documents into equal pieces that fit it."""
    tokens = store.tokens
    piece_max = max(1, context - start_tokens)
    if tokens.itemsize == 1:  # byte models draw their windows from longer passages
        piece_max = max(context, stable.passage_bytes if stable else _passage_bytes(store))
    for entry in store.entries():
        if entry.rejected_length:
            chosen = tokens[entry.start :][: min(entry.length, context)]
            rejected = tokens[entry.rejected_start :][: min(entry.rejected_length, context)]
            if differ_within(chosen, rejected, context):
                yield entry._replace(length=len(chosen), rejected_length=len(rejected))
        elif not entry.is_text:
            if learns_within(tokens[entry.start : entry.start + entry.length], context):
                yield entry._replace(length=min(entry.length, context))
        elif entry.length and start_tokens + entry.length > 1:
            pieces = -(-entry.length // piece_max)
            cuts = (entry.start + entry.length * piece // pieces for piece in range(pieces + 1))
            for start, end in itertools.pairwise(cuts):
                yield entry._replace(start=start, length=end - start, key=key_of(tokens[start:end]))

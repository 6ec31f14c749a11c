"""The `RunText` of the data kind `shards`: rows by position, from blocks that are kept in memory."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Collection, Sequence
from typing import Final

import numpy as np

from murmura.swarm.data.corpus.samplers import FILLER, collate, count_targets
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.sequences import Batching, Sampler, TokenBatch
from murmura.swarm.data.shards.extraction import read_parts
from murmura.swarm.data.shards.order import Block, Order
from murmura.swarm.data.shards.packing import TOKEN_BYTES_MAX, Tokens, pack
from murmura.swarm.data.shards.store import Store

_SPARE_BLOCKS: Final = 32
"""Blocks that stay in memory although nobody wants them."""


class ShardedText:
    """Reading a row blocks until its shard is here. A `Feed` avoids that by working ahead.

    Args:
      encode: tokenizes documents, each of which is followed by `SEPARATOR` if it ends.
    """

    def __init__(
        self,
        order: Order,
        store: Store,
        encode: Callable[[str], Tokens],
        *,
        context: int,
        seed: int,
    ) -> None:
        self.order, self.store, self.context = order, store, context
        self._encode, self._seed = encode, seed
        self.validation: Sequence[Tokens] = ()
        self.wanted: Collection[Block] = ()
        """These blocks are not dropped from memory."""
        self._blocks: dict[Block, list[Tokens]] = {}
        """Replaced on every change, so that other threads can read it."""
        self._loading = threading.Lock()
        self.tokens_read = self.tokens_left_out = 0

    def __contains__(self, block: Block) -> bool:
        return block in self._blocks

    @property
    def tokens(self) -> memoryview:
        """Only the validation tokens are always present."""
        return np.concatenate(self.validation).data

    def validation_start(self) -> tuple[Sequence[int], bool]:
        return self.validation[0].tolist(), False

    def sampler(self, batching: Batching) -> Sampler:
        """Another seed than the run's would need other shards, so it draws from the rows at hand."""
        return ShardSampler(self, batching, is_ordered=batching.seed == self._seed)

    def rows(self, positions: Sequence[int]) -> list[Tokens]:
        """Raises DataError."""
        return [self.load(block)[row] for block, row in map(self.order.locate, positions)]

    def rows_at_hand(self) -> Sequence[Tokens]:
        return [row for rows in self._blocks.values() for row in rows] or self.validation

    def load(self, block: Block) -> list[Tokens]:
        """Return a block's rows, tokenizing it if necessary. Raises DataError."""
        if (rows := self._blocks.get(block)) is not None:
            return rows
        with self._loading:
            rows = self._blocks.get(block) or self.tokenize(block)
            spare = [old for old in self._blocks if old not in self.wanted]
            dropped = set(spare[:-_SPARE_BLOCKS])
            kept = {old: its for old, its in self._blocks.items() if old not in dropped}
            self._blocks = kept | {block: rows}
        return rows

    def tokenize(self, block: Block) -> list[Tokens]:
        """Raises DataError."""
        order, room = self.order, block.rows * self.context
        path = self.store.text_path(block.shard)
        if not (self.store.has(block.shard) and path.exists()):
            self.store.fetch(block.shard, order.shards_in(max(0, block.window)))
        parts, count = range(block.first, block.first + block.rows), order.shard_rows[block.shard]
        try:
            tokens = self._encode(read_parts(path, parts, count, bytes_max=room * TOKEN_BYTES_MAX))
        except OSError as error:
            raise DataError(f"cannot read {path}: {error.strerror}") from error
        self.tokens_read += len(tokens)
        self.tokens_left_out += max(0, len(tokens) - room)
        return pack(tokens, rows=block.rows, context=self.context, seed=f"{self._seed}:{block}")


class ShardSampler:
    """Batches in the form of `swarm.data.corpus.samplers.ExampleSampler`."""

    def __init__(self, text: ShardedText, batching: Batching, *, is_ordered: bool) -> None:
        self._text, self._batching, self._is_ordered = text, batching, is_ordered
        self._latest: tuple[int, Sequence[Tokens], float] = (-1, (), 0.0)
        self._validation = text.validation[: batching.evaluation_samples]
        rows = -(-batching.evaluation_samples // batching.sequences) * batching.sequences
        self._validation_mean = sum(map(count_targets, self._validation)) / rows

    def training_batch(self, step: int, index: int) -> TokenBatch:
        cached_step, rows, mean = self._latest
        if cached_step != step:
            rows, mean = self._rows(self._batching.step_positions(step))
            self._latest = step, rows, mean
        return collate(rows[self._batching.microbatch(index)], mean)

    def batch_at(self, positions: Sequence[int]) -> TokenBatch:
        """Return the samples at these positions of the training order, as one whole step."""
        return collate(*self._rows(positions))

    def held_out_batch(self, index: int) -> TokenBatch:
        chosen = self._validation[self._batching.microbatch(index)]
        filler = [FILLER] * (self._batching.sequences - len(chosen))
        return collate([*chosen, *filler], self._validation_mean)

    def _rows(self, positions: Sequence[int]) -> tuple[Sequence[Tokens], float]:
        if self._is_ordered:
            rows = self._text.rows(positions)
        else:
            rng = random.Random(f"{self._batching.seed}:{positions[0]}")
            rows = rng.choices(self._text.rows_at_hand(), k=len(positions))
        return rows, sum(map(count_targets, rows)) / len(rows)

"""The `RunText` of the data kind `shards`: rows by position, from blocks that are kept in memory."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Collection, Sequence
from typing import Final

import numpy as np

from murmura.swarm.inputs.data.corpus.samplers import ExampleSampler
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.sequences import Batching, Sampler
from murmura.swarm.inputs.data.shards.extraction import read_parts
from murmura.swarm.inputs.data.shards.order import Block, Order
from murmura.swarm.inputs.data.shards.packing import TOKEN_BYTES_MAX, Tokens, pack
from murmura.swarm.inputs.data.shards.store import Store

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
        self.order = order
        self.store = store
        self.context = context
        self._encode = encode
        self._seed = seed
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

    def taught_part(self) -> None:
        return None

    def validation_start(self) -> tuple[Sequence[int], bool]:
        return self.validation[0].tolist(), False

    @property
    def mean_length(self) -> float:
        return self.context

    def sampler(self, batching: Batching) -> Sampler:
        return ExampleSampler(self, batching)

    def training_rows(self, positions: Sequence[int], seed: int) -> Sequence[Tokens]:
        """Another seed than the run's would need other shards, so it draws from the rows at hand."""
        if seed == self._seed:
            return self.rows(positions)
        return random.Random(f"{seed}:{positions[0]}").choices(
            self.rows_at_hand(), k=len(positions)
        )

    def validation_rows(self, count: int) -> Sequence[Tokens]:
        return self.validation[:count]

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
        store = self.store
        shard = block.shard
        if not (store.has(shard) and store.has_intact(shard)):
            store.fetch(shard, self.order.shards_in(max(0, block.window)))
        if (source := store.source_of(shard)) == shard:
            return self._read(block)
        rows = self._read(self.order.moved(block, source))
        return [rows[index % len(rows)] for index in range(block.rows)]

    def _read(self, block: Block) -> list[Tokens]:
        order = self.order
        room = block.rows * self.context
        path = self.store.text_path(block.shard)
        parts = range(block.first, block.first + block.rows)
        count = order.shard_rows[block.shard]
        try:
            tokens = self._encode(read_parts(path, parts, count, bytes_max=room * TOKEN_BYTES_MAX))
        except OSError as error:
            raise DataError(f"cannot read {path}: {error.strerror}") from error
        self.tokens_read += len(tokens)
        self.tokens_left_out += max(0, len(tokens) - room)
        return pack(tokens, rows=block.rows, context=self.context, seed=f"{self._seed}:{block}")

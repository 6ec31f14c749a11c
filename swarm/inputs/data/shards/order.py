"""The training order of a corpus: a pure function of the run and the sizes in its shard list.

Nobody knows a shard's tokens before reading it, so each is allotted rows by its size and source.
  - A *block* is a stretch of one shard's text, which is tokenized at once and packed into its rows.
  - A pass shuffles the shards, and takes `data.mix` of them at a time as a *window*.
  - A window shuffles its blocks, and then the rows within each *group* of blocks.
So each row has one position per pass, and consecutive positions need few shards and blocks.
The validation rows are at the start of a few shards, and are in no pass.
An unreadable shard keeps its positions, because nobody knows of it beforehand. Another fills them.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from murmura.protocols.run.data import ShardsSpec
from murmura.protocols.run.files import NamedFile
from murmura.swarm.inputs.data.corpus.order import permutation
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.shards.mixture import allotted_rows, validation_quotas

BLOCK_TOKENS: Final = 1 << 16
"""About a hundred web pages, and 0.2 s of tokenizing."""
GROUP_BLOCKS: Final = 8
_WINDOW_BLOCKS_MAX: Final = 1 << 21
"""Bounds the memory for a false shard list."""


class Block(NamedTuple):
    shard: int
    first: int
    rows: int
    """With `first`, its part of the shard's rows, and thus of the shard's text."""
    window: int
    """Counted through all passes; -1 for validation."""


@dataclass(frozen=True, slots=True)
class _Window:
    blocks: NDArray[np.int64]
    """(n, 3): the first three fields of `Block`, in training order."""
    group_starts: NDArray[np.int64]
    """Rows before each group, and finally all rows."""


def first_shards(count: int) -> NDArray[np.intp]:
    """Return the order in which shards are sampled. A run with seed 0 starts with them."""
    return permutation(count, "0:shards:0")


class Order:
    """Raises DataError if the corpus is too small, or its shards are too large.

    Args:
      unreadable: shards that give no validation rows.
    """

    def __init__(
        self,
        shards: Sequence[NamedFile],
        data: ShardsSpec,
        *,
        context: int,
        seed: int,
        unreadable: Collection[int] = (),
    ) -> None:
        self._mix = data.mix
        self._seed = seed
        self._block_rows = max(1, BLOCK_TOKENS // context)
        self.shard_rows = allotted_rows(shards, data, context)
        if data.mix * max(self.shard_rows) > _WINDOW_BLOCKS_MAX * self._block_rows:
            raise DataError("the corpus has a shard that is too large: split it into smaller files")
        self.pass_rows = sum(self.shard_rows) - data.held_out_sequences
        if self.pass_rows <= 0:
            raise DataError(
                f"the corpus fills only {sum(self.shard_rows):,} sequences of {context} tokens,"
                f" and {data.held_out_sequences:,} are needed for validation"
            )
        self._training_rows = np.array(self.shard_rows, np.int64)
        quotas = validation_quotas(shards, data, self.shard_rows)
        self.validation = tuple(self._hold_out(data.held_out_sequences, quotas, unreadable))
        if self._training_rows.sum() != self.pass_rows:
            raise DataError("the corpus has too little readable text")
        self.windows_per_pass = -(-int(np.count_nonzero(self._training_rows)) // data.mix)
        self._pass = functools.lru_cache(maxsize=4)(self._new_pass)
        self._window = functools.lru_cache(maxsize=8)(self._new_window)

    def locate(self, position: int) -> tuple[Block, int]:
        """Return the block at a position of the endless series of passes, and the row in it."""
        blocks, positions = self._group_at(position)
        seed = f"{self._seed}:rows:{positions.start}"
        row = int(permutation(len(positions), seed)[position - positions.start])
        for block in blocks:
            if row < block.rows:
                return block, row
            row -= block.rows
        raise AssertionError(position)

    def blocks_in(self, positions: range) -> Iterator[Block]:
        """Yield the blocks of all groups that these positions reach."""
        position = positions.start
        while position < positions.stop:
            blocks, covered = self._group_at(position)
            yield from blocks
            position = covered.stop

    def shards_in(self, window: int) -> list[int]:
        number, index = divmod(window, self.windows_per_pass)
        shards, _ = self._pass(number)
        return [int(shard) for shard in shards[index * self._mix : (index + 1) * self._mix]]

    def start_of(self, window: int) -> int:
        number, index = divmod(window, self.windows_per_pass)
        return number * self.pass_rows + int(self._pass(number)[1][index])

    def substitutes(self, shard: int) -> Iterator[int]:
        """Yield the shards that may fill an unreadable one's positions. The first readable one does.

        Much smaller shards come last, since their text would be repeated often.
        """
        rows = self._training_rows
        shards = first_shards(len(self.shard_rows))
        others = np.roll(shards, -int(np.argmax(shards == shard)))[1:]
        others = others[rows[others] > 0]
        shortfall = np.maximum(0, rows[shard] // 2 - rows[others])
        return map(int, others[np.argsort(shortfall, kind="stable")])

    def moved(self, block: Block, shard: int) -> Block:
        """Return the training rows of a substitute that replace a block. They may be fewer."""
        available = int(self._training_rows[shard])
        rows = min(block.rows, available)
        offset = min((block.shard + block.first) % available, available - rows)
        return Block(shard, self.shard_rows[shard] - available + offset, rows, block.window)

    def _hold_out(
        self, missing: int, quotas: Mapping[int, int], unreadable: Collection[int]
    ) -> Iterator[Block]:
        """Take the quotas, and any remainder from the first shards."""
        others = [(int(shard), missing) for shard in first_shards(len(self.shard_rows))]
        for shard, quota in (*quotas.items(), *others):
            if not missing:
                return
            if shard in unreadable:
                continue
            available = int(self._training_rows[shard])
            rows = min(missing, quota, available)
            start = self.shard_rows[shard] - available
            for first in range(0, rows, self._block_rows):
                yield Block(shard, start + first, min(self._block_rows, rows - first), -1)
            self._training_rows[shard] -= rows
            missing -= rows

    def _group_at(self, position: int) -> tuple[list[Block], range]:
        number, offset = divmod(position, self.pass_rows)
        window = number * self.windows_per_pass + _interval(self._pass(number)[1], offset)
        found = self._window(window)
        start = self.start_of(window)
        group = _interval(found.group_starts, position - start)
        blocks = found.blocks[group * GROUP_BLOCKS : (group + 1) * GROUP_BLOCKS].tolist()
        first, end = found.group_starts[group : group + 2].tolist()
        return [Block._make((*block, window)) for block in blocks], range(
            start + first, start + end
        )

    def _new_pass(self, number: int) -> tuple[NDArray[np.intp], NDArray[np.int64]]:
        """Return the shards in order, and the rows before each window."""
        shards = permutation(len(self.shard_rows), f"{self._seed}:shards:{number}")
        shards = shards[self._training_rows[shards] > 0]
        return shards, _starts(self._training_rows[shards], self._mix)

    def _new_window(self, window: int) -> _Window:
        blocks = np.concatenate([self._blocks_of(shard) for shard in self.shards_in(window)])
        blocks = blocks[permutation(len(blocks), f"{self._seed}:blocks:{window}")]
        return _Window(blocks, _starts(blocks[:, 2], GROUP_BLOCKS))

    def _blocks_of(self, shard: int) -> NDArray[np.int64]:
        end = self.shard_rows[shard]
        firsts = np.arange(end - self._training_rows[shard], end, self._block_rows, dtype=np.int64)
        return np.stack([np.full_like(firsts, shard), firsts, np.diff(firsts, append=end)], axis=1)


def _starts(sizes: NDArray[np.int64], count: int) -> NDArray[np.int64]:
    """Return the total before every `count` sizes, and that of all."""
    sums = np.add.reduceat(sizes, np.arange(0, len(sizes), count))
    return np.concatenate(([0], np.cumsum(sums)))


def _interval(starts: NDArray[np.int64], offset: int) -> int:
    return int(starts.searchsorted(offset, side="right")) - 1

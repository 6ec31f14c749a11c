"""Decide which blocks to tokenize and which shards to fetch, given the positions that are expected."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from murmura.swarm.inputs.data.shards.order import Block, Order

_BLOCKS_MAX: Final = 256
"""64 MB of tokens."""


class Download(NamedTuple):
    shard: int
    keep: tuple[int, ...]
    """The shards that must stay in the cache."""
    is_early: bool
    """It is for the following window, and can wait until the cache has room."""


def expected_blocks(order: Order, expected: Sequence[range], *, eager: bool) -> list[Block]:
    """Return the blocks to keep in memory, the most urgent first.

    Args:
      eager: also look beyond the first window. A node that has not trained yet does not.
    """
    every = itertools.chain.from_iterable(map(order.blocks_in, expected))
    blocks = list(dict.fromkeys(itertools.islice(every, _BLOCKS_MAX)))
    return [block for block in blocks if eager or block.window == blocks[0].window]


def downloads(
    order: Order, wanted: Sequence[Block], is_loaded: Callable[[Block], bool], *, end: int
) -> Iterator[Download]:
    """Yield the shards to have, the most urgent first: one window, and then the next.

    Args:
      end: no window is fetched early that starts at this position or later.
    """
    if not wanted:
        return
    pending = [block for block in wanted if not is_loaded(block)]
    window = pending[0].window if pending else max(block.window for block in wanted)
    urgent = [block.shard for block in pending if block.window == window]
    current = tuple(dict.fromkeys((*urgent, *order.shards_in(window))))
    yield from (Download(shard, current, is_early=False) for shard in current)
    if order.start_of(window + 1) < end:
        following = order.shards_in(window + 1)
        yield from (Download(shard, (*current, *following), is_early=True) for shard in following)

"""Keeps DHT messages within the size above which the transport and peers reject them whole. Pure."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from typing import Final, TypeVar

Item = TypeVar("Item")

MESSAGE_BYTES_MAX: Final = 2 << 20
"""Record bytes per message. The transport allows 4 MiB, including neighbour IDs and framing."""


def batches(
    sizes: Sequence[int], *, count_max: int, bytes_max: int = MESSAGE_BYTES_MAX
) -> Iterator[range]:
    """Split items into batches that each fit a message. An oversized item gets its own batch."""
    begin = size = 0
    for index, each in enumerate(sizes):
        if index > begin and (index - begin >= count_max or size + each > bytes_max):
            yield range(begin, index)
            begin = index
            size = 0
        size += each
    if begin < len(sizes):
        yield range(begin, len(sizes))


def as_many_as_fit(
    items: Sequence[Item], sizes: Sequence[int], *, bytes_max: int, rng: random.Random
) -> Sequence[Item]:
    """Return all items, or a random sample if they do not fit together.

    Readers merge responses across nodes and over time, so no item is omitted permanently.
    """
    if sum(sizes) <= bytes_max:
        return items
    chosen = []
    left = bytes_max
    for index in rng.sample(range(len(items)), len(items)):
        if sizes[index] > left:
            break
        left -= sizes[index]
        chosen.append(items[index])
    return chosen

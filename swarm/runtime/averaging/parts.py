"""Divides a vector into one shard ("part") per member, and each shard into chunks."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

from murmura.swarm.runtime.averaging.butterfly import part_slices


def part_spans(
    elements: int, bandwidths: Sequence[float], share_max: float = 1.0
) -> tuple[slice, ...]:
    """Split a vector so that all members finish together. A slow member's shard may be empty.

    In a group of n, a member with a share f sends and receives (1 - f) + (n - 1) f of the vector:
    its values of the other shards, and the others' values of its own. At bandwidth b this takes
    (1 + (n - 2) f) / b. The shares make that time equal for all members whose share is not 0.

    Args:
      bandwidths: bytes per second, by member. If any is 0 (unknown), the shards are equal.
      share_max: the shards are made more equal until none exceeds this share of the vector.
    """
    count = len(bandwidths)
    if count <= 2 or min(bandwidths) <= 0 or min(bandwidths) == max(bandwidths):
        return part_slices(elements, count)
    # Drop the slowest until 1 + (n - 2) f = t b has no negative f, with the f summing to 1.
    order = sorted(range(count), key=lambda index: -bandwidths[index])
    time = 0.0
    while order:
        time = (len(order) + count - 2) / sum(bandwidths[index] for index in order)
        if time * bandwidths[order[-1]] >= 1:
            break
        order.pop()
    shares = [max(0.0, (time * bandwidth - 1) / (count - 2)) for bandwidth in bandwidths]
    if share_max < min(1.0, max(shares)):
        kept = (share_max - 1 / count) / (max(shares) - 1 / count)
        shares = [kept * share + (1 - kept) / count for share in shares]
    ends = []
    total = 0.0
    for share in shares:
        total += share
        ends.append(min(elements, round(total * elements)))
    ends[-1] = elements
    return tuple(slice(start, end) for start, end in zip([0, *ends], ends, strict=False))


def divide(
    spans: Sequence[slice], bandwidths: Sequence[float], share_max: float, block: int
) -> list[list[slice]]:
    """Divide ranges of a vector as `part_spans` would their concatenation, into whole blocks."""
    lengths = (-((span.start - span.stop) // block) for span in spans)
    offsets = list(itertools.accumulate(lengths, initial=0))

    def ranges_of(part: slice) -> Iterator[slice]:
        for span, offset in zip(spans, offsets, strict=False):
            start = max(span.start, span.start + (part.start - offset) * block)
            stop = min(span.stop, span.start + (part.stop - offset) * block)
            if start < stop:
                yield slice(start, stop)

    return [list(ranges_of(part)) for part in part_spans(offsets[-1], bandwidths, share_max)]


def chunk_spans(span: slice, chunk_elements: int) -> tuple[slice, ...]:
    """Split a shard into chunks. Only the last may be shorter than `chunk_elements`."""
    starts = range(span.start, span.stop, chunk_elements)
    return tuple(slice(start, min(start + chunk_elements, span.stop)) for start in starts)

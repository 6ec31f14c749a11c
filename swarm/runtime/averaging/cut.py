"""Which member sums which ranges of a vector. All members derive the same division."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import Final

from murmura.protocols.averaging.events import FetchMean, StartExchange
from murmura.protocols.averaging.messages import Member
from murmura.protocols.ids import PeerID
from murmura.swarm.runtime.averaging.codecs import (
    BlockCodec,
    codec_of_means,
)
from murmura.swarm.runtime.averaging.encoded import EncodedVector
from murmura.swarm.runtime.averaging.parts import chunk_spans, divide
from murmura.swarm.runtime.averaging.tools import Chunk, Tools

SHARD_RATIO_MAX: Final = 2
"""The largest shard over the equal one, whatever bandwidth its owner states."""


class Cut:
    """The division of a vector into the members' shards, and of those into chunks.

    Lists have an item for each member that began the exchange. A departure only appends ranges and
    chunks, so the indices of calls in flight stay valid.
    """

    def __init__(self, effect: StartExchange | FetchMean, elements: int, tools: Tools) -> None:
        earlier = effect.earlier if isinstance(effect, FetchMean) else ()
        first, *later = *earlier, effect.members
        self._tools = tools
        self.members = [member.peer for member in first]
        self.present = {peer: part for part, peer in enumerate(self.members)}
        """The indices of the members that have not left."""
        self.elements = elements
        self.mean_codec = codec_of_means(tools.codec, len(first))
        self.weights: Sequence[float] = [member.weight for member in first]
        self._ranges: list[list[slice]] = [[] for _ in first]
        self.chunks: list[list[slice]] = [[] for _ in first]
        if tools.committer is not None:
            self.weights = tools.committer.weights(first)
        if tools.gathers:
            for part in range(len(first)):
                self._assign(part, slice(part * elements, (part + 1) * elements))
        else:
            self._divide([slice(0, elements)], list(itertools.compress(first, self.weights)))
        for members in later:
            self.narrow(members)

    def narrow(self, members: Sequence[Member]) -> None:
        """Divide the shards of all other members among these.

        Even their finished sums are replaced, because only a present owner can be blamed for one.
        """
        before = self.present
        self.present = {member.peer: before[member.peer] for member in members}
        departed = (part for peer, part in before.items() if peer not in self.present)
        self._divide([span for part in departed for span in self._ranges[part]], members)

    def _divide(self, spans: Sequence[slice], owners: Sequence[Member]) -> None:
        tools = self._tools
        share_max = SHARD_RATIO_MAX / len(owners) if tools.bounded else 1.0
        block = tools.codec.block if isinstance(tools.codec, BlockCodec) else 1
        shares = divide(spans, [owner.bandwidth for owner in owners], share_max, block)
        for owner, ranges in zip(owners, shares, strict=True):
            for span in ranges:
                self._assign(self.present[owner.peer], span)

    def _assign(self, part: int, span: slice) -> None:
        self._ranges[part].append(span)
        self.chunks[part] += chunk_spans(span, self._tools.chunk_elements)

    @property
    def summed(self) -> tuple[tuple[slice, ...], ...]:
        """The ranges of each present member."""
        return tuple(tuple(self._ranges[part]) for part in self.present.values())

    @property
    def shards(self) -> tuple[slice, ...]:
        """All ranges in the vector's order. If nobody has left, there is one for each member."""
        if len(self.present) == len(self.members):
            return tuple(ranges[0] if ranges else slice(0, 0) for ranges in self._ranges)
        return tuple(sorted(itertools.chain(*self.summed), key=lambda span: span.start))

    def owned(self) -> Iterator[tuple[PeerID, slice]]:
        """Yield the chunks of each present member, with that member."""
        for peer, part in self.present.items():
            yield from ((peer, span) for span in self.chunks[part])

    def encoded(self, parts: Sequence[Sequence[Chunk]]) -> EncodedVector:
        """Return the mean that consists of these chunks of the present members."""
        pairs = zip((span for _, span in self.owned()), itertools.chain(*parts), strict=True)
        ordered = sorted(pairs, key=lambda pair: pair[0].start)
        return EncodedVector(
            self.mean_codec, [span for span, _ in ordered], [chunk for _, chunk in ordered]
        )

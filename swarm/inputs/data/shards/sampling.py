"""Choose the shards that `murmura new` reads: one of each source, and more where they differ."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from murmura.protocols.run.data import SAMPLED_SHARDS_MAX
from murmura.protocols.run.files import NamedFile
from murmura.swarm.inputs.data.shards.mixture import groups_of
from murmura.swarm.inputs.data.shards.order import first_shards

_USUAL_SHARDS: Final = 4
_USUAL_BYTES: Final = 128 << 20
"""Limits on further shards of sources that the sample has already."""
_SHARDS_MAX: Final = 32
_BYTES_MAX: Final = 8 << 30
"""Limits on further sources. Every member needs these shards for its validation rows."""
_UNREADABLE_MAX: Final = 32
"""Per source. This many suggest a wrong column, and the rest is not downloaded."""
_SPREAD_MAX: Final = 1.2
"""Densities further apart suggest sources that the file names do not show."""


class Sample:
    """Reads the shards as it is constructed.

    Args:
      measure: returns a shard's tokens per MB, or 0 if it is unreadable.
    """

    def __init__(self, shards: Sequence[NamedFile], measure: Callable[[int], int]) -> None:
        self._shards = shards
        self._measure = measure
        self._groups = [groups_of(shard.name) for shard in shards]
        self._order: list[int] = first_shards(len(shards)).tolist()
        self.densities: dict[int, int] = {}
        """Of the readable shards, in the order of reading."""
        self.unreadable: list[int] = []
        for level in range(3):
            self._cover(level)
        sources = len(self.densities)
        self._extend()
        self.held_out_shards = len(self.densities) if self._is_uneven else sources
        """The first N give validation rows. Each costs every member a download."""

    def missing_sources(self) -> Iterator[tuple[str, bool]]:
        """Yield each source with unread shards and no readable one, and whether any was tried."""
        for source, members in self._members(-1).items():
            if self.densities.keys().isdisjoint(members) and {*members} - {*self.unreadable}:
                yield source, not set(members).isdisjoint(self.unreadable)

    def _cover(self, level: int) -> None:
        """Read one shard of each group, the largest group first."""
        for members in sorted(self._members(level).values(), key=self._bytes, reverse=True):
            if self.densities.keys().isdisjoint(members):
                for index in members:
                    fits = not level or self._fits(index, _SHARDS_MAX, _BYTES_MAX)
                    if fits and self._read(index):
                        break

    def _extend(self) -> None:
        count = _USUAL_SHARDS
        for index in self._order:
            if self._fits(index, count, _USUAL_BYTES) and self._read(index) and self._is_uneven:
                count = _SHARDS_MAX

    def _read(self, index: int) -> bool:
        if index in self.densities or index in self.unreadable or self._has_given_up(index):
            return False
        if density := self._measure(index):
            self.densities[index] = density
        else:
            self.unreadable.append(index)
        return bool(density)

    def _has_given_up(self, index: int) -> bool:
        if len(self.unreadable) + len(self.densities) >= SAMPLED_SHARDS_MAX:
            return True
        failed = [other for other in self.unreadable if self._groups[other] == self._groups[index]]
        return (
            len(failed) >= _UNREADABLE_MAX
            or (len(failed) > 1 and self._bytes(failed) > _USUAL_BYTES)
            or self._bytes(self.unreadable) > _BYTES_MAX
        )

    def _fits(self, index: int, count: int, byte_count: int) -> bool:
        return len(self.densities) < count and self._bytes([*self.densities, index]) <= byte_count

    @property
    def _is_uneven(self) -> bool:
        return any(
            self._groups[one] == self._groups[other] and high > _SPREAD_MAX * low
            for one, high in self.densities.items()
            for other, low in self.densities.items()
        )

    def _members(self, level: int) -> dict[str, list[int]]:
        members = defaultdict(list)
        for index in self._order:
            members[self._groups[index][level]].append(index)
        return members

    def _bytes(self, indices: Sequence[int]) -> int:
        return sum(self._shards[index].byte_count for index in indices)

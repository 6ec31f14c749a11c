"""Expert names. `ffn0.3.17` is the expert at position (3, 17) in the grid of layer `ffn0`.

A grid may be sparse. The DHT has one key for each proper prefix of a position: `ffn0.3` lists the
live entries below it, so that a search descends the grid one coordinate at a time.
"""

from __future__ import annotations

import itertools
import math
import operator
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, TypeAlias

Place: TypeAlias = tuple[int, ...]

DIMENSIONS_MAX: Final = 4
SIZE_MAX: Final = 1 << 16
UID_CHARACTERS_MAX: Final = 64
_LAYER: Final = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,31}")
_UID: Final = re.compile(r"([A-Za-z][A-Za-z0-9_-]{0,31})((?:\.(?:0|[1-9][0-9]{0,4})){1,4})")
"""No leading zeros: an expert has one name only."""


@dataclass(frozen=True, slots=True, order=True)
class ExpertUID:
    layer: str
    place: Place

    def __post_init__(self) -> None:
        if not _LAYER.fullmatch(self.layer):
            raise ValueError(
                "a layer's name must be a letter followed by up to 31 letters, digits, _ or -"
            )
        if not 1 <= len(self.place) <= DIMENSIONS_MAX:
            raise ValueError(f"an expert must have 1 to {DIMENSIONS_MAX} coordinates")
        if not all(0 <= coordinate < SIZE_MAX for coordinate in self.place):
            raise ValueError(f"a coordinate must be between 0 and {SIZE_MAX - 1}")

    @classmethod
    def from_text(cls, text: str) -> ExpertUID:
        """Parse `layer.u1.u2`. Raises ValueError."""
        match = _UID.fullmatch(text)
        if match is None:
            raise ValueError("an expert's name must have the form ffn.3.17")
        return cls(match[1], tuple(int(part) for part in match[2][1:].split(".")))

    def __str__(self) -> str:
        return ".".join([self.layer, *map(str, self.place)])

    @property
    def prefixes(self) -> tuple[Prefix, ...]:
        """Return the prefixes that list it, shortest first. A 1-D grid has only the layer itself."""
        shortest = 1 if len(self.place) > 1 else 0
        return tuple(
            Prefix(self.layer, self.place[:length]) for length in range(shortest, len(self.place))
        )


@dataclass(frozen=True, slots=True, order=True)
class Prefix:
    """A layer and the leading coordinates of a grid position."""

    layer: str
    place: Place

    def __str__(self) -> str:
        return ".".join([self.layer, *map(str, self.place)])

    @property
    def topic(self) -> str:
        """Its DHT key within the run (`protocols.network.records.run_key`)."""
        return f"experts/{self}"


@dataclass(frozen=True, slots=True)
class Grid:
    """The positions of one layer's experts."""

    layer: str
    sizes: Place

    def __post_init__(self) -> None:
        ExpertUID(self.layer, tuple(size - 1 for size in self.sizes))  # raises ValueError

    def __len__(self) -> int:
        return math.prod(self.sizes)

    def __contains__(self, uid: ExpertUID) -> bool:
        return uid.layer == self.layer and self.has_place(uid.place)

    def has_place(self, place: Place) -> bool:
        return len(place) == len(self.sizes) and all(map(operator.lt, place, self.sizes))

    def uids(self) -> Iterator[ExpertUID]:
        """Yield every position, occupied or not, in order."""
        for place in itertools.product(*(range(size) for size in self.sizes)):
            yield ExpertUID(self.layer, place)

    def prefixes(self) -> Iterator[Prefix]:
        """Yield every prefix that directly lists experts."""
        for place in itertools.product(*(range(size) for size in self.sizes[:-1])):
            yield Prefix(self.layer, place)

"""A node's traffic by calendar month. No clock and no I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.schema import Natural, Range, Size

_MONTHS_KEPT: Final = 4
"""More than one, so that a clock that is wrong for a while does not erase the count."""


@dataclass(frozen=True, slots=True)
class Month:
    name: Annotated[str, Size(1, 16)]
    byte_count: Natural


@dataclass(frozen=True, slots=True)
class Usage:
    months: Annotated[tuple[Month, ...], Size(0, _MONTHS_KEPT)] = ()
    """The most recently counted one first."""
    version: Annotated[int, Range(1, 1)] = 1

    def bytes_in(self, month: str) -> int:
        return sum(each.byte_count for each in self.months if each.name == month)

    def plus(self, month: str, byte_count: int) -> Usage:
        others = (each for each in self.months if each.name != month)
        return Usage((Month(month, self.bytes_in(month) + byte_count), *others)[:_MONTHS_KEPT])

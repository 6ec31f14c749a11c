"""The sizes of sparse blocks on the wire; see `swarm.averaging.sparse`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

BLOCK: Final = 4096
KEPT: Final = 64
"""Values of each block in a member's update."""
_MEAN_BITS: Final = 6
_SCALE_BYTES: Final = 4


@dataclass(frozen=True, slots=True)
class SparseFormat:
    kept: int
    value_bits: int

    @property
    def low_bits(self) -> int:
        return (BLOCK // self.kept).bit_length() - 1

    @property
    def unary_bits(self) -> int:
        return self.kept + (BLOCK >> self.low_bits) - 1

    @property
    def code_bits(self) -> int:
        return self.unary_bits + self.kept * (self.low_bits + self.value_bits)

    @property
    def code_bytes(self) -> int:
        return -(-self.code_bits // 8)

    @property
    def bytes_per_parameter(self) -> float:
        return (self.code_bytes + _SCALE_BYTES) / BLOCK


UPDATES: Final = SparseFormat(KEPT, value_bits=2)


def format_of_means(members: int, kept: int = KEPT) -> SparseFormat | None:
    """Return a format with room for every member's positions, or None if int8 is smaller."""
    form = SparseFormat(min(BLOCK, members * kept), _MEAN_BITS)
    return form if form.bytes_per_parameter < 1 else None

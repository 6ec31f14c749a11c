"""Whose work is used in a verified run. A ban costs a liar its identity, and a new one costs nothing: so a newcomer's work is
checked like everybody's, but not used before it has been right for some averages.

How many averages each peer has been in belongs to the state that they come to. All who average have the same state, and so agree.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

KNOWN_MAX: Final = 256
"""Peers that are remembered: those that were in the newest averages."""
AVERAGES_MAX: Final = 100
NAME_BYTES: Final = 8
_ENTRY_BYTES: Final = NAME_BYTES + 1
PACKED_BYTES: Final = KNOWN_MAX * _ENTRY_BYTES


@dataclass(frozen=True, slots=True)
class Worked:
    """In how many averages each peer has been, by its short name; the newest last."""

    averages: Mapping[bytes, int] = field(default_factory=dict)

    def after(self, members: Collection[bytes], *, probation: int) -> Worked:
        """Return what is true after an average of these members. No more is counted than what `is_used` goes by."""
        others = {name: count for name, count in self.averages.items() if name not in members}
        newest = {
            name: min(self.averages.get(name, 0) + 1, 2 * probation) for name in sorted(members)
        }
        return Worked(dict([*others.items(), *newest.items()][-KNOWN_MAX:]))

    def is_used(self, member: bytes) -> bool:
        """Tell whether a peer's work is used: when it has been in half as many averages as the one that was in most."""
        return self.averages.get(member, 0) >= max(self.averages.values(), default=0) // 2

    def is_judge(self, member: bytes) -> bool:
        """Tell whether a peer's verdicts count. Nobody's do before this node has a state."""
        return member in self.averages and self.is_used(member)

    def is_young(self, probation: int) -> bool:
        """Tell whether nobody has been in as many averages as a newcomer's work waits for."""
        return max(self.averages.values(), default=0) < probation

    def weights(self, members: Collection[bytes], weights: Collection[float]) -> list[float]:
        """Return what the work of each member of a group counts; where all are new, nobody is."""
        used = [self.is_used(member) for member in members]
        if not any(used):
            return list(weights)
        return [weight if is_used else 0.0 for weight, is_used in zip(weights, used, strict=True)]

    def to_bytes(self) -> bytes:
        """Return PACKED_BYTES, whatever there is."""
        entries = (name + bytes([count]) for name, count in self.averages.items())
        return b"".join(entries).ljust(PACKED_BYTES, b"\0")

    @classmethod
    def from_bytes(cls, packed: bytes) -> Worked:
        """Read what `to_bytes` wrote; any other bytes mean something, too."""
        starts = range(0, len(packed) - NAME_BYTES, _ENTRY_BYTES)
        entries = [packed[start : start + _ENTRY_BYTES] for start in starts]
        return cls({entry[:NAME_BYTES]: entry[NAME_BYTES] for entry in entries if any(entry)})

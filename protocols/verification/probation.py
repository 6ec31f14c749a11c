"""Probation in a verified run. A banned peer can get a new identity for free, so a joiner's work is
checked as usual, but used only after it has been correct for several averages.

The per-peer counts are part of the averaged state, so all members agree on them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

KNOWN_MAX: Final = 256
"""Maximum number of peers tracked. Those in the most recent averages are kept."""
AVERAGES_MAX: Final = 100
NAME_BYTES: Final = 8
_ENTRY_BYTES: Final = NAME_BYTES + 1
PACKED_BYTES: Final = KNOWN_MAX * _ENTRY_BYTES


@dataclass(frozen=True, slots=True)
class WorkCounts:
    """The number of averages each peer took part in, by short name, most recent peer last."""

    averages: Mapping[bytes, int] = field(default_factory=dict)

    def after(self, members: Collection[bytes], *, probation: int) -> WorkCounts:
        """Return the counts after an average of these members, capped at what `is_used` needs."""
        others = {name: count for name, count in self.averages.items() if name not in members}
        newest = {
            name: min(self.averages.get(name, 0) + 1, 2 * probation) for name in sorted(members)
        }
        return WorkCounts(dict([*others.items(), *newest.items()][-KNOWN_MAX:]))

    def is_used(self, member: bytes) -> bool:
        """Return whether a peer's work is used: its count is at least half the highest count."""
        return self.averages.get(member, 0) >= max(self.averages.values(), default=0) // 2

    def is_judge(self, member: bytes) -> bool:
        """Return whether a peer's verdicts count. None do until this node has a state."""
        return member in self.averages and self.is_used(member)

    def is_young(self, probation: int) -> bool:
        """Return whether no peer has taken part in `probation` averages yet."""
        return max(self.averages.values(), default=0) < probation

    def weights(self, members: Collection[bytes], weights: Collection[float]) -> list[float]:
        """Return the weights, zeroed for members on probation unless all of them are."""
        used = [self.is_used(member) for member in members]
        if not any(used):
            return list(weights)
        return [weight if is_used else 0.0 for weight, is_used in zip(weights, used, strict=True)]

    def to_bytes(self) -> bytes:
        """Serialize to exactly PACKED_BYTES bytes."""
        entries = (name + bytes([count]) for name, count in self.averages.items())
        return b"".join(entries).ljust(PACKED_BYTES, b"\0")

    @classmethod
    def from_bytes(cls, packed: bytes) -> WorkCounts:
        """Parse the output of `to_bytes`. Arbitrary bytes also parse without error."""
        starts = range(0, len(packed) - NAME_BYTES, _ENTRY_BYTES)
        entries = [packed[start : start + _ENTRY_BYTES] for start in starts]
        return cls({entry[:NAME_BYTES]: entry[NAME_BYTES] for entry in entries if any(entry)})

"""The calls of the service `lineage`.

| request | answer |
|---|---|
| `AncestryWanted` | `Ancestry` of the first fragment |
| `Further` | `StanceTaken` |
| `Checksum` | the receiver's `Checksum` of the same state, or nothing |
| `Finished` | the receiver's `Finished`, or nothing |
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Final, Literal, TypeAlias

from murmura.protocols.collective.messages import FragmentIndex, LineageHash, Stance
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import Natural, Range

_COMPARED_EVERY: Final = 16


@dataclass(frozen=True, slots=True)
class AncestryWanted:
    kind: Literal["ancestry"] = "ancestry"


@dataclass(frozen=True, slots=True)
class Further:
    """The sender's state is clearly further than the receiver's."""

    kind: Literal["further"] = "further"


@dataclass(frozen=True, slots=True)
class StanceTaken:
    stance: Stance


@dataclass(frozen=True, slots=True)
class Checksum:
    """Of the bits of an outer state. Members with the same lineage hash must have the same one."""

    fragment: FragmentIndex
    line: LineageHash
    value: Natural
    kind: Literal["checksum"] = "checksum"


@dataclass(frozen=True, slots=True)
class Finished:
    """When a peer had its final model. Of two such models, the earlier may have been saved."""

    unix_s: Annotated[float, Range(0.0)]
    kind: Literal["finished"] = "finished"


Request: TypeAlias = AncestryWanted | Further | Checksum | Finished


def is_compared(lineage_hash: bytes) -> bool:
    """Tell whether members compare the bits of this state, as they do with the final one."""
    return lineage_hash[0] % _COMPARED_EVERY == 0


def prevailing(own: PeerID, value: int, found: Mapping[PeerID, int]) -> tuple[PeerID, ...]:
    """Return the members whose bits must replace ours: the most, or on a tie the lowest PeerID."""
    values = {**found, own: value}
    count = Counter(values.values())
    winner = values[min(values, key=lambda peer: (-count[values[peer]], peer))]
    return () if winner == value else tuple(sorted(p for p in found if found[p] == winner))

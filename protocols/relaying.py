"""Whom a member relays for, and through whom it goes itself: decisions only.

A *circuit* is one connection between two peers that a third one, the relay, carries because they cannot dial each other.
Nothing is reserved: whoever is connected to a member can be reached through it.
"""

from __future__ import annotations

import enum
import hashlib
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from murmura.protocols.ids import PeerID

RELAYS_MAX: Final = 8
"""Asked at all for one peer. Members know each other's neighbours well enough that one of eight is connected to it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayLimits:
    """What a volunteer carries for others, whatever they ask for."""

    circuits_max: int = 128
    """Each takes two file descriptors here and two in p2pd; a node has some thousands."""
    circuits_per_peer_max: int = 32
    """As many as the members that one connects to by itself. Both ends of a circuit count."""
    bytes_per_s_per_peer: float = 16 << 20
    """More than most lines at home send; who sends faster is slowed down, not cut off."""


class Verdict(enum.Enum):
    """What a peer that asks for a circuit is told."""

    CARRIED = enum.auto()
    NOT_FOR_YOU = enum.auto()
    """This node relays for nobody, or one of the two is no member of its run."""
    FULL = enum.auto()
    NOT_CONNECTED = enum.auto()
    """This node could not reach the other one either."""


class Circuits:
    """Counts the open circuits of a relay and decides about further ones."""

    def __init__(self, limits: RelayLimits, *, relays: bool) -> None:
        """
        Args:
          relays: False refuses everybody.
        """
        self._limits = limits
        self._relays = relays
        self._ends: Counter[PeerID] = Counter()
        self.open = 0

    def ask(self, source: PeerID, target: PeerID, *, members: bool, connected: bool) -> Verdict:
        """Decide about one circuit, and count it if it is carried: `close` gives it back.

        Args:
          members: both have shown that they are in this node's run.
          connected: there is a direct connection to the target. Who asks for others learns nothing from the answer.
        """
        if not self._relays or not members or source == target:
            return Verdict.NOT_FOR_YOU
        if not connected:
            return Verdict.NOT_CONNECTED
        busiest = max(self._ends[source], self._ends[target])
        if self.open >= self._limits.circuits_max or busiest >= self._limits.circuits_per_peer_max:
            return Verdict.FULL
        self.open += 1
        self._ends.update((source, target))
        return Verdict.CARRIED

    def close(self, source: PeerID, target: PeerID) -> None:
        self.open -= 1
        for end in (source, target):
            self._ends[end] -= 1
            if not self._ends[end]:
                del self._ends[end]

    def has(self, peer: PeerID) -> bool:
        """Whether any circuit of this peer is open."""
        return peer in self._ends


def relays_between(
    one: PeerID, other: PeerID, connected: Iterable[PeerID], circuits: Iterable[str] = ()
) -> list[PeerID]:
    """Return through whom to try to reach a peer, the first choice first.

    Each pair has an order of its own, the same at both ends, so that the pairs of a run spread over all who can relay.

    Args:
      circuits: addresses by which the first one is connected through others. Who carries fewer of them comes first: a few pairs
        that are left to chance load one relay twice as much as another.
    """
    carried = Counter(
        address.partition("/p2p-circuit")[0].rpartition("/p2p/")[2] for address in circuits
    )
    pair = b"".join(sorted((bytes(one), bytes(other))))
    able = (peer for peer in connected if peer not in (one, other))
    return sorted(
        able, key=lambda peer: (carried[str(peer)], hashlib.sha256(pair + bytes(peer)).digest())
    )[:RELAYS_MAX]

"""Relay policy: which circuits a member carries, and which relays it uses itself. No I/O.

A *circuit* is a connection that a third peer, the relay, carries for two peers that cannot dial each
other. There are no reservations: any peer connected to a member is reachable through it.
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
"""Maximum relays tried per peer. Members are connected densely enough that one of eight reaches it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayLimits:
    """Limits on the traffic that a volunteer relays for others."""

    circuits_max: int = 128
    """Each takes two file descriptors here and two in p2pd; a node has a few thousand."""
    circuits_per_peer_max: int = 32
    """Matches the number of members that a node connects to by itself. Both ends of a circuit count."""
    bytes_per_s_per_peer: float = 16 << 20
    """Above most home uplinks. A faster sender is throttled, not disconnected."""


class Verdict(enum.Enum):
    """The response to a circuit request."""

    CARRIED = enum.auto()
    NOT_FOR_YOU = enum.auto()
    """This node does not relay, or one of the two peers is not a member of its run."""
    FULL = enum.auto()
    NOT_CONNECTED = enum.auto()
    """This node could not reach the target either."""


class Circuits:
    """Counts a relay's open circuits, and admits new ones."""

    def __init__(self, limits: RelayLimits, *, relays: bool) -> None:
        """With `relays` False, all requests are refused."""
        self._limits = limits
        self._relays = relays
        self._ends: Counter[PeerID] = Counter()
        self.open = 0

    def ask(self, source: PeerID, target: PeerID, *, members: bool, connected: bool) -> Verdict:
        """Admit or refuse a circuit. An admitted one is counted until `close`.

        Args:
          members: both ends have proven that they are in this node's run.
          connected: there is a direct connection to the target. The reply hides this from non-members.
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
    """Return the relays to try for a peer, best first.

    Each pair has its own order, the same at both ends, which spreads a run's pairs over all relays.

    Args:
      circuits: the first peer's existing relayed addresses. Relays that carry fewer of them come
        first: with few pairs, hashing alone loads one relay twice as much as another.
    """
    carried = Counter(
        address.partition("/p2p-circuit")[0].rpartition("/p2p/")[2] for address in circuits
    )
    pair = b"".join(sorted((bytes(one), bytes(other))))
    able = (peer for peer in connected if peer not in (one, other))
    return sorted(
        able, key=lambda peer: (carried[str(peer)], hashlib.sha256(pair + bytes(peer)).digest())
    )[:RELAYS_MAX]

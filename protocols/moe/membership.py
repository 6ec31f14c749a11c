"""One node's view of the run's members, and of which are available: neither down nor leaving."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Final

from murmura.protocols.ids import PeerID

PROBE_AGAIN_S: Final = 1.0
"""Minimum interval between probes of a peer, however many calls to it fail."""
PROBE_DOWN_S: Final = 5.0
"""Interval between probes of a peer that is down."""
HAND_OVER_AGAIN_S: Final = 2.0
"""Minimum delay before offering another expert to a node that refused one."""
DISTRUST_S: Final = 600.0
"""How long a host is excluded after its experts returned wrong outputs."""
LEAVING_S: Final = 10.0
"""How long a node is ignored after announcing that it leaves. It may have returned by then."""


@dataclass(slots=True)
class Membership:
    """The other nodes of the run."""

    capacities: dict[PeerID, int] = field(default_factory=dict)
    """Each node's total capacity in experts."""
    down: dict[PeerID, float] = field(default_factory=dict)
    """Unresponsive nodes, and when each went down."""
    probed_s: dict[PeerID, float] = field(default_factory=dict)
    refused_s: dict[PeerID, float] = field(default_factory=dict)
    """When each node last refused an expert from us."""
    leaving_s: dict[PeerID, float] = field(default_factory=dict)
    """When each node last announced that it leaves."""

    false_until_s: dict[PeerID, float] = field(default_factory=dict)
    """Hosts that return wrong results or none, and when their exclusion ends."""
    excluded: set[PeerID] = field(default_factory=set)
    """Those of them that the other members exclude too. This node may be one."""

    def seen(self, capacities: Mapping[PeerID, int]) -> None:
        """Update the members from the DHT. New and returning nodes count as up."""
        for peer in capacities.keys() - self.capacities.keys():
            self.down.pop(peer, None)
        self.capacities = dict(capacities)
        for times_s in (self.probed_s, self.refused_s, self.leaving_s):
            for peer in times_s.keys() - capacities.keys() - self.down.keys():
                del times_s[peer]

    @property
    def up(self) -> Set[PeerID]:
        """The nodes that can be queried."""
        return self.capacities.keys() - self.down.keys() - self.false_until_s.keys()

    @property
    def staying(self) -> Set[PeerID]:
        """The nodes that are up and not leaving."""
        return self.up - self.leaving_s.keys()

    def has_just_refused(self, peer: PeerID, now_s: float) -> bool:
        """Return whether the node recently refused an expert from us."""
        return now_s - self.refused_s.get(peer, -math.inf) < HAND_OVER_AGAIN_S

    def leave(self, peers: Iterable[PeerID], now_s: float) -> None:
        """Mark these nodes as leaving."""
        self.leaving_s |= dict.fromkeys(peers, now_s)

    def exclude(self, peer: PeerID, until_s: float) -> None:
        self.false_until_s[peer] = until_s
        self.excluded.add(peer)

    def is_last_resort(self, host: PeerID) -> bool:
        """Tell whether to ask an excluded host for an expert of which no other node has a backup."""
        return host in self.excluded and self.down.keys().isdisjoint(self.capacities)

    def tick(self, now_s: float) -> None:
        """Expire old leave notices and exclusions: those nodes may have returned or been repaired."""
        for peer in [p for p, until_s in self.false_until_s.items() if now_s >= until_s]:
            del self.false_until_s[peer]
            self.excluded.discard(peer)
        for peer in [p for p, at_s in self.leaving_s.items() if now_s - at_s >= LEAVING_S]:
            del self.leaving_s[peer]

    def due(self, now_s: float) -> Sequence[PeerID]:
        """Return the down nodes that are due for another probe."""
        due = [
            peer
            for peer in sorted(self.down.keys() & self.capacities.keys())
            if now_s - self.probed_s.get(peer, -math.inf) >= PROBE_DOWN_S
        ]
        self.probed_s |= dict.fromkeys(due, now_s)
        return due

    def suspect(self, peer: PeerID, now_s: float) -> bool:
        """Record a failed call. Return whether to probe the peer."""
        if peer in self.down or now_s - self.probed_s.get(peer, -math.inf) < PROBE_AGAIN_S:
            return False
        self.probed_s[peer] = now_s
        return True

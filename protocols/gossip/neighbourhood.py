"""Tracks our neighbours: the topology applied to the live peers.

A peer is excluded while presumed dead: two consecutive pushes failed, the transport lost it, or it
announced that it leaves. It returns on any message, or when its backoff ends and the DHT still lists it;
the next failure then doubles the backoff. Two peers may disagree until a DHT record expires. One then
refuses the other's pushes, which is temporary and not a fault.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from murmura.protocols.gossip.catching_up import CatchingUp
from murmura.protocols.gossip.topology import PEERS_MAX, Topology
from murmura.protocols.ids import PeerID

FAILURES_MAX: Final = 2
OUT_S: Final = 30.0
OUT_S_MAX: Final = 600.0
"""The maximum lifetime of a DHT record, after which a departed peer is no longer listed."""
_REFUSED_S: Final = 5.0
"""Delay after a peer refuses us as a neighbour, which allows for its next DHT lookup."""


@dataclass(slots=True)
class Neighbour:
    """What we know of one neighbour."""

    since_s: float
    owed: bool = False
    """A push of the newest snapshot is pending behind the one in flight."""
    part: int = 0
    """The next push sends this part."""
    failures: int = 0
    """Consecutive failures."""
    not_before_s: float = -math.inf
    """The earliest time of the next push, after a refusal."""
    finished: bool = False
    """It has finished training, so we do not wait for its models."""
    heard_s: float | None = None
    """When its last model arrived, for status output."""
    models: int = 0
    refused: int = 0
    """The number of its models rejected by the variance check."""
    sent: int = 0
    """The number of our pushes that it accepted."""
    catching_up: CatchingUp = field(default_factory=CatchingUp)


@dataclass(slots=True)
class _Out:
    """A peer that is excluded, or was recently and is being retried."""

    until_s: float
    wait_s: float
    on_trial: bool = False


class Neighbourhood:
    """The contacts, the excluded peers, and the resulting neighbours."""

    def __init__(self, own: PeerID, topology: Topology) -> None:
        self._own = own
        self._topology = topology
        self._contacts: frozenset[PeerID] = frozenset()
        self._out: dict[PeerID, _Out] = {}
        self.current: dict[PeerID, Neighbour] = {}
        """The neighbours, in the order of their PeerIDs."""
        self.live = 0
        """The number of contacts that are not excluded."""
        self.version = 0
        """Rises with every change of `current` and of the contacts."""

    @property
    def contacts(self) -> frozenset[PeerID]:
        return self._contacts

    @property
    def wake_at_s(self) -> float:
        """When the next backoff ends."""
        return min(
            (out.until_s for out in self._out.values() if not out.on_trial), default=math.inf
        )

    @property
    def exchanging(self) -> int:
        """The number of neighbours that are expected to send models."""
        return sum(not neighbour.finished for neighbour in self.current.values())

    def found(self, now_s: float, peers: Sequence[PeerID]) -> None:
        """Replace the contacts with the full result of a DHT lookup."""
        contacts = frozenset(peers[:PEERS_MAX]) - {self._own}
        for gone in self._out.keys() - contacts:
            del self._out[gone]
        if contacts != self._contacts:
            self._contacts = contacts
            self.version += 1
            self._rewire(now_s)

    def is_out(self, peer: PeerID) -> bool:
        """Return whether a peer is or was recently excluded, so that a message may reinstate it."""
        return peer in self._out

    def knows(self, peer: PeerID) -> bool:
        return peer in self._contacts

    def heard(self, now_s: float, peer: PeerID) -> None:
        """Mark a peer as alive."""
        neighbour = self.current.get(peer)
        if neighbour is not None:
            neighbour.failures = 0
        if self._out.pop(peer, None) is not None:
            self._rewire(now_s)

    def failed(self, now_s: float, peer: PeerID) -> None:
        """Note that a push to a neighbour failed."""
        neighbour = self.current.get(peer)
        if neighbour is None:
            return
        neighbour.failures += 1
        if neighbour.failures >= FAILURES_MAX:
            self.gone(now_s, peer)

    def gone(self, now_s: float, peer: PeerID) -> None:
        """Mark a peer as dead or departed."""
        if peer not in self._contacts:
            return
        before = self._out.get(peer)
        if before is not None and not before.on_trial:
            return
        wait_s = OUT_S if before is None else min(2 * before.wait_s, OUT_S_MAX)
        self._out[peer] = _Out(now_s + wait_s, wait_s)
        self._rewire(now_s)

    def refused(self, now_s: float, peer: PeerID) -> None:
        """Note that a neighbour does not consider us its neighbour."""
        self.current[peer].not_before_s = now_s + _REFUSED_S

    def was_found_by(self, peer: PeerID) -> None:
        """Note a neighbour's push. If it has refused ours as unknown, it will now take them."""
        neighbour = self.current[peer]
        if not neighbour.catching_up.knows_us:
            neighbour.not_before_s = -math.inf

    def tick(self, now_s: float) -> None:
        """Retry peers whose backoff has ended. Their next failure still counts as consecutive."""
        over = [out for out in self._out.values() if not out.on_trial and out.until_s <= now_s]
        for out in over:
            out.on_trial = True  # kept, so that the next backoff is longer
        if over:
            self._rewire(now_s)

    def _rewire(self, now_s: float) -> None:
        live = self._contacts - {peer for peer, out in self._out.items() if not out.on_trial}
        self.live = len(live)
        named = self._topology.neighbours(self._own, live)
        if named == self.current.keys():
            return
        before = self.current
        self.current = {}
        for peer in sorted(named):
            again = FAILURES_MAX - 1 if peer in self._out else 0
            self.current[peer] = before.get(peer) or Neighbour(now_s, failures=again)
        self.version += 1

    def in_order(self) -> Iterable[tuple[PeerID, Neighbour]]:
        """Yield the neighbours in an order that does not depend on the order of events."""
        return self.current.items()

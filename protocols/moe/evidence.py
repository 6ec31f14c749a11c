"""Tracks an expert's observed hosts, and decides which of its snapshots to trust.

Any peer can sign a snapshot for any generation, so a snapshot is trusted only if

- we saw the DHT list its signer as the host of that generation, or we keep it or signed it; or
- nodes that know the signer have had their turn, and another node keeps it or saw the signer host it.

Our own observations rank above reports, then fetchable snapshots above failed ones, then the newest.
Creation is proposed only after the wait for silent, down or better-informed nodes; see `safeguard`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.events import OffersFound
from murmura.protocols.moe.membership import Membership
from murmura.protocols.moe.messages import HOSTS_MAX, Seen, SnapshotOffer

ASKED_MAX: Final = 32
"""Maximum nodes queried for a snapshot. Its keepers come first in the expert's `preference`."""
GIVE_UP_S: Final = 60.0
"""Once an expert has been missing this long, stop waiting for nodes that are down."""
SILENT_S: Final = 180.0
"""The same for nodes that are up but silent, fail to deliver their offer, or went down after making
one. Each of these may be just a lost message.
"""
UNSEEN_S: Final = 30.0
"""How long a node that never saw a snapshot's signer defers adoption to nodes that did."""

Found: TypeAlias = tuple[PeerID, SnapshotOffer]
"""(keeper, offer)."""
Choice: TypeAlias = tuple[SnapshotOffer, tuple[PeerID, ...]] | Literal["wait", "create"]
"""The snapshot to resume from, and its keepers."""


@dataclass(slots=True)
class Memory:
    """This node's observations of one expert."""

    epoch: int = 0
    hosts: dict[int, PeerID] = field(default_factory=dict)
    """Generation -> the host that the DHT listed, most recent last."""
    changes: int = 0
    """Counts updates to `hosts`."""
    before: frozenset[int] = frozenset()
    """Generations known before our restart. The DHT may still list hosts that went down with us."""
    alive: bool = False
    """Some node has hosted it since this process started."""
    missing_since_s: float | None = None
    failed: int = 0
    """Our failed attempts to host it since it last had a host. Each passes our turn to the next node."""
    up: frozenset[PeerID] = frozenset()
    """The nodes that were up at the last snapshot query."""
    offered: bool = False
    """A snapshot has been offered since the expert went missing."""
    tried: bytes = b""
    """Root of the snapshot that we fetch, or fetched last."""
    failures: set[bytes] = field(default_factory=set)
    """Roots of snapshots that could not be fetched."""
    reported: Seen | None = None
    """The last host according to other nodes. It vouches for no snapshot."""
    awaited_s: float | None = None
    """When `safeguard` last made this node wait for it."""
    is_given_up: bool = False
    """An operator has decided to stop waiting for it."""

    def seen(self, generation: int, host: PeerID) -> None:
        """Record a host that the DHT lists."""
        self.changes += next(reversed(self.hosts), None) != generation
        # The first host seen keeps a generation: a node that copies it can only come later.
        self.hosts[generation] = self.hosts.pop(generation, host)
        if len(self.hosts) > HOSTS_MAX:
            del self.hosts[next(iter(self.hosts))]

    @property
    def last_host(self) -> PeerID | None:
        return next(reversed(self.hosts.values()), None)

    @property
    def last_known(self) -> Seen | None:
        """The last host that this node saw, or else heard of."""
        return next((Seen(*pair) for pair in reversed(self.hosts.items())), self.reported)

    @property
    def is_lost(self) -> bool:
        """Whether creating it now would replace an earlier state."""
        return self.epoch > 0 or self.is_given_up

    def hear(self, event: OffersFound) -> None:
        hosts = (seen for _, seen in event.seen)
        self.reported = max(hosts, key=lambda seen: seen.epoch, default=self.reported)

    def found(self) -> None:
        """Mark the expert as no longer missing."""
        self.missing_since_s = None
        self.awaited_s = None
        self.is_given_up = False
        self.failed = 0
        self.offered = False
        self.failures.clear()

    def signed_by_a_host(self, offer: SnapshotOffer) -> bool:
        """Return whether the signer hosted that generation. Any peer can sign for a made-up one."""
        return self.hosts.get(offer.epoch) == offer.host

    def is_newest(self, offer: SnapshotOffer) -> bool:
        """Return whether the offer is from the last generation we saw, so that no later one exists."""
        return self.signed_by_a_host(offer) and offer.epoch == self.epoch


def choose(event: OffersFound, memory: Memory, me: PeerID, membership: Membership) -> Choice:
    """Decide whether to adopt a snapshot of a missing expert, create it or wait."""
    assert memory.missing_since_s is not None
    missing_s = event.now_s - memory.missing_since_s
    known = [(keeper, offer) for keeper, offer in event.offers if _knows(me, keeper, offer, memory)]
    good = [*known, *(found for found in _witnessed(event, missing_s) if found not in known)]
    best: SnapshotOffer | None = None
    if good:
        _, best = max(
            good,
            key=lambda found: (
                found in known,
                found[1].root not in memory.failures,
                found[1].age,
            ),
        )
    memory.offered |= best is not None
    if best is None or not memory.is_newest(best):
        strangers = [offer for keeper, offer in event.offers if (keeper, offer) not in good]
        if _waits(event, memory, best, strangers, membership, missing_s):
            return "wait"
    if best is None or (missing_s >= SILENT_S and best.root in memory.failures):
        return "create"
    return best, tuple(keeper for keeper, offer in good if offer.root == best.root)


def _knows(me: PeerID, keeper: PeerID, offer: SnapshotOffer, memory: Memory) -> bool:
    """Return whether a host signed it. Our copies were checked when stored; our key never changes."""
    return me in (keeper, offer.host) or memory.signed_by_a_host(offer)


def _witnessed(event: OffersFound, missing_s: float) -> Sequence[Found]:
    """Return the offers whose signer another node confirms as host, once others had their turn."""
    if missing_s < UNSEEN_S:
        return ()
    said = {(seen.epoch, seen.host) for node, seen in event.seen if node != seen.host}
    return [
        (keeper, offer)
        for keeper, offer in event.offers
        if keeper != offer.host or (offer.epoch, offer.host) in said
    ]


def _waits(
    event: OffersFound,
    memory: Memory,
    best: SnapshotOffer | None,
    strangers: Sequence[SnapshotOffer],
    membership: Membership,
    missing_s: float,
) -> bool:
    """Return whether another node may still have, or know of, a better snapshot.

    Args:
      strangers: the untrusted offers.
    """
    # A snapshot that was offered justifies the longer wait: its keeper is down or fails to deliver.
    long = memory.failures or (best is None and memory.offered)
    if event.silent and missing_s < SILENT_S:
        return True
    wait_s = SILENT_S if long else GIVE_UP_S
    unasked = membership.capacities.keys() - memory.up - membership.false_until_s.keys()
    if unasked and missing_s < wait_s:
        return True
    # A node that only just seems down, perhaps from a lost probe, gets its full wait too.
    lately = any(event.now_s - membership.down.get(peer, event.now_s) < wait_s for peer in unasked)
    if lately and missing_s < SILENT_S:
        return True
    # An untrusted offer may be genuine. Give a node that knows its signer as long as we would need.
    newer = any(best is None or offer.age > best.age for offer in strangers)
    return newer and missing_s < (SILENT_S if best is None else UNSEEN_S)

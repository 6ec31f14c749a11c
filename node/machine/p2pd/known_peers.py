"""The peers' last known addresses, which unlike p2pd's own survive its restarts."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from murmura.node.machine.p2pd.addresses import is_relayed
from murmura.protocols.ids import PeerID

PEERS_MAX: Final = 512
"""As many as p2pd keeps connections to."""
ADDRESSES_MAX: Final = 8


class KnownPeers:
    """The addresses of the most recently seen peers, and the peers connected at the last refresh."""

    def __init__(self) -> None:
        self._addresses: dict[PeerID, tuple[str, ...]] = {}  # in order of the last mention
        self.connected: frozenset[PeerID] = frozenset()
        self.relayed: frozenset[PeerID] = frozenset()
        """The connected peers that are relayed."""
        self._last_relayed: set[PeerID] = set()

    def remember(self, peer: PeerID, addresses: Iterable[str]) -> None:
        """Prepend `addresses` to a peer's known addresses."""
        merged = dict.fromkeys([*addresses, *self._addresses.pop(peer, ())])
        self._addresses[peer] = tuple(merged)[:ADDRESSES_MAX]
        if len(self._addresses) > PEERS_MAX:
            del self._addresses[next(iter(self._addresses))]

    def saw_connected(self, peers: Mapping[PeerID, Iterable[str]]) -> None:
        """Record the connected peers and their addresses. Relay routes are chosen afresh each time."""
        for peer, addresses in peers.items():
            self.remember(peer, (address for address in addresses if not is_relayed(address)))
        self.connected = frozenset(itertools.islice(peers, PEERS_MAX))
        self.relayed = frozenset(
            peer for peer in self.connected if peers[peer] and all(map(is_relayed, peers[peer]))
        )
        absent = {peer for peer in self._last_relayed - self.connected if peer in self._addresses}
        self._last_relayed = absent | self.relayed

    def was_relayed(self, peer: PeerID) -> bool:
        """Return whether the latest connection to a peer went through a relay, even if it has ended."""
        return peer in self._last_relayed

    def addresses(self, peer: PeerID) -> Sequence[str]:
        return self._addresses.get(peer, ())

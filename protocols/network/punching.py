"""NAT hole punching: a common peer makes two members that cannot dial each other dial simultaneously.

A NAT admits replies to outgoing packets. So the initiator asks a common peer to `introduce` it, and that
peer tells each end the other's observed address (the target through `punch`). Over QUIC, simultaneous
dials connect; over TCP, only if one end is dialable. A symmetric NAT, which maps each destination to a
different port, defeats this, and such a pair is relayed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Final

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.network.addresses import address_problem, host_of, is_public, port_of
from murmura.protocols.schema import Range, Size
from murmura.protocols.wire.untrusted import decode_untrusted, decoder_of

INTRODUCE_SERVICE: Final = "introduce"
PUNCH_SERVICE: Final = "punch"
INTRODUCERS: Final = 2
"""Common peers asked concurrently, since one may have just lost the target."""

Addresses = Annotated[tuple[Annotated[str, Size(1, 256)], ...], Size(0, 2)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Ports:
    """A node's listening ports, 0 if unused. Most NATs preserve the source port."""

    tcp: Annotated[int, Range(0, 65_535)] = 0
    quic: Annotated[int, Range(0, 65_535)] = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class IntroduceRequest:
    """Asks a common peer for an introduction to another peer."""

    peer: PeerID
    ports: Ports
    again: bool = False
    """The pair is already relayed, and both ends pause their calls during the attempt."""


@dataclass(frozen=True, slots=True, kw_only=True)
class IntroduceReply:
    addresses: Addresses
    """The target's addresses as the common peer observes them. The target is already dialling."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PunchRequest:
    """Tells a member which peer is about to dial it, and where to dial that peer simultaneously."""

    peer: PeerID
    addresses: Addresses
    again: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PunchReply:
    ports: Ports


def ports_of(addresses: Iterable[str], towards: str = "/ip4/") -> Ports:
    """Return a node's listening ports from its own addresses, preferring public ones.

    Args:
      towards: the common peer's address. IPv4 and IPv6 have different ports, and it sees only one.
    """
    family = "/ip6/" if towards.startswith("/ip6/") else "/ip4/"
    tcp = quic = 0
    for address in sorted(addresses, key=lambda own: (own.startswith(family), is_public(own))):
        if "/quic-v1" in address:
            quic = port_of(address) or quic
        elif "/tcp/" in address:
            tcp = port_of(address) or tcp
    return Ports(tcp=tcp, quic=quic)


def addresses_at(seen: str, ports: Ports) -> tuple[str, ...]:
    """Return the addresses to dial for a connection's remote end; none if it has no IP address."""
    host = host_of(seen)
    if host is None:
        return ()
    # A QUIC connection reveals the port that the NAT has mapped for it.
    quic = port_of(seen) if "/quic-v1" in seen and ports.quic else ports.quic
    where = f"/ip{host.version}/{host}"
    return (
        *([f"{where}/udp/{quic}/quic-v1"] if quic else []),
        *([f"{where}/tcp/{ports.tcp}"] if ports.tcp else []),
    )


def begins(one: PeerID, other: PeerID) -> bool:
    """Return whether the first of a relayed pair retries. Concurrent attempts would block each other."""
    return bytes(one) < bytes(other)


def introduce_reply_untrusted(message: Any) -> IntroduceReply:
    reply = decode_untrusted(IntroduceReply, message)
    _check_plain(reply.addresses)
    return reply


def punch_request_untrusted(message: Any) -> PunchRequest:
    request = decode_untrusted(PunchRequest, message)
    _check_plain(request.addresses)
    return request


def _check_plain(addresses: Sequence[str]) -> None:
    """Accept only an IP address and a port: no DNS names and no relay circuits."""
    for address in addresses:
        port = None if address_problem(address) else port_of(address)
        if not port or address not in addresses_at(address, Ports(tcp=port, quic=port)):
            raise RemoteProtocolError(
                "an address to dial that is more than an IP address and a port"
            )


class Retries:
    """When to try hole punching again. Each attempt interrupts a working connection for seconds."""

    _PAUSES_S: Final = (5.0, 30.0, 180.0)
    _FORGET_S: Final = 30.0
    """A shorter absence, such as an attempt or a relay's death, does not restart the schedule."""

    def __init__(self) -> None:
        self._peers: dict[PeerID, tuple[float, float, int]] = {}
        """When each was last seen relayed and last tried, and how often."""

    def due(self, now_s: float, relayed: Iterable[PeerID]) -> list[PeerID]:
        """Return the peers to try now."""
        found = []
        for peer in sorted(relayed):
            _, tried_s, tries = self._peers.get(peer, (now_s, now_s, 0))
            if now_s >= tried_s + self._PAUSES_S[min(tries, len(self._PAUSES_S) - 1)]:
                tried_s = now_s
                tries = tries + 1
                found.append(peer)
            self._peers[peer] = now_s, tried_s, tries
        self._peers = {p: s for p, s in self._peers.items() if now_s - s[0] < self._FORGET_S}
        return found


introduce_request_untrusted = decoder_of(IntroduceRequest)
punch_reply_untrusted = decoder_of(PunchReply)

"""How two members that cannot dial each other get a direct connection: a third one, connected to both, has both dial at once.

A router lets in who answers a packet that went out. So the member that wants the connection asks a common peer to `introduce`
it; that one tells the other end (`punch`) where it sees the first, and the first where it sees the other. By QUIC two dials
that meet are a connection; by TCP only if one of the two can be dialled. A router that takes another port for each
destination lets neither in: such a pair is relayed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Final

from murmura.protocols.addresses import address_problem, host_of, is_public, port_of
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import Range, Size
from murmura.protocols.untrusted import decode_untrusted

INTRODUCE_SERVICE: Final = "introduce"
PUNCH_SERVICE: Final = "punch"
INTRODUCERS: Final = 2
"""Asked at once: one may have just lost the other end."""

Addresses = Annotated[tuple[Annotated[str, Size(1, 256)], ...], Size(0, 2)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Ports:
    """At which a node listens, 0 where it does not. Most routers keep the port of what comes out."""

    tcp: Annotated[int, Range(0, 65_535)] = 0
    quic: Annotated[int, Range(0, 65_535)] = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class IntroduceRequest:
    """Asks a common peer for a way to another one."""

    peer: PeerID
    ports: Ports
    again: bool = False
    """The two are connected through others, and both hold back their calls for the attempt."""


@dataclass(frozen=True, slots=True, kw_only=True)
class IntroduceReply:
    addresses: Addresses
    """Where the common peer sees the other one, which is dialling by now."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PunchRequest:
    """Tells a member who is about to dial it, and where to dial meanwhile."""

    peer: PeerID
    addresses: Addresses
    again: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PunchReply:
    ports: Ports


def ports_of(addresses: Iterable[str]) -> Ports:
    """Return the ports at which a node listens, as its own addresses say; those of public ones count first."""
    tcp = quic = 0
    for address in sorted(addresses, key=is_public):
        if "/quic-v1" in address:
            quic = port_of(address) or quic
        elif "/tcp/" in address:
            tcp = port_of(address) or tcp
    return Ports(tcp=tcp, quic=quic)


def addresses_at(seen: str, ports: Ports) -> tuple[str, ...]:
    """Return where to dial a peer that is seen at the far end of a connection; nowhere when that has no IP address."""
    host = host_of(seen)
    if host is None:
        return ()
    # Of a connection by QUIC the port is seen that the router has opened for it.
    quic = port_of(seen) if "/quic-v1" in seen and ports.quic else ports.quic
    where = f"/ip{host.version}/{host}"
    return (
        *([f"{where}/udp/{quic}/quic-v1"] if quic else []),
        *([f"{where}/tcp/{ports.tcp}"] if ports.tcp else []),
    )


def begins(one: PeerID, other: PeerID) -> bool:
    """Whether of a relayed pair the first is to try again: two attempts at once would wait for each other."""
    return bytes(one) < bytes(other)


def introduce_request_untrusted(message: Any) -> IntroduceRequest:
    """Read what a member asks of a common peer. Raises RemoteProtocolError only, as do the others."""
    return decode_untrusted(IntroduceRequest, message)


def introduce_reply_untrusted(message: Any) -> IntroduceReply:
    reply = decode_untrusted(IntroduceReply, message)
    _check_plain(reply.addresses)
    return reply


def punch_request_untrusted(message: Any) -> PunchRequest:
    request = decode_untrusted(PunchRequest, message)
    _check_plain(request.addresses)
    return request


def punch_reply_untrusted(message: Any) -> PunchReply:
    return decode_untrusted(PunchReply, message)


def _check_plain(addresses: Sequence[str]) -> None:
    """Let through an IP address and a port alone: no names to look up, and no way through others."""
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
                tried_s, tries = now_s, tries + 1
                found.append(peer)
            self._peers[peer] = now_s, tried_s, tries
        self._peers = {p: s for p, s in self._peers.items() if now_s - s[0] < self._FORGET_S}
        return found

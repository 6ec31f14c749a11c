"""Whether a text is an address that a node could listen on or dial: a multiaddr, checked piece by piece.

The command line looks at every address that a person gives, before anything starts; so nothing is loaded for it.
"""

from __future__ import annotations

import ipaddress
import string
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from murmura.protocols.ids import PeerID

ADDRESS_BYTES_MAX: Final = 256
_HOMES: Final = tuple(
    ipaddress.ip_network(network)
    for network in (
        "0.0.0.0/8", "10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "169.254.0.0/16", "172.16.0.0/12", "192.168.0.0/16",
        "::/127", "fc00::/7", "fe80::/10",
    )
)  # fmt: skip
"""Many have these addresses, each behind a router or on one machine: RFC 1918, 4193, 6598 and link-local ones."""
_LABEL: Final = frozenset(string.ascii_letters + string.digits + "-_.")
_SERVED: Final = ("tcp", "tcp/ws", "udp/quic-v1", "udp/quic-v1/webtransport")
"""What p2pd listens by, without the port. Of others it says nothing as long as one address is good."""


def address_problem(text: str) -> str | None:
    """Say what is wrong with a multiaddr such as /ip4/0.0.0.0/tcp/4001; None when nothing is."""
    if not text.startswith("/") or len(text.encode("utf-8", "replace")) > ADDRESS_BYTES_MAX:
        return "an address is a multiaddr like /ip4/203.0.113.7/tcp/4001"
    if not text.isprintable() or not text.isascii() or " " in text:
        return "an address has no spaces or control characters"
    parts = text.split("/")[1:]
    position = 0
    while position < len(parts):
        name = parts[position]
        if name in _BARE:
            position += 1
            continue
        check = _VALUES.get(name)
        if check is None:
            return f"it has {name!r} instead of a protocol name such as ip4, dns4, tcp, udp or p2p"
        if position + 1 >= len(parts):
            return f"nothing follows /{name}"
        problem = check(parts[position + 1])
        if problem is not None:
            return problem
        position += 2
    return (
        None
        if len(parts) >= 4
        else "it needs a host and a transport, like /ip4/203.0.113.7/tcp/4001"
    )


def listen_problem(address: str) -> str | None:
    """Say why a node cannot listen on this multiaddr, whatever the machine; None when it can."""
    if (problem := address_problem(address)) is not None:
        return problem
    kind = _transport_of(address)
    return None if kind in _SERVED else f"a node listens by {', '.join(_SERVED)}, not by {kind}"


def announce_problem(address: str) -> str | None:
    """Say why others cannot be told this multiaddr; None when they can."""
    if (problem := address_problem(address)) is not None:
        return problem
    return "port 0 cannot be dialled: give the open port" if port_of(address) == 0 else None


def port_of(address: str) -> int | None:
    """Return the port of a good multiaddr."""
    parts = address.split("/")
    at = _transport_at(parts)
    return int(parts[at + 1]) if at else None


def with_port(address: str, port: int) -> str:
    parts = address.split("/")
    at = _transport_at(parts)
    return "/".join([*parts[: at + 1], str(port), *parts[at + 2 :]])


def with_announced_ports(listen: Iterable[str], announce: Iterable[str]) -> list[str]:
    """Return where to listen: who tells others a port, and leaves open by which port it listens, means the same one.

    Any other port would be drawn, and a router that forwards the announced one leads to nobody.
    """
    told = {_transport_of(address): port_of(address) for address in reversed([*announce])}
    return [
        with_port(address, port)
        if port_of(address) == 0 and (port := told.get(_transport_of(address)))
        else address
        for address in listen
    ]


def _transport_of(address: str) -> str:
    """Return by what a good multiaddr is reached, without the port: `udp/quic-v1`."""
    parts = address.split("/")
    at = _transport_at(parts)
    return "/".join([parts[at], *parts[at + 2 :]])


def _transport_at(parts: Sequence[str]) -> int:
    """Return where the TCP or UDP of a multiaddr stands, 0 when nowhere."""
    return next((index for index, part in enumerate(parts) if part in ("tcp", "udp")), 0)


def host_of(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return the IP address that a multiaddr begins with; None when it begins with anything else."""
    _, kind, host, *_ = [*address.split("/"), "", "", ""]
    try:
        return ipaddress.ip_address(host) if kind in ("ip4", "ip6") else None
    except ValueError:
        return None


def is_public(address: str) -> bool:
    """Whether the internet could dial this multiaddr: its host has a name, or an IP address that is nobody's home."""
    host = host_of(address)
    if host is None:
        return address.startswith("/dns")
    return not any(host in network for network in _HOMES)


def _port(value: str) -> str | None:
    good = value.isdigit() and len(value) <= 5 and int(value) <= 65_535
    return None if good else f"{value!r} is not a port from 0 to 65535"


def _ip4(value: str) -> str | None:
    try:
        ipaddress.IPv4Address(value)
    except ValueError:
        return f"{value!r} is not an IPv4 address"
    return None


def _ip6(value: str) -> str | None:
    try:
        ipaddress.IPv6Address(value)
    except ValueError:
        return f"{value!r} is not an IPv6 address"
    return None


def _name(value: str) -> str | None:
    return None if value and set(value) <= _LABEL else f"{value!r} is not a host name"


def _peer(value: str) -> str | None:
    try:
        PeerID.from_text(value)
    except ValueError as error:
        return f"{value!r} is not a PeerID: {error}"
    return None


def _anything(value: str) -> str | None:
    return None if value else "a part of it is empty"


_BARE: Final = frozenset(
    ("quic", "quic-v1", "tls", "noise", "ws", "wss", "http", "https", "webtransport",
     "webrtc-direct", "p2p-circuit")
)  # fmt: skip
_VALUES: Final[dict[str, Callable[[str], str | None]]] = {
    "ip4": _ip4, "ip6": _ip6, "ip6zone": _name, "ipcidr": _port,
    "dns": _name, "dns4": _name, "dns6": _name, "dnsaddr": _name, "sni": _name,
    "tcp": _port, "udp": _port, "p2p": _peer, "ipfs": _peer, "certhash": _anything, "memory": _anything,
}  # fmt: skip

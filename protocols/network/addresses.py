"""Validation of the multiaddrs that a node listens on or dials.

The CLI checks every user-supplied address before startup, so this module has no heavy imports.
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
"""Non-public ranges, behind a NAT or on one machine: RFC 1918, 4193, 6598 and link-local."""
_LABEL: Final = frozenset(string.ascii_letters + string.digits + "-_.")
_SERVED: Final = ("tcp", "tcp/ws", "udp/quic-v1", "udp/quic-v1/webtransport")
"""The transports that p2pd listens on. It silently ignores others as long as one address is valid."""


def address_problem(text: str) -> str | None:
    """Return why a multiaddr such as /ip4/0.0.0.0/tcp/4001 is invalid, or None."""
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
    """Return why no node could listen on this multiaddr, or None."""
    if (problem := address_problem(address)) is not None:
        return problem
    kind = _transport_of(address)
    return None if kind in _SERVED else f"a node listens by {', '.join(_SERVED)}, not by {kind}"


def announce_problem(address: str) -> str | None:
    """Return why this multiaddr cannot be announced to peers, or None."""
    if (problem := address_problem(address)) is not None:
        return problem
    return "port 0 cannot be dialled: give the open port" if port_of(address) == 0 else None


def port_of(address: str) -> int | None:
    """Return the port of a valid multiaddr."""
    parts = address.split("/")
    at = _transport_at(parts)
    return int(parts[at + 1]) if at else None


def with_port(address: str, port: int) -> str:
    parts = address.split("/")
    at = _transport_at(parts)
    return "/".join([*parts[: at + 1], str(port), *parts[at + 2 :]])


def with_announced_ports(listen: Iterable[str], announce: Iterable[str]) -> list[str]:
    """Return the listen addresses, with unspecified ports set to the announced port.

    Otherwise the port would be random, and forwarding the announced one would reach nothing.
    """
    told = {_transport_of(address): port_of(address) for address in reversed([*announce])}
    return [
        with_port(address, port)
        if port_of(address) == 0 and (port := told.get(_transport_of(address)))
        else address
        for address in listen
    ]


def _transport_of(address: str) -> str:
    """Return a valid multiaddr's transport without the port, such as `udp/quic-v1`."""
    parts = address.split("/")
    at = _transport_at(parts)
    return "/".join([parts[at], *parts[at + 2 :]])


def _transport_at(parts: Sequence[str]) -> int:
    """Return the index of a multiaddr's TCP or UDP component, or 0 if there is none."""
    return next((index for index, part in enumerate(parts) if part in ("tcp", "udp")), 0)


def host_of(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return a multiaddr's leading IP address, or None if it starts with anything else."""
    _, kind, host, *_ = [*address.split("/"), "", "", ""]
    try:
        return ipaddress.ip_address(host) if kind in ("ip4", "ip6") else None
    except ValueError:
        return None


def is_public(address: str) -> bool:
    """Return whether this multiaddr has a DNS name or a public IP address."""
    host = host_of(address)
    if host is None:
        return address.startswith("/dns")
    return not any(host in network for network in _HOMES)


def is_loopback(address: str) -> bool:
    """Tell whether only this machine can dial an address."""
    host = host_of(address)
    return host is not None and host.is_loopback


def is_open(address: str) -> bool:
    """Return whether others can probably dial this address unprompted.

    Home routers block inbound IPv6, and a public QUIC address is usually that of a router.
    """
    is_tcp = "/tcp/" in address and not has_port_zero(address)
    return is_public(address) and is_tcp and not address.startswith("/ip6/")


def has_port_zero(address: str) -> bool:
    """Members of earlier releases announce this port when their router refuses a mapping."""
    return "/tcp/0/" in f"{address}/" or "/udp/0/" in f"{address}/"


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
    "ip4": _ip4,
    "ip6": _ip6,
    "ip6zone": _name,
    "ipcidr": _port,
    "dns": _name,
    "dns4": _name,
    "dns6": _name,
    "dnsaddr": _name,
    "sni": _name,
    "tcp": _port,
    "udp": _port,
    "p2p": _peer,
    "ipfs": _peer,
    "certhash": _anything,
    "memory": _anything,
}

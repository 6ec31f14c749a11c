"""Multiaddr encoding for p2pd, and checks that this machine can listen on an address.

The `multiaddr` library encodes all but /unix, where it drops the leading slash that p2pd needs.
"""

from __future__ import annotations

import errno
import ipaddress
import os
import socket
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import varint
from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from murmura.node.errors import BusyError, ConfigError, NodeError
from murmura.protocols.ids import PeerID
from murmura.protocols.network.addresses import (
    is_loopback,
    is_public,
    with_announced_ports,
)

_UNIX_CODE: Final = 400


def address_to_bytes(text: str) -> bytes:
    """Encode one multiaddr. Raises ValueError when it is not one."""
    try:
        raw = bytes(Multiaddr(text).to_bytes())
        if not raw:
            raise ValueError("the multiaddr is empty")
        return raw
    except (MultiaddrError, ValueError) as error:
        raise ValueError(f"{text!a} is not a multiaddr such as /ip4/192.0.2.1/tcp/4001") from error


def addresses_from_bytes(raw_addresses: Iterable[bytes]) -> list[str]:
    """Decode what p2pd reports; forms that the library does not know are left out."""
    texts = []
    for raw in raw_addresses:
        try:
            texts.append(str(Multiaddr(raw)))
        except (MultiaddrError, ValueError):
            continue
    return texts


def origin_of(raw: bytes) -> str:
    """Return a connection's origin at allocation granularity: an IPv4 address or an IPv6 /64.

    For a relayed connection this is the relay's, the first in the multiaddr. Empty if there is none.
    """
    for text in addresses_from_bytes([raw]):
        _, kind, host, *_ = [*text.split("/"), "", "", ""]
        if kind == "ip4":
            return host
        if kind == "ip6":
            address = ipaddress.IPv6Address(host)
            return str(address.ipv4_mapped or ipaddress.IPv6Network((address, 64), strict=False))
        return host
    return ""


def can_be_dialled(text: str) -> bool:
    """Whether this is a multiaddr that p2pd understands."""
    try:
        address_to_bytes(text)
    except ValueError:
        return False
    return True


def is_relayed(address: str) -> bool:
    """Return whether this address goes through a relay."""
    return "/p2p-circuit" in address


def in_order_of_reach(addresses: Iterable[str]) -> list[str]:
    """Sort a peer's addresses, public first, and drop loopback ones if there are others.

    A remote peer's loopback address would reach whatever listens on this machine.
    """
    distinct = dict.fromkeys(addresses)
    elsewhere = [address for address in distinct if not is_loopback(address)]
    return sorted(elsewhere or distinct, key=lambda address: not is_public(address))


def unix_address_bytes(path: Path) -> bytes:
    """Encode /unix/<absolute path>, the leading slash kept."""
    raw = os.fsencode(path.absolute())
    return bytes(varint.encode(_UNIX_CODE) + varint.encode(len(raw))) + raw


def split_peer(address: str) -> tuple[PeerID, str]:
    """Split `/ip4/.../p2p/<PeerID>` into peer and address. Raises ValueError with the reason."""
    where, marker, peer = address.rpartition("/p2p/")
    if not marker or not where:
        raise ValueError(f"{address!a} has no peer ID: it must end in /p2p/<PeerID>")
    return PeerID.from_text(peer), where


def with_port_of(listen: str, actual: Iterable[str]) -> str:
    """Return `listen` with port 0 replaced by the port that p2pd chose.

    Args:
      actual: p2pd's addresses, matched by transport since /ip4/0.0.0.0 is reported per interface.
    """
    parts = listen.split("/")
    if len(parts) < 5 or parts[4] != "0":
        return listen
    for address in actual:
        candidate = address.split("/")
        same_kind = (
            candidate[1:2] == parts[1:2]
            and candidate[3:4] + candidate[5:] == parts[3:4] + parts[5:]
        )
        if len(candidate) >= 5 and same_kind:
            return "/".join([*parts[:4], candidate[4], *parts[5:]])
    return listen


def of_this_machine(listen: Sequence[str]) -> Sequence[str]:
    """Drop IPv6 addresses if IPv6 is unavailable, as in many containers, and others remain."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::", 0))
    except OSError:
        return [address for address in listen if not address.startswith("/ip6/::/")] or listen
    return listen


def at_announced_ports(listen: Sequence[str], announce: Sequence[str]) -> list[str]:
    """Return the listen addresses with port 0 replaced by the announced port, if that is free.

    If it is in use, it belongs to a local tunnel or proxy, which reaches us on another port.
    """
    found = []
    for asked, wanted in zip(listen, with_announced_ports(listen, announce), strict=True):
        try:
            if wanted != asked:
                check_can_listen(wanted)
            found.append(wanted)
        except BusyError:
            found.append(asked)
    return found


def quic_beside(listen: Iterable[str]) -> list[str]:
    """Return QUIC addresses for the wildcard TCP ones, on the same port or any if that is in use.

    Empty if the user has chosen specific interfaces, or QUIC already.
    """
    listen = list(listen)
    if any("/quic-v1" in address for address in listen):
        return []
    found = []
    for address in listen:
        where, _, port = address.rpartition("/tcp/")
        if where in ("/ip4/0.0.0.0", "/ip6/::") and port.isdigit():
            found.append(f"{where}/udp/{port}/quic-v1")
            try:
                check_can_listen(found[-1])
            except NodeError:
                found[-1] = f"{where}/udp/0/quic-v1"
    return found


def check_can_listen(listen: str, *, setting: str = "--listen") -> None:
    """Check that an address can be bound, by binding and releasing it.

    p2pd would not detect a conflict: it sets SO_REUSEPORT, so two nodes of one user would share a
    port and each receive half of the other's connections.

    Args:
      setting: the setting that selects another address.
    Raises:
      BusyError: the port is in use.
      ConfigError: the address is not local, or the port is not permitted.
    """
    parts = listen.split("/")
    families = {"ip4": socket.AF_INET, "ip6": socket.AF_INET6}
    kinds = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
    if len(parts) < 5 or parts[1] not in families or parts[3] not in kinds or parts[4] == "0":
        return
    with socket.socket(families[parts[1]], kinds[parts[3]]) as probe:
        if parts[1] == "ip6":  # as p2pd does: IPv4 has an address of its own
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if parts[3] == "tcp":
            probe.setsockopt(
                socket.SOL_SOCKET, socket.SO_REUSEADDR, 1
            )  # a port in TIME_WAIT is free
        try:
            probe.bind((parts[2], int(parts[4])))
        except OSError as error:
            raise _listen_error(listen, error, setting) from error


def _listen_error(listen: str, error: OSError, setting: str) -> BusyError | ConfigError:
    reason = f"cannot listen on {listen}: {error.strerror or error}"
    if error.errno == errno.EADDRINUSE:
        return BusyError(
            reason, hint=f"stop the program that has this port, or choose another with {setting}"
        )
    if error.errno == errno.EACCES:
        return ConfigError(
            reason, hint=f"ports below 1024 are for root: choose another with {setting}"
        )
    return ConfigError(reason, hint=f"choose an address of this machine with {setting}")

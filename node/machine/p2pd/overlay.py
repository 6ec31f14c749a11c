"""Addresses on overlay networks, such as Tailscale or WireGuard.

p2pd listens on them, but reports only the interface of the default route.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

import psutil

from murmura.protocols.network.addresses import host_of

_TAILSCALE: Final = ipaddress.IPv4Network("100.64.0.0/10")
"""Its interfaces have a single address, and routes for the rest of this range."""
_ZEROTIER: Final = ("zt", "feth")
"""Prefixes of the overlay interfaces that are not point-to-point."""
_INTERFACES_MAX: Final = 3
"""An invite has room for few addresses."""


def overlay_interfaces() -> list[ipaddress.IPv4Interface]:
    """Return the IPv4 address and network of each tunnel that is up."""
    found = []
    with suppress(OSError):
        states = psutil.net_if_stats()
        for name, addresses in psutil.net_if_addrs().items():
            flags = states[name].flags.split(",") if name in states else []
            if "up" in flags and ("pointopoint" in flags or name.startswith(_ZEROTIER)):
                found += [
                    ipaddress.IPv4Interface(f"{own.address}/{own.netmask or 32}")
                    for own in addresses
                    if own.family == socket.AF_INET
                ]
    return found[:_INTERFACES_MAX]


def overlay_addresses(
    listen: Iterable[str], interfaces: Sequence[ipaddress.IPv4Interface]
) -> list[str]:
    """Return the TCP addresses on these interfaces of a node that listens on all interfaces."""
    return [
        address.replace("0.0.0.0", str(interface.ip), 1)
        for address in listen
        if address.startswith("/ip4/0.0.0.0/tcp/")
        for interface in interfaces
    ]


def on_overlay(
    addresses: Iterable[str], interfaces: Sequence[ipaddress.IPv4Interface]
) -> list[str]:
    """Return those of the addresses that are in the network of one of these interfaces."""
    networks = [_TAILSCALE if own.ip in _TAILSCALE else own.network for own in interfaces]
    return [
        address
        for address in addresses
        if (host := host_of(address)) and any(host in network for network in networks)
    ]

"""The router's public address, which the user states, or a STUN server reports with their consent."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import IPv4Address
from typing import Final

import trio

from murmura.node.machine.host.config import NodeConfig
from murmura.protocols import stun
from murmura.protocols.addresses import is_public
from murmura.protocols.punching import ports_of

log = logging.getLogger(__name__)

DEFAULT_STUN: Final = "stun.cloudflare.com"
"""Contacted only with the setting `internet`."""
_ASK_S: Final = 5.0
_RESEND_S: Final = 1.0
_PACKET_BYTES_MAX: Final = 1500


def consent_text(config: NodeConfig) -> str:
    """Say what the setting `internet` allows."""
    return (
        f"If so, Murmura may ask {config.stun or DEFAULT_STUN} for your public address (STUN),"
        " and your router to open a port (UPnP, NAT-PMP)."
    )


def maps_port(config: NodeConfig) -> bool:
    return config.port_map or config.internet


def has_router_address(addresses: Iterable[str]) -> bool:
    """Tell whether one of these is from `router_addresses`."""
    return any(a.startswith("/ip4/") and "/udp/" in a and is_public(a) for a in addresses)


async def router_addresses(config: NodeConfig, listen: Sequence[str]) -> list[str]:
    """Return the address from which this node's QUIC packets will appear to come, if it is known."""
    server = config.stun or (DEFAULT_STUN if config.internet else "")
    if not (config.public_ip or server):
        return []
    ports = ports_of(address for address in listen if address.startswith("/ip4/0.0.0.0/"))
    port = ports.quic or ports.tcp
    if not port:
        log.warning(
            "--internet, --public-ip and --stun have no effect unless the node listens on 0.0.0.0"
        )
        return []
    if config.public_ip:
        return [f"/ip4/{config.public_ip.strip()}/udp/{port}/quic-v1"]
    # p2pd has already bound a configured QUIC port.
    mapped = await _ask(stun.server_from_text(server), 0 if ports.quic else port)
    if mapped is None:
        log.warning("no answer from the STUN server %s; UDP may be blocked", server)
        return []
    host, outer_port = mapped[0], ports.quic or mapped[1]
    if outer_port != port:
        log.warning("the router changes ports, so reply codes may fail; `murmura relay` works")
    return [f"/ip4/{host}/udp/{outer_port}/quic-v1"]


async def _ask(server: tuple[str, int], port: int) -> tuple[IPv4Address, int] | None:
    transaction = secrets.token_bytes(stun.TRANSACTION_BYTES)
    with (
        suppress(OSError),
        trio.move_on_after(_ASK_S),
        trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock,
    ):
        await sock.bind(("0.0.0.0", port))
        await sock.connect(server)
        while True:
            await sock.send(stun.binding_request(transaction))
            with trio.move_on_after(_RESEND_S):
                while True:
                    packet = await sock.recv(_PACKET_BYTES_MAX)
                    if mapped := stun.mapped_address_untrusted(packet, transaction):
                        return mapped
    return None

"""The router's public address, which the user states or a STUN server of their choice reports."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv4Address
from typing import Final

import trio

from murmura.node.machine.host.config import NodeConfig
from murmura.protocols import stun
from murmura.protocols.punching import ports_of

log = logging.getLogger(__name__)

_ASK_S: Final = 5.0
_RESEND_S: Final = 1.0
_PACKET_BYTES_MAX: Final = 1500


async def router_addresses(config: NodeConfig, listen: Sequence[str]) -> list[str]:
    """Return the address from which this node's QUIC packets will appear to come, if it is known."""
    if not (config.public_ip or config.stun):
        return []
    ports = ports_of(address for address in listen if address.startswith("/ip4/0.0.0.0/"))
    port = ports.quic or ports.tcp
    if not port:
        log.warning("--public-ip and --stun have no effect unless the node listens on 0.0.0.0")
        return []
    if config.public_ip:
        return [f"/ip4/{config.public_ip.strip()}/udp/{port}/quic-v1"]
    # p2pd has already bound a configured QUIC port.
    mapped = await _ask(stun.server_from_text(config.stun), 0 if ports.quic else port)
    if mapped is None:
        log.warning("no answer from the STUN server %s; UDP may be blocked", config.stun)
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

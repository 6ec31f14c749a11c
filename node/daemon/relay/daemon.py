"""The relay's process: its identity, token, transport and shutdown."""

from __future__ import annotations

import logging
import os
import secrets
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import trio

from murmura.node.daemon.relay.services import RelayServices
from murmura.node.errors import ConfigError, file_error
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.files import exclusive, write_atomically
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.limits import raise_descriptor_limit
from murmura.node.machine.host.paths import Paths
from murmura.node.machine.host.systemd import Supervisor
from murmura.node.machine.p2pd.addresses import in_order_of_reach, of_this_machine, split_peer
from murmura.node.machine.p2pd.host import P2pdHost
from murmura.node.machine.p2pd.memory import transport_limit_bytes
from murmura.node.machine.p2pd.process import P2pdOptions
from murmura.node.machine.rented import with_mapped_port
from murmura.protocols.network.addresses import is_open
from murmura.protocols.network.codes import CodeError
from murmura.protocols.network.relay_access import (
    ADDRESSES_MAX,
    SECRET_BYTES,
    RelayLocation,
    RelayToken,
    token_from_text,
)
from murmura.protocols.schema import SchemaError
from murmura.protocols.shown import size_text
from murmura.swarm.runtime.calls import Rates

log = logging.getLogger(__name__)

_HEARTBEAT_S: Final = 10.0


def run_relay(config: NodeConfig, paths: Paths) -> None:
    """Relay until SIGINT or SIGTERM. Raises NodeError, possibly in a group."""
    paths.prepare()
    raise_descriptor_limit()
    with exclusive(paths.lock):
        trio.run(_serve, config, paths, Identity.load_or_create(paths.identity))


async def _serve(config: NodeConfig, paths: Paths, identity: Identity) -> None:
    listen, mapped = with_mapped_port(of_this_machine(config.listen), os.environ)
    options = P2pdOptions(
        identity_path=paths.identity,
        runtime_dir=paths.runtime_dir,
        listen=listen,
        announce=config.announce or mapped,
        autonat=False,
        routes=False,
        memory_max_bytes=transport_limit_bytes(config),
    )
    limit = config.upload_mbit_s
    rates = Rates(upload_bytes_per_s=None if limit is None else limit * 1e6 / 8)
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with P2pdHost.open(options, identity.peer_id) as host, trio.open_nursery() as nursery:
            token = _issue_token(paths.state_dir / "token", identity, host.addresses())
            services = RelayServices(host, host.direct_peers, token, rates)
            await services.start()
            nursery.start_soon(services.caller.run)
            nursery.start_soon(_report, host, services)
            await anext(signals)
            nursery.cancel_scope.cancel()


def _issue_token(path: Path, identity: Identity, own: Sequence[str]) -> RelayToken:
    """Store and announce a token with the current addresses and the existing secret."""
    addresses = tuple(in_order_of_reach(split_peer(address)[1] for address in own))[:ADDRESSES_MAX]
    try:
        location = RelayLocation(peer=identity.peer_id, addresses=addresses)
    except SchemaError as error:
        raise ConfigError(f"the relay's {error}", "check --announce") from error
    token = RelayToken(at=location, secret=_secret(path))
    write_atomically(path, f"{token.to_text()}\n".encode())
    log.info("relaying at %s; the token is in %s", ", ".join(addresses), path)
    if not any(map(is_open, addresses)):
        log.warning("no public IPv4 address was found; name it with --announce /ip4/IP/tcp/PORT")
    if sys.stdout.isatty():  # anything else may be a log
        sys.stdout.write(f"To use it: murmura run PATH --relay-token {token.to_text()}\n")
    return token


def _secret(path: Path) -> bytes:
    try:
        return token_from_text(path.read_text("utf-8", "replace")).secret
    except FileNotFoundError:
        return secrets.token_bytes(SECRET_BYTES)
    except OSError as error:
        raise file_error(error, f"cannot read {path}") from error
    except CodeError as error:
        hint = "restore it, or delete it to get a new token"
        raise ConfigError(f"{path} is not a relay token: {error}", hint) from error


async def _report(host: P2pdHost, services: RelayServices) -> None:
    supervisor = Supervisor()
    supervisor.ready()
    while True:
        counters = services.circuits.status()
        supervisor.status(
            f"peers: {len(await host.peers())}, circuits: {counters['circuits']},"
            f" relayed: {size_text(counters['bytes'])}, transport restarts: {host.restarts}"
        )
        supervisor.alive()
        await trio.sleep(_HEARTBEAT_S)

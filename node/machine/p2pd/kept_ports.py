"""Persists automatically chosen ports, because invites and peers' address books refer to them.

Ports are stored in the order chosen and the first free one is used, so a node returns to its
original port once another program has released it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgpack

from murmura.node.errors import NodeError
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.p2pd.addresses import check_can_listen, with_port_of
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.network.addresses import address_problem

log = logging.getLogger(__name__)

KEPT_MAX: Final = 16
"""Four ports for each of four listen addresses."""


class KeptPorts:
    """Replaces port 0 with a previously chosen port."""

    def __init__(self, path: Path, *, check_free: Callable[[str], None] = check_can_listen) -> None:
        """`check_free` raises NodeError if an address cannot be bound now."""
        self._path = path
        self._check_free = check_free
        self._kept = _read(path)

    def wished(self, listen: Sequence[str]) -> list[str]:
        """Return the listen addresses, with port 0 replaced by a stored port if one is free."""
        return [self._before(address) or address for address in listen]

    def keep(self, listen: Sequence[str], actual: Sequence[str]) -> None:
        """Store the chosen ports.

        Args:
          listen: the configured addresses. Those with a fixed port are not stored.
          actual: the same addresses with their actual ports.
        """
        drawn = [now for asked, now in zip(listen, actual, strict=True) if asked != now]
        if not set(drawn) <= set(self._kept):
            self._kept = list(dict.fromkeys([*self._kept, *drawn]))[-KEPT_MAX:]
            try:
                write_atomically(self._path, bytes(msgpack.packb(self._kept)))
            except NodeError as error:
                log.warning("cannot save the port for the next start: %s", error)

    def _before(self, asked: str) -> str | None:
        for kept in self._kept:
            address = with_port_of(asked, [kept])
            if address == asked:
                continue
            try:
                self._check_free(address)
            except NodeError as error:
                log.info("the previous port is not free: %s", error.reason)
            else:
                return address
        return None


def _read(path: Path) -> list[str]:
    """Load the stored ports. A corrupt file only loses them."""
    try:
        data = unpack_untrusted(path.read_bytes())
    except (OSError, RemoteProtocolError):
        return []
    known = data[:KEPT_MAX] if isinstance(data, list) else []
    return [kept for kept in known if isinstance(kept, str) and address_problem(kept) is None]

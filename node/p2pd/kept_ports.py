"""The ports that this state folder's node once drew: invites, and what others remember of us, name them.

Kept in the order in which they were drawn, and the first that is free is taken: when another program had a port for a
day, the node is back at the old one the day after.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgpack

from murmura.node.errors import NodeError
from murmura.node.host.files import write_atomically
from murmura.node.p2pd.addresses import check_can_listen, with_port_of
from murmura.protocols.addresses import address_problem
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted

log = logging.getLogger(__name__)

KEPT_MAX: Final = 16
"""Four drawn ports for each of four ways to listen."""


class KeptPorts:
    """Turns `any port` into the one that was drawn before."""

    def __init__(self, path: Path, *, check_free: Callable[[str], None] = check_can_listen) -> None:
        """
        Args:
          check_free: raises NodeError when an address cannot be listened on now.
        """
        self._path = path
        self._check_free = check_free
        self._kept = _read(path)

    def wished(self, listen: Sequence[str]) -> list[str]:
        """Return the addresses to listen on: with a port of before where any would do, and that one is free."""
        return [self._before(address) or address for address in listen]

    def keep(self, listen: Sequence[str], actual: Sequence[str]) -> None:
        """Note what was drawn.

        Args:
          listen: as the person has asked for it; an address with a port of its own needs no memory.
          actual: the same, with the ports that it became.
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
    """Return what was kept; a damaged file costs only the memory."""
    try:
        data = unpack_untrusted(path.read_bytes())
    except (OSError, RemoteProtocolError):
        return []
    known = data[:KEPT_MAX] if isinstance(data, list) else []
    return [kept for kept in known if isinstance(kept, str) and address_problem(kept) is None]

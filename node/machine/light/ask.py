"""Queries the status of any remote node, without running a local one.

It uses a temporary p2pd or, on platforms without a p2pd build, py-libp2p in a subprocess. Imports
are lazy, and p2pd is started first because its startup takes as long as they do.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from types import TracebackType
from typing import TYPE_CHECKING

from murmura.node.errors import ConfigError, UnavailableError
from murmura.node.machine.p2pd.binary import find_p2pd
from murmura.protocols.status.remote import RemoteStatus, TopRow

if TYPE_CHECKING:
    from murmura.node.machine.light import by_libp2p, rounds
    from murmura.node.machine.light.short_p2pd import ShortP2pd


def status_of(address: str, *, invite: str | None = None) -> RemoteStatus:
    """Return a remote node's public status: a dict in the format of `murmura status --peer --json`.

    Args:
      address: A multiaddress that ends in `/p2p/<PeerID>`.
      invite: The run's invite, which is required to see the details of a private run.

    Raises:
      NodeError: If the address is invalid or the node does not respond.
    """
    if not _has_p2pd():
        from murmura.node.machine.light import by_libp2p

        return by_libp2p.status_of(address, invite=invite)
    p2pd = _start_p2pd()
    try:
        from murmura.node.machine.light.by_p2pd import Questions
        from murmura.node.machine.light.question import read_invite, read_target

        target = read_target(address)
        shown_invite = read_invite(invite) if invite is not None else None
        with closing(Questions(p2pd)) as questions:
            return questions.ask(target, shown_invite)
    except UnavailableError as error:
        hint = error.hint or "is the address right, and the node up?"
        raise UnavailableError(f"no status from {address}: {error.reason}", hint) from error
    finally:
        p2pd.stop()


class Asker:
    """Context manager that polls many nodes through one persistent p2pd or light client.

    Args:
      addresses: multiaddrs that end in /p2p/<PeerID>.
      invite: the invite to the nodes' run; see `status_of`.
    """

    def __init__(self, addresses: Sequence[str], *, invite: str | None = None) -> None:
        self._addresses = tuple(addresses)
        self._rounds: rounds.Rounds | by_libp2p.Rounds
        if _has_p2pd():
            from murmura.node.machine.light.rounds import Rounds

            self._rounds = Rounds(_start_p2pd, self._addresses, invite)
        else:
            from murmura.node.machine.light import by_libp2p

            self._rounds = by_libp2p.Rounds(self._addresses, invite)

    def round(self) -> list[TopRow]:
        """Return `address`, `status` or None, `problem` or None per address, in order. Raises NodeError."""
        rows = self._rounds.round()
        return [
            {"address": address, "status": row["status"], "problem": row["problem"]}
            for address, row in zip(self._addresses, rows, strict=True)
        ]

    def __enter__(self) -> Asker:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._rounds.close()


def _has_p2pd() -> bool:
    try:
        find_p2pd()
    except ConfigError:
        return False
    return True


def _start_p2pd() -> ShortP2pd:
    from murmura.node.machine.light.short_p2pd import ShortP2pd

    return ShortP2pd(find_p2pd())

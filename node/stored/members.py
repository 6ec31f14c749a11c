"""The members that a run's directory knows of."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from murmura.node.history.contributions import read_ledger
from murmura.node.run.membership import kept_addresses
from murmura.node.stored.experts import authors
from murmura.protocols.ids import PeerID
from murmura.protocols.invite import check_address


def known_members(folder: Path) -> Iterator[PeerID]:
    """Yield members, also those that this node has never met, by the strength of the evidence."""
    yield from authors(folder, withdrawn=False)
    yield from map(check_address, kept_addresses(folder))
    yield from (entry.peer for entry in read_ledger(folder).entries)
    yield from authors(folder, withdrawn=True)

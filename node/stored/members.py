"""The members that a run's directory knows of."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from murmura.node.modes import info_of
from murmura.node.stored.history.contributions import read_ledger
from murmura.node.stored.run.membership import kept_addresses
from murmura.protocols.ids import PeerID
from murmura.protocols.network.invite import check_address


def known_members(folder: Path, mode: str) -> Iterator[PeerID]:
    """Yield members, also those that this node has never met, by the strength of the evidence."""
    authors = info_of(mode).authors(folder)
    yield from (peer for peer, publishes in authors.items() if publishes)
    yield from map(check_address, kept_addresses(folder))
    yield from (entry.peer for entry in read_ledger(folder).entries)
    yield from (peer for peer, publishes in authors.items() if not publishes)

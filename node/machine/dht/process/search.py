"""A single DHT search and its results."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Collection

from murmura.node.machine.dht.messages import RECORDS_MAX, Found, FoundRecord
from murmura.node.machine.dht.process.record_store import StoredRecord
from murmura.protocols.ids import PeerID


class Search:
    """Collects the records that the queried peers hold under one key."""

    task: asyncio.Task[None]
    """Finishes when all peers have been queried."""

    def __init__(self, held_here: Collection[StoredRecord]) -> None:
        self._collected: dict[bytes, StoredRecord] = {}
        self.something = asyncio.Event()
        """Set once any record is found."""
        self.take(held_here)

    def take(self, records: Collection[StoredRecord]) -> None:
        """Keep each owner's newest record, for at most RECORDS_MAX owners."""
        for record in records:
            owner = bytes(record.statement.owner)
            known = self._collected.get(owner)
            if known is None:
                if len(self._collected) < RECORDS_MAX:
                    self._collected[owner] = record
            elif record.statement.supersedes(known.statement):
                self._collected[owner] = record
        if self._collected:
            self.something.set()

    def found(self) -> Found:
        return Found(
            records=tuple(
                FoundRecord(owner=PeerID(owner), raw=record.raw)
                for owner, record in itertools.islice(sorted(self._collected.items()), RECORDS_MAX)
            )
        )

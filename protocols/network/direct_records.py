"""DHT records that peers send to each other because their clocks differ. No clock and no I/O.

The DHT refuses the records of a node whose clock is off, and that node refuses all others. Each side
would believe itself alone, and train a model of its own. Such peers therefore send their own
records over their connection, which authenticates them, and the receiver dates them itself.

Invariant: a peer can change only its own records, as in the DHT. No node adopts another's time, or
waits because of it, so a false time gains nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.ids import PeerID
from murmura.protocols.network.records import SKEW_S_MAX, VALUE_BYTES_MAX, key_digest
from murmura.protocols.schema import Size
from murmura.protocols.wire.ports import DirectoryRecord

SERVICE: Final = "records"
SEND_EVERY_S: Final = 5.0
LIFETIME_S: Final = 30.0
PEERS_MAX: Final = 256
_MESSAGE_BYTES_MAX: Final = 60_000
"""Fits the header of a frame."""
_RECORD_OVERHEAD_BYTES: Final = 40
_RECORDS_MAX: Final = _MESSAGE_BYTES_MAX // _RECORD_OVERHEAD_BYTES


@dataclass(frozen=True, slots=True)
class OwnRecord:
    digest: Annotated[bytes, Size(20, 20)]
    """The `key_digest`, so that the receiver learns no more than a node of the DHT."""
    value: Annotated[bytes, Size(0, VALUE_BYTES_MAX)]


@dataclass(frozen=True, slots=True)
class OwnRecords:
    """The request of the `records` service. It replaces the sender's previous one."""

    records: Annotated[tuple[OwnRecord, ...], Size(0, _RECORDS_MAX)]


def own_records(announced: Mapping[str, bytes]) -> OwnRecords:
    """Return the first announcements that fit a message. A node announces its membership first."""
    records = []
    size = 0
    for key, value in announced.items():
        size += len(value) + _RECORD_OVERHEAD_BYTES
        if size > _MESSAGE_BYTES_MAX:
            break
        records.append(OwnRecord(key_digest(key), value))
    return OwnRecords(tuple(records))


@dataclass(frozen=True, slots=True)
class _Received:
    at_s: float
    values: Mapping[bytes, bytes]

    def is_live(self, now_s: float) -> bool:
        return self.at_s - SKEW_S_MAX <= now_s < self.at_s + LIFETIME_S


class DirectRecords:
    """What one node has received. All times are Unix seconds by its own clock."""

    def __init__(self) -> None:
        self._received: dict[PeerID, _Received] = {}

    def senders(self, now_s: float) -> set[PeerID]:
        return set(self._live(now_s))

    def receive(self, now_s: float, peer: PeerID, message: OwnRecords) -> None:
        """A full table keeps its senders, so that new identities cannot displace a member."""
        self._received = self._live(now_s)
        if peer in self._received or len(self._received) < PEERS_MAX:
            values = {record.digest: record.value for record in message.records}
            self._received[peer] = _Received(now_s, values)

    def merged(
        self, now_s: float, key: str, found: Iterable[DirectoryRecord]
    ) -> list[DirectoryRecord]:
        """Complete the result of a lookup. For each peer, the newer of both sources counts."""
        digest = key_digest(key)
        records = {record.peer: record for record in found}
        for peer, sent in self._live(now_s).items():
            if peer in records and records[peer].issued_s > sent.at_s:
                continue
            if (value := sent.values.get(digest)) is None:
                records.pop(peer, None)
            else:
                records[peer] = DirectoryRecord(peer, value, sent.at_s + LIFETIME_S, sent.at_s)
        return [records[peer] for peer in sorted(records)]

    def _live(self, now_s: float) -> dict[PeerID, _Received]:
        return {peer: sent for peer, sent in self._received.items() if sent.is_live(now_s)}

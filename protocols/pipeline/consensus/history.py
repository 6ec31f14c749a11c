"""The most recent records, kept so that other peers can catch up."""

from __future__ import annotations

from collections import deque
from typing import Final

from murmura.protocols.pipeline.messages import Records
from murmura.protocols.pipeline.view import Record

HISTORY_RECORDS: Final = 64
"""A member that is further behind has missed more steps than it could buffer, and must rejoin."""
_MEMBERS_PER_MESSAGE: Final = 256
"""Limits a reply to about 30 KB, so that catching up does not delay heartbeats."""


class History:
    """Consecutive records, the newest last."""

    __slots__ = ("_records",)

    def __init__(self) -> None:
        self._records: deque[Record] = deque(maxlen=HISTORY_RECORDS)

    def __len__(self) -> int:
        return len(self._records)

    def add(self, record: Record) -> None:
        """Append a record. A gap, as a non-member may see, discards the earlier records."""
        if self._records and record.index != self._records[-1].index + 1:
            self._records.clear()
        self._records.append(record)

    def answer(self, first: int) -> Records | None:
        """Return the records from index `first` that fit in one message, or None if there are none."""
        if not self._records or first > self._records[-1].index:
            return None
        newest = self._records[-1].index
        oldest = self._records[0].index
        limit = max(1, _MEMBERS_PER_MESSAGE // (1 + len(self._records[-1].members)))
        start = max(first, oldest) - oldest
        wanted = tuple(self._records)[start : start + limit]
        return Records(wanted, newest, cut=first < oldest)

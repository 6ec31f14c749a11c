"""The read cache: each owner's newest statement under each key, until it expires."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Final

from murmura.protocols.network.records import Statement, is_of_now, live_records
from murmura.protocols.wire.ports import DirectoryRecord

KEYS_MAX: Final = 1024
"""LRU limit. A node looks up tens of keys; beam search over a large expert grid, hundreds."""
OWNERS_MAX: Final = 1024
"""Per key; as many as a storing node keeps."""


class RecordCache:
    """Merges lookups over time, so that one incomplete replica does not hide an owner.

    A departing owner's tombstone takes precedence. A crashed owner's record expires.
    """

    def __init__(self) -> None:
        self._keys: OrderedDict[str, dict[bytes, Statement]] = OrderedDict()

    def add(self, key: str, statements: Iterable[Statement], now_s: float) -> None:
        """Add verified statements found under the key."""
        owners = self._keys.setdefault(key, {})
        self._keys.move_to_end(key)
        # Also drop records accepted while our clock was ahead: they would outrank their owner's new ones.
        for owner in [owner for owner, known in owners.items() if not is_of_now(known, now_s)]:
            del owners[owner]
        for statement in statements:
            known = owners.get(statement.owner)
            if known is None:
                if len(owners) < OWNERS_MAX:
                    owners[statement.owner] = statement
            elif statement.supersedes(known):
                owners[statement.owner] = statement
        if len(self._keys) > KEYS_MAX:
            self._keys.popitem(last=False)

    def live(self, key: str, now_s: float) -> Sequence[DirectoryRecord]:
        """Return the currently valid entries, sorted by PeerID."""
        return live_records(self._keys.get(key, {}).values(), now_s)

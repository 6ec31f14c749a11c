"""Detects from DHT records whether another node is running with our identity."""

from __future__ import annotations

import trio

SEEN_S = 300.0
"""A record's TTL: the duplicate may still be running this long after it was last seen."""


class DuplicateWatch:
    """Tracks when a duplicate was last seen, and whether an immediate check is due."""

    def __init__(self) -> None:
        self._seen_s: float | None = None
        self.look_now = trio.Event()

    def seen(self) -> None:
        self._seen_s = trio.current_time()

    def look(self) -> None:
        """Request an immediate check, after a failure that a duplicate identity would explain."""
        self.look_now.set()

    @property
    def problem(self) -> str | None:
        """Return a warning for the operator, or None."""
        if self._seen_s is None or trio.current_time() - self._seen_s > SEEN_S:
            return None
        return (
            "a newer node has the same identity; stop it and"
            " remove identity.key from its state directory"
        )

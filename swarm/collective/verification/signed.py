"""Write-ahead log of signed exchanges. Signing one again after a restart would be equivocation."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from murmura.swarm.runtime.system.calls import flush

_NAME_BYTES: Final = 32
_KEPT_BYTES: Final = 1 << 20
"""Size of the newest names to retain: about 30,000 exchanges."""


class SignedPlaces:
    """An append-only file of exchange names."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._known: set[bytes] | None = None

    def note(self, place: bytes) -> bool:
        """Durably log an exchange before committing to it. False if already logged. Raises OSError."""
        if self._known is None:
            self._known = self._read()
        if place in self._known:
            return False
        with self._path.open("ab") as file:
            file.write(place)
            file.flush()
            flush(file.fileno())
        self._known.add(place)
        return True

    def _read(self) -> set[bytes]:
        """Return the newest names. A torn final write is truncated; its exchange was never signed."""
        try:
            raw = self._path.read_bytes()
        except FileNotFoundError:
            return set()
        whole = raw[: len(raw) - len(raw) % _NAME_BYTES]
        newest = whole[-_KEPT_BYTES:]
        if len(newest) != len(raw):
            self._path.write_bytes(newest)
        return {newest[at : at + _NAME_BYTES] for at in range(0, len(newest), _NAME_BYTES)}

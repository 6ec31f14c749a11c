"""The DHT records in which a node announces its experts, one per prefix."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.messages import Stated, statement_bytes
from murmura.protocols.moe.uid import ExpertUID, Prefix


class Announcements:
    """Tracks pending and published records."""

    def __init__(self) -> None:
        self._wanted: dict[Prefix, bytes] = {}
        self._written: dict[Prefix, bytes] = {}

    @property
    def written(self) -> Mapping[Prefix, bytes]:
        """Our published records, which the DHT client renews before they expire."""
        return {prefix: value for prefix, value in self._written.items() if value}

    def announce(
        self,
        experts: Mapping[ExpertUID, int],
        replicas: Mapping[ExpertUID, tuple[PeerID, ...]] | None = None,
    ) -> None:
        """Set the experts to announce, with generations and replicas. Replaces the previous call."""
        self._wanted = {
            prefix: statement_bytes(stated)
            for prefix, stated in _by_prefix(experts, replicas or {}).items()
        }

    def forget(self) -> None:
        """Mark all records as unpublished, after the DHT client was replaced or closed."""
        self._written = {}

    def found(self, prefix: Prefix) -> bool:
        """Note our own record under a prefix. Return whether it predates a restart, to be withdrawn."""
        if prefix in self._written or prefix in self._wanted:
            return False
        self._written[prefix] = b""
        return True

    def changes(self) -> Sequence[tuple[Prefix, bytes | None]]:
        """Return the records to write now; None withdraws one. Report each with `wrote`."""
        found: list[tuple[Prefix, bytes | None]] = [
            (prefix, value)
            for prefix, value in self._wanted.items()
            if self._written.get(prefix) != value
        ]
        return found + [(p, None) for p in self._written if p not in self._wanted]

    def wrote(self, prefix: Prefix, value: bytes | None) -> None:
        """Record what we have published under a prefix."""
        if value is None:
            self._written.pop(prefix, None)
        else:
            self._written[prefix] = value


def _by_prefix(
    experts: Mapping[ExpertUID, int], replicas: Mapping[ExpertUID, tuple[PeerID, ...]]
) -> dict[Prefix, Iterable[Stated]]:
    found: dict[Prefix, dict[int, Stated]] = {}
    for uid, generation in experts.items():
        for prefix in uid.prefixes:
            coordinate = uid.place[len(prefix.place)]
            last = len(prefix.place) == len(uid.place) - 1
            line = (
                Stated(coordinate, generation, replicas.get(uid, ()))
                if last
                else Stated(coordinate, 0)
            )
            found.setdefault(prefix, {})[coordinate] = line
    return {prefix: lines.values() for prefix, lines in found.items()}

"""Schedules the chunk requests of one state transfer. Pure: no clock, I/O or torch.

- Chunks are requested lowest first, from one donor at a time, with at most `per_donor` in flight each.
- A donor that sends a chunk with the wrong hash is Byzantine or faulty. It is blamed and dropped.
- If a donor fails (unreachable, too slow, disconnected), its chunks are reassigned, and after
  `failures_max` consecutive failures it is dropped. A busy donor is retried after its wait, without limit.
- Received chunks are kept, so a donor can be added at any time and the transfer resumes.

| chunk state | meaning |
|---|---|
| wanted | `next_requests` may assign it |
| in flight | assigned to one donor until it responds, fails or is lost |
| done | its bytes matched the committed hash |
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.ids import PeerID
from murmura.swarm.runtime.state.manifest import Manifest

PER_DONOR: Final = 2
"""One in flight and one queued, so that the link is never idle."""
FAILURES_MAX: Final = 3


class Arrival(enum.Enum):
    """The outcome of receiving a chunk."""

    STORED = "stored"
    LATE = "late"
    """No longer awaited: another donor was faster, or this one was dropped."""
    FALSE = "false"
    """The hash is wrong: the donor is to blame."""


@dataclass(frozen=True, slots=True)
class ChunkRequest:
    """Ask this donor for this chunk."""

    donor: PeerID
    chunk: int


@dataclass(slots=True)
class _Donor:
    chunks: set[int] = field(default_factory=set)
    """In flight."""
    failures: int = 0
    """Consecutive failures."""
    blamed: bool = False
    not_before_s: float = 0.0


class FetchPlan:
    """The plan for the chunks of one manifest."""

    def __init__(
        self,
        manifest: Manifest,
        donors: Iterable[PeerID],
        *,
        per_donor: int = PER_DONOR,
        failures_max: int = FAILURES_MAX,
    ) -> None:
        self._manifest = manifest
        self._per_donor = per_donor
        self._failures_max = failures_max
        self._wanted = set(range(len(manifest.chunks)))
        self._done: set[int] = set()
        self._byte_count = manifest.byte_count
        self.bytes_done = 0
        self._donors: dict[PeerID, _Donor] = {}
        for donor in donors:
            self.add_donor(donor)

    @property
    def done(self) -> bool:
        """Every chunk has arrived."""
        return len(self._done) == len(self._manifest.chunks)

    @property
    def stuck(self) -> bool:
        """Chunks are missing and no donor is left. Call `add_donor` or use another snapshot."""
        return not self.done and not any(self._is_usable(donor) for donor in self._donors.values())

    @property
    def blamed(self) -> tuple[PeerID, ...]:
        """Donors that sent corrupt chunks, sorted."""
        return tuple(sorted(peer for peer, donor in self._donors.items() if donor.blamed))

    def add_donor(self, peer: PeerID) -> None:
        """Add a donor, unless it was already blamed or dropped."""
        self._donors.setdefault(peer, _Donor())

    def have(self, chunk: int) -> None:
        """Mark a chunk as already present."""
        if chunk in self._wanted:
            self._wanted.remove(chunk)
            self._take(chunk)

    def next_requests(self, now_s: float) -> list[ChunkRequest]:
        """Return the requests to send now, and mark them as in flight."""
        requests = []
        for chunk in sorted(self._wanted):
            donor = self._least_loaded(now_s)
            if donor is None:
                break
            self._wanted.remove(chunk)
            self._donors[donor].chunks.add(chunk)
            requests.append(ChunkRequest(donor, chunk))
        return requests

    def wake_at_s(self) -> float | None:
        """Return when a busy donor's wait ends and `next_requests` should be called, or None."""
        waits = [
            donor.not_before_s
            for donor in self._donors.values()
            if self._is_usable(donor) and not donor.chunks
        ]
        return min(waits, default=None) if self._wanted else None

    def on_checked_chunk(self, donor: PeerID, chunk: int, *, matches: bool) -> Arrival:
        """Record a received chunk. The caller has compared its hash with the manifest, off the event loop."""
        state = self._state_of(donor)
        if not matches:
            state.blamed = True
            self._give_back(state)
            return Arrival.FALSE
        state.failures = 0
        state.chunks.discard(chunk)
        if chunk in self._done:
            return Arrival.LATE
        self._wanted.discard(chunk)
        self._take(chunk)
        return Arrival.STORED

    def _take(self, chunk: int) -> None:
        self._done.add(chunk)
        size = self._manifest.chunk_bytes
        self.bytes_done += min(size, self._byte_count - chunk * size)

    def on_failure(self, donor: PeerID, chunk: int) -> None:
        """Record that the donor did not respond or refused."""
        state = self._state_of(donor)
        state.failures += 1
        if self._is_usable(state):
            self._give_back_one(state, chunk)
        else:
            self._give_back(state)

    def on_busy(self, donor: PeerID, chunk: int, *, retry_at_s: float) -> None:
        """The donor asked us to come back later. That is not a failure."""
        state = self._state_of(donor)
        state.not_before_s = max(state.not_before_s, retry_at_s)
        self._give_back_one(state, chunk)

    def _least_loaded(self, now_s: float) -> PeerID | None:
        free = [
            (len(donor.chunks), peer)
            for peer, donor in self._donors.items()
            if self._is_usable(donor)
            and donor.not_before_s <= now_s
            and len(donor.chunks) < self._per_donor
        ]
        return min(free)[1] if free else None

    def _is_usable(self, donor: _Donor) -> bool:
        return not donor.blamed and donor.failures < self._failures_max

    def _state_of(self, donor: PeerID) -> _Donor:
        if donor not in self._donors:
            raise LocalProtocolError("a chunk came from a donor that was never asked")
        return self._donors[donor]

    def _give_back(self, donor: _Donor) -> None:
        for chunk in tuple(donor.chunks):
            self._give_back_one(donor, chunk)

    def _give_back_one(self, donor: _Donor, chunk: int) -> None:
        if chunk in donor.chunks:
            donor.chunks.remove(chunk)
            if chunk not in self._done:
                self._wanted.add(chunk)

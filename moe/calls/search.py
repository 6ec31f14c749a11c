"""Expert discovery in the DHT: refreshes and searches the prefix view, and announces local experts.

Each host writes one record under each prefix of its experts, so a search reads one key per prefix
regardless of the number of hosts.
"""

from __future__ import annotations

import logging
import math
import statistics
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.moe.announcements import Announcements
from murmura.protocols.moe.lookups import PATIENCE_S, TICK_S, LookUps
from murmura.protocols.moe.messages import statement_untrusted
from murmura.protocols.moe.search import BeamSearch, Found
from murmura.protocols.moe.uid import ExpertUID, Grid, Prefix
from murmura.protocols.moe.view import HostStatement, PrefixView
from murmura.protocols.network.records import SKEW_S_MAX, run_key
from murmura.protocols.status.moe import SearchStatus
from murmura.protocols.wire.ports import Directory, DirectoryRecord
from murmura.swarm.runtime.waiting import Changes

log = logging.getLogger(__name__)

_RECENT_MAX: Final = 512


class ExpertSearch:
    """Looks up prefixes in the background and on demand. Use from the event loop.

    Args:
      unix_s: Wall clock for record expiry.
      faulty: Called with hosts whose records are not valid statements.
      looked: Called periodically, when the current view should be reported.
      found: Called with every host that has a record under a prefix.
    """

    def __init__(
        self,
        directory: Directory,
        run: RunID,
        view: PrefixView,
        *,
        unix_s: Callable[[], float],
        faulty: Callable[[PeerID, RemoteProtocolError], None] = lambda peer, error: None,
        looked: Callable[[], None] = lambda: None,
        found: Callable[[PeerID, Prefix], None] = lambda peer, prefix: None,
    ) -> None:
        self._directory = directory
        self._run = run
        self.view = view
        self._unix_s = unix_s
        self._faulty = faulty
        self._looked = looked
        self._found = found
        self._look_ups = LookUps(view)
        self._learned = Changes()
        self._hurry = trio.Event()
        self._seconds: deque[float] = deque(maxlen=_RECENT_MAX)
        self._looks: deque[float] = deque(maxlen=_RECENT_MAX)

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Keep wanted prefixes fresh until cancelled."""
        async with trio.open_nursery() as nursery:
            task_status.started()
            while True:
                for prefix in self._look_ups.begin(trio.current_time()):
                    nursery.start_soon(self._look_up, prefix)
                with trio.move_on_after(TICK_S):
                    await self._hurry.wait()
                self._hurry = trio.Event()

    async def find(
        self, grid: Grid, scores: Sequence[Sequence[float]], *, beam: int
    ) -> Sequence[ExpertUID]:
        """Return the highest-scoring live experts, best first. May be empty."""
        began_s = trio.current_time()
        search = BeamSearch(grid, scores, beam=beam, until_s=began_s + PATIENCE_S)
        while True:
            learned = self._learned.upcoming()
            step = search.proceed(self.view, trio.current_time())
            if isinstance(step, Found):
                self._seconds.append(trio.current_time() - began_s)
                return step.uids
            self._look_ups.hurry(step.prefixes, trio.current_time())
            self._hurry.set()
            with trio.move_on_at(search.until_s):
                await learned.wait()

    def refresh(self) -> None:
        """Look everything up again soon."""
        self._look_ups.hurry(self.view.wanted, trio.current_time())
        self._hurry.set()

    def look_again(self, uid: ExpertUID) -> None:
        """Look up an expert again, because our record proved wrong or a peer has a newer one."""
        self._look_ups.hurry(uid.prefixes[-1:], trio.current_time())
        self._hurry.set()

    def percentiles_s(self) -> SearchStatus:
        """Return the p50 and p95 latencies of whole searches and of DHT lookups."""
        search_p50, search_p95 = _percentiles_ms(self._seconds)
        look_up_p50, look_up_p95 = _percentiles_ms(self._looks)
        return {
            "search_p50_ms": search_p50,
            "search_p95_ms": search_p95,
            "look_up_p50_ms": look_up_p50,
            "look_up_p95_ms": look_up_p95,
        }

    async def _look_up(self, prefix: Prefix) -> None:
        asked_s = trio.current_time()
        statements = None

        def first(records: Sequence[DirectoryRecord]) -> None:
            known = self._statements_untrusted(records, blame=False)  # they will be read again
            self._look_ups.began_to_answer(prefix, known, asked_s=asked_s)
            self._learned.notify()

        nothing_known = self.view.asked_s(prefix) == -math.inf
        key = run_key(self._run, prefix.topic)
        try:
            records = await self._directory.look_up(key, first=first if nothing_known else None)
            for record in records:
                self._found(record.peer, prefix)
            statements = self._statements_untrusted(records)
        finally:
            now_s = trio.current_time()
            tell = self._look_ups.ended(prefix, statements, asked_s=asked_s, now_s=now_s)
        self._looks.append(now_s - asked_s)
        self._learned.notify()
        self._hurry.set()
        if tell:
            self._looked()

    def _statements_untrusted(
        self, records: Sequence[DirectoryRecord], *, blame: bool = True
    ) -> list[HostStatement]:
        now_s = trio.current_time()
        unix_s = self._unix_s()
        self.view.forget_doubts_after(unix_s + SKEW_S_MAX)
        statements = []
        for record in records:
            try:
                stated = statement_untrusted(record.value)
            except RemoteProtocolError as error:
                if blame:
                    self._faulty(record.peer, error)
                continue
            until_s = now_s + record.expires_s - unix_s
            statements.append(HostStatement(record.peer, stated, until_s, record.issued_s))
        return statements


class ExpertAnnouncer:
    """Publishes one record per prefix for this node. The DHT renews them automatically."""

    def __init__(self, directory: Directory, run: RunID, *, lifetime_s: float) -> None:
        self._directory = directory
        self._run = run
        self._lifetime_s = lifetime_s
        self.core = Announcements()
        self._changed = trio.Event()

    def announce(
        self,
        experts: Mapping[ExpertUID, int],
        replicas: Mapping[ExpertUID, tuple[PeerID, ...]] | None = None,
    ) -> None:
        """Set the experts to announce, with their generations and replicas. The latest call wins."""
        self.core.announce(experts, replicas)
        self._changed.set()

    def found(self, prefix: Prefix) -> None:
        """Record that a lookup found our own record under this prefix."""
        if self.core.found(prefix):
            self._changed.set()

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Write what changed, until cancelled."""
        self.core.forget()
        task_status.started()
        while True:
            self._changed = trio.Event()
            await self.write()
            await self._changed.wait()

    async def write(self) -> None:
        """Publish the pending records."""
        async with trio.open_nursery() as nursery:
            for prefix, value in self.core.changes():
                nursery.start_soon(self._write, prefix, value)

    async def _write(self, prefix: Prefix, value: bytes | None) -> None:
        key = run_key(self._run, prefix.topic)
        if value is None:
            await self._directory.withdraw(key)
        else:
            await self._directory.announce(key, value, self._lifetime_s)
        self.core.wrote(prefix, value)


def _percentiles_ms(seconds: Collection[float]) -> tuple[float, float] | tuple[None, None]:
    if len(seconds) < 2:
        return None, None
    cuts = statistics.quantiles(seconds, n=20, method="inclusive")
    return round(1000 * cuts[9], 3), round(1000 * cuts[18], 3)

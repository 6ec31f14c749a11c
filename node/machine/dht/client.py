"""The Directory port on hivemind's DHT: supervises the process, renews records and caches reads.

Startup never waits for the network: joining runs in the background, and the cache serves reads
during a restart. `node.daemon.joining.joining` dials peers; this module greets the connected ones.
"""

from __future__ import annotations

import enum
import functools
import logging
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from murmura.node.machine.dht.health import DirectoryHealth, DirectoryState
from murmura.node.machine.dht.link import DhtLink, DhtProcessError, dht_process
from murmura.node.machine.dht.messages import (
    AskStatistics,
    Found,
    LookUp,
    LookUpFirst,
    LookUpRest,
    Meet,
    Met,
    SealedRecord,
    Statistics,
    Store,
    Stored,
)
from murmura.node.machine.dht.record_cache import RecordCache
from murmura.node.services import STEADY_S, backoff_s
from murmura.protocols.ids import PeerID
from murmura.protocols.network.records import (
    Author,
    RecordRefusedError,
    Statement,
    key_digest,
    open_record_untrusted,
)
from murmura.protocols.status.services import DirectorySection
from murmura.protocols.wire.ports import DirectoryRecord, Signer, VerifySignature

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class DirectoryTimes:
    """Timeouts and intervals, in seconds."""

    start_s: float = 120.0
    """Process startup: 0.4 s on an idle machine. A slow one must not be killed at every attempt."""
    store_s: float = 10.0
    """A search and one request to each of 5 peers, dead ones (3 s each) among them."""
    look_up_s: float = 6.0
    """Allows for two dead peers in a row. On timeout, cached records are returned."""
    meet_s: float = 15.0
    check_every_s: float = 120.0
    """Interval for greeting some connected peers, to detect and heal a partitioned DHT."""
    retry_max_s: float = 5.0
    """Maximum retry delay while the DHT is empty or an announcement is not stored."""


GREETED_MAX: Final = 8
"""Connected peers sampled and greeted at once, until all have responded."""
GREETED_AGAIN_MAX: Final = 2
"""The sample size after that. One peer in the right DHT is enough to rejoin it."""
STORED_AT_ONCE: Final = 64
"""Records per request to the DHT process. Each key is a search; a slow one fails only its batch."""
VERIFIED_MAX: Final = 1024
"""Verified signatures cached, so that a frequently read record costs its 0.14 ms only once."""
RECORDS_PER_TURN: Final = 32
"""Records verified before yielding to other tasks: 5 ms if all signatures are new."""


class _Met(enum.Enum):
    """The outcome of a round of greetings."""

    NOBODY = 0
    """The DHT has no other peer."""
    SOME = 1
    """We are in the DHT, but a connected peer did not respond."""
    ALL = 2


@dataclass(slots=True)
class _Announcement:
    """A record to keep published until it is withdrawn."""

    value: bytes
    lifetime_s: float
    renew_at_s: float
    """trio's clock."""
    failures: int = 0


class DhtDirectory:
    """Implements protocols.wire.ports.Directory and node.services.Service.

    Args:
      p2pd_socket: p2pd's control socket.
      runtime_dir: a directory private to this user.
      peers: returns the connected peers (`Host.peers`).
      now_s: Unix seconds, the clock used for expiry times.
    """

    name = "directory"

    def __init__(
        self,
        *,
        p2pd_socket: Path,
        runtime_dir: Path,
        signer: Signer,
        verify: VerifySignature,
        peers: Callable[[], Awaitable[Sequence[PeerID]]],
        now_s: Callable[[], float],
        rng: random.Random,
        times: DirectoryTimes | None = None,
        is_transport_up: Callable[[], bool] = lambda: True,
    ) -> None:
        self._p2pd_socket = p2pd_socket
        self._runtime_dir = runtime_dir
        self._us = signer.peer_id
        self._author = Author(signer)
        self._verify = functools.lru_cache(maxsize=VERIFIED_MAX)(verify)
        self._peers = peers
        self._now_s = now_s
        self._rng = rng
        self._is_transport_up = is_transport_up
        self._times = times or DirectoryTimes()
        self._announcements: dict[str, _Announcement] = {}
        self._cache = RecordCache()
        self._health = DirectoryHealth()
        self._link: DhtLink | None = None
        self._restart_now = trio.Event()
        self._announce_now = trio.Event()
        self._meet_now = trio.Event()

    # -- the port ----------------------------------------------------------------------------------------------------

    async def announce(self, key: str, value: bytes, lifetime_s: float) -> bool:
        """See the port. Renewed before expiry until `withdraw`; False only means not stored yet."""
        statement, raw = self._author.announce(
            key, value, now_s=self._now_s(), lifetime_s=lifetime_s
        )
        self._cache.add(key, [statement], self._now_s())
        announcement = _Announcement(value, lifetime_s, renew_at_s=trio.current_time() + lifetime_s)
        self._announcements[key] = announcement
        (stored,) = await self._store([SealedRecord(digest=key_digest(key), raw=raw)])
        self._schedule(announcement, stored=stored)
        return stored

    async def withdraw(self, key: str) -> None:
        """See the port."""
        if (record := self._unsay(key)) is not None:
            await self._store([record])

    def _unsay(self, key: str) -> SealedRecord | None:
        """Stop announcing a key. Return a tombstone if peers may still hold a live record."""
        self._announcements.pop(key, None)
        withdrawal = self._author.withdraw(key, now_s=self._now_s())
        if withdrawal is None:
            return None
        statement, raw = withdrawal
        self._cache.add(key, [statement], self._now_s())
        return SealedRecord(digest=key_digest(key), raw=raw)

    async def look_up(
        self, key: str, *, first: Callable[[Sequence[DirectoryRecord]], None] | None = None
    ) -> Sequence[DirectoryRecord]:
        """See the port. Costs a search: some 5 to 20 small requests to peers."""
        digest = key_digest(key)
        began_s = trio.current_time()
        found = Found(records=())
        whole: LookUp | LookUpRest = LookUp(digest=digest)
        try:
            if first is not None and self._link is not None:
                question = LookUpFirst(digest=digest)
                found = await self._link.ask(question, Found, self._times.look_up_s)
                whole = LookUpRest(digest=digest)
                if found.records:
                    opened = await self._open_untrusted(digest, found)
                    self._cache.add(key, opened, self._now_s())
                    first(self._cache.live(key, self._now_s()))
            if self._link is not None:
                found = await self._link.ask(whole, Found, self._times.look_up_s)
                self._health.looked_up(trio.current_time() - began_s)
        except DhtProcessError as error:
            self._health.lookups_failed += 1
            self._meet_now.set()  # check now whether the process is hung
            log.debug("lookup answered from memory: %s", error)
        self._cache.add(key, await self._open_untrusted(digest, found), self._now_s())
        return self._cache.live(key, self._now_s())

    # -- the service -------------------------------------------------------------------------------------------------

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Maintain the process, our announcements and our DHT membership until cancelled."""
        task_status.started()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_announced)
            nursery.start_soon(self._keep_joined)
            await self._keep_process()

    async def drain(self, deadline_s: float) -> None:
        """Withdraw everything we have announced."""
        records = [record for key in list(self._announcements) if (record := self._unsay(key))]
        with trio.move_on_after(deadline_s):
            await self._store(records)

    def status(self) -> DirectorySection:
        """See node.services.Service."""
        return {
            **self._health.status(trio.current_time()),
            "pid": self._link.pid if self._link else None,
            "announced": len(self._announcements),
        }

    def transport_restarted(self) -> None:
        """Replace the DHT process without backoff, as it cannot reconnect to a restarted p2pd."""
        if self._link is not None:
            self._link.give_up()
        self._restart_now.set()

    def clock_set(self) -> None:
        """Restart the DHT process and re-announce everything after a wall clock jump.
        Peers reject the old records, and the process timed its peer backoffs by the old clock.
        """
        self._health.forget_clocks()
        self.transport_restarted()

    def peer_connected(self) -> None:
        """The host has a new connection: greet now instead of at the next check."""
        self._meet_now.set()

    # -- the process -------------------------------------------------------------------------------------------------

    async def _keep_process(self) -> None:
        failures = 0
        while True:
            began_s = trio.current_time()
            reason = await self._live_once()
            asked = self._restart_now.is_set()
            self._restart_now = trio.Event()
            failures = 0 if asked or trio.current_time() - began_s > STEADY_S else failures
            self._health.enter(DirectoryState.RESTARTING, reason, trio.current_time())
            self._health.process_restarts += 1
            failures += 1
            if not asked:
                with trio.move_on_after(backoff_s(failures, self._rng)):
                    await self._restart_now.wait()

    async def _live_once(self) -> str:
        """Run one DHT process until it exits, and return the reason."""
        reason = "the dht process ended"
        try:
            async with dht_process(self._p2pd_socket, self._runtime_dir) as link:
                await link.ask(AskStatistics(), Statistics, self._times.start_s)
                self._link = link
                self._health.enter(
                    DirectoryState.JOINING, "the dht process is up", trio.current_time()
                )
                self._announce_everything_again()
                self._meet_now.set()
                await link.closed.wait()
        except* DhtProcessError:
            reason = "the dht process did not come up"
        except* OSError as group:
            reason = f"the dht process cannot be started: {group.exceptions[0]}"
        finally:
            self._link = None
        return reason

    # -- announcements -----------------------------------------------------------------------------------------------

    def _announce_everything_again(self) -> None:
        """Mark all announcements as due, since a new DHT process may be their only holder."""
        for announcement in self._announcements.values():
            announcement.renew_at_s = trio.current_time()
        self._announce_now.set()

    async def _keep_announced(self) -> None:
        while True:
            self._announce_now = trio.Event()
            await self._announce_due()
            due_s = [item.renew_at_s for item in self._announcements.values()]
            with trio.move_on_at(min(due_s, default=float("inf"))):
                await self._announce_now.wait()

    async def _announce_due(self) -> None:
        """Renew the announcements that are due, batched with those that nearly are."""
        now_s = trio.current_time()
        due = {
            key: item
            for key, item in self._announcements.items()
            if item.renew_at_s <= now_s + 0.1 * item.lifetime_s
        }
        if not any(item.renew_at_s <= now_s for item in due.values()):
            return
        records = []
        for key, item in due.items():
            statement, raw = self._author.announce(
                key, item.value, now_s=self._now_s(), lifetime_s=item.lifetime_s
            )
            self._cache.add(key, [statement], self._now_s())
            records.append(SealedRecord(digest=key_digest(key), raw=raw))
        for item, stored in zip(due.values(), await self._store(records), strict=True):
            self._schedule(item, stored=stored)

    def _schedule(self, item: _Announcement, *, stored: bool) -> None:
        """Schedule renewal with a third of the TTL left, jittered, or an early retry if not stored."""
        item.failures = 0 if stored else item.failures + 1
        if stored:
            delay_s = item.lifetime_s * self._rng.uniform(0.55, 0.65)
        else:
            delay_s = min(backoff_s(item.failures, self._rng), self._times.retry_max_s)
        item.renew_at_s = trio.current_time() + delay_s
        self._announce_now.set()

    async def _store(self, records: list[SealedRecord]) -> list[bool]:
        """Store records. Return for each whether a peer holds it or, if we are alone, we do."""
        stored: list[bool] = []
        for begin in range(0, len(records), STORED_AT_ONCE):
            stored += await self._store_batch(records[begin : begin + STORED_AT_ONCE])
        return stored

    async def _store_batch(self, records: list[SealedRecord]) -> list[bool]:
        if self._link is None:
            return [False] * len(records)
        try:
            stored = await self._link.ask(
                Store(records=tuple(records)), Stored, self._times.store_s
            )
        except DhtProcessError as error:
            log.debug("not announced: %s", error)
            return [False] * len(records)
        return [
            others > 0 or (us and stored.alone)
            for others, us in zip(stored.by_others, stored.by_us, strict=True)
        ]

    # -- our place in the DHT ----------------------------------------------------------------------------------------

    async def _keep_joined(self) -> None:
        failures = 0
        met = _Met.NOBODY
        while True:
            asked = self._meet_now.is_set()
            self._meet_now = trio.Event()
            if self._link is None:
                failures = 0
                await self._meet_now.wait()  # a new process asks for it
                continue
            again = met is _Met.ALL and not asked
            met = await self._meet(self._link, GREETED_AGAIN_MAX if again else GREETED_MAX)
            failures = 0 if met is _Met.ALL else failures + 1
            if met is _Met.ALL:
                delay_s = self._times.check_every_s * self._rng.uniform(0.8, 1.2)
            elif met is _Met.SOME:  # a starting peer responds soon, a light client never
                delay_s = backoff_s(failures, self._rng)
            else:
                delay_s = min(backoff_s(failures, self._rng), self._times.retry_max_s)
            with trio.move_on_after(delay_s):
                await self._meet_now.wait()

    async def _meet(self, link: DhtLink, greeted_max: int) -> _Met:
        """Greet some connected peers and update the DHT's health."""
        connected = [peer for peer in await self._peers() if peer != self._us]
        chosen = self._rng.sample(connected, min(greeted_max, len(connected)))
        try:
            met = await link.ask(Meet(peers=tuple(chosen)), Met, self._times.meet_s)
            statistics = await link.ask(AskStatistics(), Statistics, self._times.store_s)
        except DhtProcessError as error:
            is_replaced = self._restart_now.is_set() or link is not self._link
            if self._is_transport_up() and not is_replaced:
                log.warning("dht process abandoned: %s", error)
            link.give_up()
            return _Met.NOBODY
        had_peers = self._health.dht_peers > 0
        self._health.met(met, statistics, trio.current_time())
        if statistics.peers and not had_peers:
            self._announce_everything_again()  # no peer has stored our records yet
        if not statistics.peers:
            return _Met.NOBODY
        return _Met.ALL if all(greeting.answered for greeting in met.greetings) else _Met.SOME

    async def _open_untrusted(self, digest: bytes, found: Found) -> list[Statement]:
        """Verify records again, since they come from a process exposed to untrusted peers."""
        statements = []
        for index, record in enumerate(found.records):
            if index % RECORDS_PER_TURN == RECORDS_PER_TURN - 1:
                await trio.lowlevel.checkpoint()
            try:
                statement = open_record_untrusted(
                    record.raw,
                    digest=digest,
                    owner=record.owner,
                    now_s=self._now_s(),
                    verify=self._verify,
                )
            except RecordRefusedError as error:
                self._health.refused(error.refusal)
            else:
                statements.append(statement)
        return statements

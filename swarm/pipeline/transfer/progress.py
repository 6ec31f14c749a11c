"""Both ends of the `progress` service (`protocols.pipeline.progress`)."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

import trio

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.calls import STAGE_SERVICE, WorkCall
from murmura.protocols.pipeline.consensus.member import Ledger
from murmura.protocols.pipeline.events import Progressed
from murmura.protocols.pipeline.progress import RATE_MIN, ProgressQuery, ProgressReport
from murmura.protocols.pipeline.view import mask_of, pack_ids
from murmura.swarm.pipeline.transfer.rpcs import PROGRESS
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, CallTimeoutError, Incoming, Refusal
from murmura.swarm.runtime.calls.deadline import ProgressDeadline
from murmura.swarm.runtime.calls.rpc import ReplyT

_CHANCES: Final = 4
"""Reports or queries within one deadline."""


class WorkInProgress:
    """The calls that a stage has queued or running."""

    def __init__(self) -> None:
        self._calls: Counter[tuple[PeerID, int, int]] = Counter()
        self._receiving: Counter[tuple[PeerID, int, int]] = Counter()
        self._leased: Counter[int] = Counter()
        self._finished: set[int] = set()
        self._step = 0
        self._seen: set[tuple[int, str]] = set()

    @contextmanager
    def tracking(self, trainer: PeerID, call: WorkCall, *, leased: bool) -> Iterator[None]:
        """Track one call. Repeating it does not extend its lease again.

        Args:
          leased: The trainer holds a lease on it, in the current step.
        """
        if leased and call.step != self._step:
            self._step = call.step
            self._seen = set()
        is_new = leased and (call.microbatch, call.kind) not in self._seen
        if is_new:
            self._seen.add((call.microbatch, call.kind))
        calls = Counter([(trainer, call.step, call.microbatch)])
        microbatches = Counter([call.microbatch] if is_new else [])
        self._calls += calls
        self._leased += microbatches
        try:
            yield
        finally:
            self._calls -= calls
            self._leased -= microbatches
            self._finished.update(microbatches)

    @contextmanager
    def receiving(self, trainer: PeerID, call: WorkCall) -> Iterator[None]:
        """Track the part of a call in which it waits for tensors."""
        calls = Counter([(trainer, call.step, call.microbatch)])
        self._receiving += calls
        try:
            yield
        finally:
            self._receiving -= calls

    def is_receiving(self, trainer: PeerID, query: ProgressQuery) -> bool:
        return (trainer, query.step, query.microbatch) in self._receiving

    def has(self, trainer: PeerID, query: ProgressQuery) -> bool:
        return (trainer, query.step, query.microbatch) in self._calls

    def take_microbatches(self) -> int:
        """Return the leased microbatches that were worked on since the last call."""
        finished = self._finished
        self._finished = set()
        return mask_of(finished | self._leased.keys())


class ProgressService:
    """Reports this member's progress to the leader, and answers the service.

    Args:
      is_stalled: Returns whether the compute thread has stopped advancing.
      reduced_bytes: See `ProgressReport`.
    """

    def __init__(
        self,
        caller: Caller,
        *,
        ledger: Callable[[], Ledger],
        feed: Callable[[Progressed], None],
        is_stalled: Callable[[], bool],
        reduced_bytes: Callable[[], int],
    ) -> None:
        self.work = WorkInProgress()
        self._caller = caller
        self._ledger = ledger
        self._feed = feed
        self._is_stalled = is_stalled
        self._reduced_bytes = reduced_bytes
        self._advanced_s = -math.inf

    @property
    def is_advancing(self) -> bool:
        """Some stage has recently reported work on a long step."""
        return trio.current_time() < self._advanced_s + self._ledger().settings.lease_s / 2

    def _take(self, peer: PeerID, report: ProgressReport) -> None:
        ledger = self._ledger()
        now_s = trio.current_time()
        is_relayed = peer == ledger.leader_peer != ledger.me
        if is_relayed or (report.working and peer in ledger.view):
            self._advanced_s = now_s
        self._feed(Progressed(now_s, peer, report))

    @PROGRESS.handler
    async def answer(self, incoming: Incoming, call: ProgressReport | ProgressQuery) -> bool:
        if isinstance(call, ProgressReport):
            self._take(incoming.peer, call)
            return False
        if self._is_stalled() or not self.work.has(incoming.peer, call):
            raise Refusal("not-here", "that call is not making progress here")
        return self.work.is_receiving(incoming.peer, call)

    async def run(self) -> None:
        """Report until cancelled. A run with short steps sends nothing."""
        settings = self._ledger().settings
        period_s = min(settings.reduce_s, settings.lease_s) / _CHANCES
        while True:
            before = self._ledger().record
            await trio.sleep(period_s)
            ledger = self._ledger()
            working = self.work.take_microbatches()
            record = ledger.record
            leader = ledger.leader_peer
            if record is None or before is None or leader is None or record.step != before.step:
                continue
            report = ProgressReport(
                index=record.index,
                working=pack_ids(0 if self._is_stalled() else working),
                reduced_bytes=self._reduced_bytes(),
            )
            if leader == ledger.me:
                self._take(leader, report)
                if self.is_advancing:  # so that idle stages stay healthy
                    others = [m.peer for m in ledger.view.members if m.peer != leader]
                    await PROGRESS.ask_all(self._caller, others, report, timeout_s=period_s)
            elif report.working or report.reduced_bytes:
                with suppress(*CALL_FAILURES):
                    await PROGRESS.ask(self._caller, leader, report, timeout_s=2 * period_s)


async def while_progressing(
    call: Callable[[ProgressDeadline], Awaitable[ReplyT]],
    caller: Caller,
    peer: PeerID,
    query: ProgressQuery,
    *,
    stall_s: float,
    patient: bool = True,
) -> ReplyT:
    """Await a call until the peer has shown no progress for `stall_s`. Raises CALL_FAILURES.

    Args:
      call: Extends the given deadline as its own bytes move.
      patient: Computing counts as progress. Transfers always do, since another replica would repeat them.
    """
    deadline = ProgressDeadline(stall_s, RATE_MIN)
    result: ReplyT | Exception = CallTimeoutError(peer, STAGE_SERVICE, stall_s)

    async def watch() -> None:
        while True:
            await trio.sleep(stall_s / _CHANCES)
            with suppress(*CALL_FAILURES):
                is_receiving = await PROGRESS.ask(caller, peer, query, timeout_s=stall_s)
                if patient or is_receiving:
                    deadline.renew()

    with deadline.scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            try:
                result = await call(deadline)
            except CALL_FAILURES as error:  # raised below, outside an exception group
                result = error
            nursery.cancel_scope.cancel()
    if isinstance(result, Exception):
        raise result
    return result

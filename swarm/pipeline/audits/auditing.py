"""Feeds the `Audits` core with a node's situation, and executes its decisions."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol, assert_never

import trio

from murmura.protocols.core import Received, Send
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.audits.account import Account
from murmura.protocols.pipeline.audits.core import REPEAT_S, Audits
from murmura.protocols.pipeline.audits.events import (
    Dismissed,
    Event,
    Examine,
    Examined,
    Observed,
    Situation,
    StepChosen,
)
from murmura.protocols.pipeline.audits.messages import FindingsReport
from murmura.protocols.pipeline.copies.events import AuditNeeds
from murmura.protocols.pipeline.view import Record
from murmura.protocols.wire.formats import plain
from murmura.swarm.mode import NotReadyError, RunContext
from murmura.swarm.pipeline.audits.examining import Examiner
from murmura.swarm.pipeline.audits.store import AuditStore
from murmura.swarm.pipeline.audits.traces import TRACES, Traces
from murmura.swarm.pipeline.copies.copying import Copying
from murmura.swarm.pipeline.recovery.rollback import Member
from murmura.swarm.pipeline.stage.hooks import PeerHooks
from murmura.swarm.pipeline.stage.transcript import Transcript
from murmura.swarm.pipeline.trainer.shell import TrainerShell
from murmura.swarm.runtime.calls import Incoming
from murmura.swarm.runtime.calls.endpoints import SHORT
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.hosting.compute import ComputeThread, torch_threads
from murmura.swarm.runtime.resources import Resources, interrupt_when_cancelled

log = logging.getLogger(__name__)

_RECENT_STEPS: Final = 256
_LOOK_S: Final = 1.0
_ASKED_MAX: Final = 4
_MEMORY_BYTES_MIN: Final = 16 << 20
_REPORT: Final = plain(FindingsReport).or_none()
AUDITS: Final = Rpc(
    "audits",
    _REPORT,
    _REPORT,
    timeout_s=REPEAT_S,
    limits=Limits(header_bytes_max=1 << 19, body_bytes_max=0, tensors_max=0),
)
"""Members cast their reports. A call with nil returns the receiver's."""
_ACCOUNT: Final = plain(Account).or_none()
ACCOUNTS: Final = Rpc("accounts", _ACCOUNT, _ACCOUNT, timeout_s=REPEAT_S, limits=AUDITS.limits)
"""The same for accounts. It is a separate service, because releases before 0.11 lack it."""


class Peer(Member, Protocol):
    """The part of the peer's interface that audits use."""

    hooks: PeerHooks
    shell: TrainerShell

    def knows(self, peer: PeerID) -> bool: ...


def open_transcript(context: RunContext, resources: Resources) -> Transcript:
    """Return a transcript that lasts as long as the resources."""
    transcript = Transcript(_memory(resources, 1 / 8), context.folder)
    resources.codec.at_close.append(transcript.close)
    return transcript


def _memory(resources: Resources, share: float) -> int:
    """The stage's caches take `spare_bytes`, which is half of the node's free memory."""
    return max(_MEMORY_BYTES_MIN, int(share * resources.compute.spare_bytes))


class Auditing:
    """The audits of one peer.

    Args:
      copying: None on a node that keeps no copies, which only follows the reports.
      known: The newest record from before this peer started.
      is_alarmed: Returns whether the last loss suggests that the run will soon halt as diverged.
      changed: Called when `core` may have changed.
    """

    def __init__(
        self,
        context: RunContext,
        resources: Resources,
        peer: Peer,
        copying: Copying | None,
        store: AuditStore,
        *,
        known: Record | None,
        is_alarmed: Callable[[], bool],
        changed: Callable[[], None],
    ) -> None:
        self.core: Audits | None = None
        """None until this node knows a record."""

        self._context = context
        self._resources = resources
        self._peer = peer
        self._copying = copying
        self._store = store
        self._record = known
        self._is_alarmed = is_alarmed
        self._changed = changed
        self._decided_step = 0
        self._chosen: StepChosen | None = None
        self._recent = deque[StepChosen](maxlen=_RECENT_STEPS)
        """A spare learns which step was chosen only when it is assigned an audit."""
        self._order, self._orders = trio.open_memory_channel[Examine](1)
        assert peer.hooks.transcript is not None
        self._transcript = peer.hooks.transcript
        peer.hooks.chooses_audit = self._chooses
        peer.hooks.audit_chosen = self._keep_step
        self._traces = Traces(
            context,
            resources,
            self._transcript,
            ledger=lambda: peer.ledger,
            own_roots=self._own_roots,
        )
        self.endpoints = AUDITS.serve(self._answer, limits_for=self._limits_for)
        self.endpoints |= ACCOUNTS.serve(self._answer_account, limits_for=self._limits_for)
        self.endpoints[TRACES.name] = self._traces.endpoint

    async def run(self) -> None:
        """Until cancelled."""
        self._resources.caller.mark_optional(AUDITS.name)
        self._resources.caller.mark_optional(ACCOUNTS.name)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._ask_for_reports)
            if self._copying is not None:
                nursery.start_soon(self._examine, self._copying, nursery)
            while True:
                self.observe()
                await self._store.save()
                await trio.sleep(_LOOK_S)

    # --- interface to the peer ---

    def _chooses(self, step: int) -> bool:
        """As the leader, decide whether to audit a step whose calls are all answered."""
        if step == self._transcript.chosen:
            return True
        if self._copying is None or step == self._decided_step:
            return False
        self._decided_step = step  # all members get the same answer
        self._copying.observe()
        return self._copying.core is not None and self._copying.core.audits_step

    def _keep_step(self, step: int) -> None:
        """Keep the transcript of the step in progress, and copy the state that has computed it."""
        if step != self._transcript.chosen:
            self._transcript.chosen = step
            if self._copying is not None:
                self._copying.copy_now()

    def learned(self, record: Record) -> None:
        before = self._record
        self._record = record
        if before is not None and record.commits_step:
            self._recent.appendleft(
                committed := StepChosen(trio.current_time(), record, before.view)
            )
            if record.step == self._transcript.chosen:
                self._chosen = committed
                self._feed(committed)
        self.observe()

    def dismiss(self) -> bool:
        """Dismiss the open accusations, and return whether there were any. Raises NotReadyError."""
        if self.core is None or not self.core.accusations:
            return False
        if all(each.finding.subject.host == self._context.me for each in self.core.accusations):
            raise NotReadyError("only another member can dismiss an accusation against this node")
        self._feed(Dismissed(trio.current_time()))
        return True

    def observe(self) -> None:
        """Update the core's view of this node."""
        if self._record is None:
            return
        context = self._context
        situation = self._situation(self._record)
        self.core = self.core or Audits(
            context.me,
            self._peer.settings,
            situation,
            self._store.state,
            excludes=lambda peer: context.excludes(peer) or context.is_expelled(peer),
            is_expelled=context.is_expelled,
            account=self._store.account,
        )
        self._feed(Observed(trio.current_time(), situation))

    # --- the core ---

    def _situation(self, record: Record) -> Situation:
        ledger = self._peer.ledger
        copying = self._copying
        holdings = copying.core.holdings if copying and copying.core else None
        inventories = holdings.inventories if holdings else {}
        chosen = self._chosen
        is_at_end = record.step >= self._context.run.training.steps
        return Situation(
            record=record,
            leader=ledger.leader_peer or record.lead,
            unix_s=float(self._context.unix_s()),
            takes_part=copying is not None and ledger.member is not None,
            weights={peer: inventory.weights for peer, inventory in inventories.items()},
            copied_steps=holdings.complete_steps if holdings else (),
            is_copying=bool(copying and chosen and copying.is_fetching(chosen.record.step - 1)),
            resumable_steps=holdings.resumable_steps if holdings and is_at_end else (),
        )

    def _feed(self, event: Event) -> None:
        if (core := self.core) is None:
            return
        for effect in core.handle(event):
            match effect:
                case Send(peer, Account() as account):
                    ACCOUNTS.tell(self._resources.caller, peer, account)
                case Send(peer, report):
                    AUDITS.tell(self._resources.caller, peer, report)
                case Examine():
                    self._order.send_nowait(effect)
                case _:
                    assert_never(effect)
        self._store.update(core.state, core.account)
        self._peer.suspended = frozenset(each.subject.host for each in core.suspensions)
        if self._copying is not None:
            self._copying.audits = AuditNeeds(
                pinned=core.pinned,
                is_ready=not core.is_busy,
                is_urgent=self._is_alarmed(),
                step_max=core.step_max,
                suspended=self._peer.suspended,
            )
        self._changed()

    async def _examine(self, copying: Copying, nursery: trio.Nursery) -> None:
        """Audits have a thread of their own, so that the hosted stage never waits for them."""
        options = self._context.options
        async with ComputeThread(
            "audit",
            prepare=torch_threads(options.threads),
            nice=options.nice,
            spare_bytes=_memory(self._resources, 1 / 2),
        ) as thread:
            self._resources.more.append(thread)
            nursery.start_soon(interrupt_when_cancelled, thread)
            text = self._peer.shell.dataset_at
            examiner = Examiner(
                self._context, self._traces, copying, thread, text=text, nursery=nursery
            )
            async for order in self._orders:
                subject = order.subject
                started_s = trio.current_time()
                known = filter(None, (self._chosen, *self._recent))
                chosen = next((c for c in known if c.record.step == subject.step + 1), None)
                outcome = await examiner.examine(order, chosen)
                self._store.outcomes[outcome] += 1
                log.log(
                    logging.WARNING if outcome == "failed" else logging.INFO,
                    "audit ended: outcome=%s stage=%d step=%d host=%s after_s=%.0f",
                    outcome,
                    subject.stage,
                    subject.step + 1,
                    subject.host.short,
                    trio.current_time() - started_s,
                )
                self.observe()
                self._feed(Examined(trio.current_time(), subject, outcome))

    async def _own_roots(self, stage: int, step: int) -> tuple[bytes, ...]:
        return await self._copying.own_roots(stage, step) if self._copying is not None else ()

    # --- reports ---

    async def _ask_for_reports(self) -> None:
        """Nothing is cast to a node that hosts nothing, is rejoining or is suspended."""
        while True:
            ledger = self._peer.ledger
            if self.core is not None and (ledger.member is None or ledger.lacks_majority):
                situation = self.core.situation
                peers = [peer for peer in situation.record.view if peer != self._context.me]
                peers.sort(key=situation.leader.__ne__)
                reports = await AUDITS.ask_all(self._resources.caller, peers[:_ASKED_MAX], None)
                accounts = await ACCOUNTS.ask_all(self._resources.caller, list(reports), None)
                for peer, message in (*accounts.items(), *reports.items()):
                    if message is not None:
                        self._feed(Received(trio.current_time(), peer, message))
            await trio.sleep(REPEAT_S)

    def _limits_for(self, peer: PeerID) -> Limits:
        """A new member may report before this node has learned of its admission."""
        return AUDITS.limits if self._peer.knows(peer) else SHORT

    @AUDITS.handler
    async def _answer(
        self, incoming: Incoming, report: FindingsReport | None
    ) -> FindingsReport | None:
        if report is None:
            return self.core.report if self.core and self._copying else None
        self.observe()
        self._feed(Received(trio.current_time(), incoming.peer, report))
        return None

    @ACCOUNTS.handler
    async def _answer_account(self, incoming: Incoming, account: Account | None) -> Account | None:
        if account is None:
            return self.core.account if self.core else None
        self._feed(Received(trio.current_time(), incoming.peer, account))
        return None

"""Feeds the `Copies` core with a member's situation, and executes its effects."""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol, assert_never

import trio

from murmura.protocols.core import Received, Send, Tick
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.pipeline.copies.core import Copies
from murmura.protocols.pipeline.copies.events import (
    AuditNeeds,
    Capture,
    Captured,
    CopyWanted,
    Damaged,
    Delete,
    Download,
    Downloaded,
    Event,
    HandoverWanted,
    Observed,
    Situation,
)
from murmura.protocols.pipeline.copies.messages import (
    COPIES_SERVICE,
    CertificateWanted,
    Copy,
    CopyMessage,
    Inventory,
)
from murmura.protocols.pipeline.recovery.holders import Holders
from murmura.protocols.pipeline.view import Record
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.models.footprint import optimizer_vectors
from murmura.swarm.mode import RunContext
from murmura.swarm.pipeline.copies.author import Author
from murmura.swarm.pipeline.copies.base_weights import BaseWeights, depends_on_members, weights_text
from murmura.swarm.pipeline.copies.store import CopyStore, StoredCopy
from murmura.swarm.pipeline.copies.transfer import Downloads, Uploads
from murmura.swarm.pipeline.recovery.rollback import Member, Rollback
from murmura.swarm.pipeline.stage.state import StageState
from murmura.swarm.pipeline.transfer.rpcs import COPIES
from murmura.swarm.runtime.calls import CALL_FAILURES, Answer, Incoming, Refusal
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.waiting import Changes

log = logging.getLogger(__name__)

_LOOK_S: Final = 1.0


class Host(Member, Protocol):
    """The part of the peer's interface that copying uses."""

    state: StageState
    rollback: Rollback


class Copying:
    """The copies of one peer.

    Args:
      steps: The records that committed the most recent steps, by step.
      step_s: Returns the measured duration of a step, or 0.
      forced: Returns whether the operator has ended the wait for missing hosts.
    """

    def __init__(
        self,
        context: RunContext,
        resources: Resources,
        peer: Host,
        uploads: Uploads,
        *,
        steps: Mapping[int, Record],
        step_s: Callable[[], float],
        forced: Callable[[], bool],
        holders: Holders | None = None,
    ) -> None:
        self.core: Copies | None = None
        """None until this node is a member."""
        self.held: dict[Copy, StoredCopy] = {}
        self.problem = ""
        self.departing = False
        """See `Situation`."""
        self.audits: AuditNeeds | None = None
        """In an audited run, it is set before the core starts."""
        self.uploads = uploads
        self.endpoint = COPIES.endpoint(self._answer)
        self._context = context
        self._resources = resources
        self._peer = peer
        self._steps = steps
        self._step_s = step_s
        self._forced = forced
        self._holders = holders or Holders(0)
        self._store = CopyStore(context.folder, context.run.run_id)
        self._downloads = Downloads(context, resources, self._store)
        self._weights = BaseWeights(context, ended=peer.state.report_serving)
        self._nursery: trio.Nursery | None = None
        self._copied: trio.Event | None = None
        self._changed = Changes()
        self._retried_with: tuple[int, frozenset[Copy]] | None = None

    async def run(self) -> None:
        """Until cancelled. Each term starts from the disk, which a lost fork empties."""
        self._resources.caller.mark_optional(COPIES_SERVICE)
        while True:
            if (situation := self._situation()) is None:
                await trio.sleep(_LOOK_S / 4)
            else:
                await self._run_term(situation)

    async def stepped(self) -> None:
        """Call it after each optimizer step. It returns when the stage may take the next one."""
        self.observe()
        if self._copied is not None:
            await self._copied.wait()

    def copy_now(self) -> None:
        """Make the present state a round, for an audit."""
        self.observe()
        self._feed(CopyWanted(trio.current_time()))

    def states(self, stage: int, step: int) -> list[StoredCopy]:
        """Return this node's copies of a stage's state, the exact one first."""
        wanted = (c for c in self.held if (c.stage, c.round.step) == (stage, step))
        return [self.held[copy] for copy in sorted(wanted, reverse=True) if copy.form != "best"]

    async def own_roots(self, stage: int, step: int) -> tuple[bytes, ...]:
        """Return the hashes of the copies that this node has made of a state, once they are written."""
        await self.until(lambda core: not core.is_capturing)
        signed = (stored.certificate for stored in self.states(stage, step))
        return tuple(each.copy.root for each in signed if each.author == self._context.me)

    def is_fetching(self, step: int) -> bool:
        return self.core is not None and self.core.is_fetching(step)

    async def pass_on(self) -> None:
        """Set `departing`. Return once this node is the last holder of nothing, or that has failed."""
        await self._weights.scan()
        self.departing = True
        self.observe()
        await self.until(
            lambda core: not (self.remaining and core.holdings.staying) or core.departure.is_stalled
        )

    @property
    def remaining(self) -> list[str]:
        """What only this departing member has, besides the state of its own stage."""
        if self.core is None:
            return []
        departure = self.core.departure
        stages = departure.weights if depends_on_members(self._context) else []
        copies = (copy for copy in departure.copies if copy != self.core.handover)
        return [*map(weights_text, stages), *map(_copy_text, copies)]

    async def hand_over(self, seconds: float) -> None:
        """Pass on the state of a stage at rest. Return once members have it, or if none can take it."""
        self.uploads.one_at_a_time = math.isfinite(seconds)
        self.observe()
        self._feed(HandoverWanted(trio.current_time(), seconds))
        await self.until(
            lambda core: (
                core.is_handed_over
                or (self.departing and core.departure.is_stalled)
                or not (core.holdings.staying and core.can_hand_over)
            )
        )

    async def until(self, condition: Callable[[Copies], object]) -> None:
        while self.core is not None and not condition(self.core):
            await self._changed.wait()

    def observe(self) -> None:
        """Update the core's view of this member."""
        situation = self._situation()
        if self.core is None or self._nursery is None:
            return
        if situation is None:  # evicted: the other members' inventories must still expire
            self._feed(Tick(trio.current_time()))
            return
        if situation.record.epoch != self.core.holdings.situation.record.epoch:
            self._nursery.cancel_scope.cancel()
            return
        self.core.forced = self._forced()
        self.uploads.pacer.keep_only(set(situation.record.view))
        self._feed(Observed(trio.current_time(), situation))

    # --- the core ---

    async def _run_term(self, situation: Situation) -> None:
        context = self._context
        self.held = {}
        self._keep(await trio.to_thread.run_sync(self._store.scan))
        rng = random.Random(context.rng.getrandbits(64))
        async with trio.open_nursery() as self._nursery:
            self.core = core = Copies(context.me, self._peer.settings, situation, self.held, rng)
            self._nursery.start_soon(self._weights.scan)
            try:
                while True:
                    self.observe()
                    self._weights.want(core.weights_to_fetch, self._nursery)
                    self._load_lost_stage(core)
                    await self._return_if_due(core)
                    await trio.sleep(_LOOK_S)
            finally:
                self.core = None
                self._changed.notify()

    def _situation(self) -> Situation | None:
        ledger = self._peer.ledger
        if ledger.member is None or ledger.record is None:
            return None
        host = self._peer.state.host
        hosted = self._peer.state.complete
        is_built = host is not None and host.stage.stage == ledger.member.stage
        if is_built:
            self._weights.stages.add(ledger.member.stage)
        vectors = 1 + optimizer_vectors(self._context.run.optimizer)
        earlier_s = (stored.certificate.step_s for stored in self.held.values())
        silent = frozenset(ledger.silent(trio.current_time()))
        return Situation(
            record=ledger.record,
            leader=ledger.leader_peer or ledger.record.lead,
            silent=silent,
            siblings=frozenset(self._context.siblings),
            built=ledger.member.stage if is_built else None,
            synced=ledger.synced,
            state=self._steps.get(hosted.version) if hosted is not None else None,
            state_bytes=int(vectors * hosted.flat.nbytes) if hosted is not None else 0,
            weights=tuple(sorted(self._weights.stages)),
            fetches_weights=self._weights.is_advancing,
            leaving=self._peer.draining,
            awaits_holder=bool(self._holders.lost(ledger.view, silent)),
            departing=self.departing,
            step_s=self._step_s() or min(filter(None, earlier_s), default=0.0),
            link_bytes_per_s=self.uploads.pacer.bytes_per_s,
            audits=self.audits,
        )

    def _feed(self, event: Event) -> None:
        if self.core is None or self._nursery is None:
            return
        for effect in self.core.handle(event):
            match effect:
                case Send(peer, inventory):
                    COPIES.tell(self._resources.caller, peer, inventory)
                case Capture():
                    self._copied = trio.Event()
                    self._nursery.start_soon(self._capture, effect, self._copied)
                case Download():
                    self._nursery.start_soon(self._download, effect)
                case Delete(copy):
                    if (stored := self.held.pop(copy, None)) is not None:
                        delete = self._store.delete
                        self._nursery.start_soon(trio.to_thread.run_sync, delete, stored.checkpoint)
                case _:
                    assert_never(effect)
        self._changed.notify()

    # --- writing, downloading and serving ---

    async def _capture(self, capture: Capture, copied: trio.Event) -> None:
        written: Sequence[StoredCopy] = ()
        try:
            if (hosted := self._peer.state.complete) is not None:
                author = Author(
                    self._context,
                    self._store,
                    hosted,
                    capture,
                    now_unix_s=float(self._context.unix_s()),
                    step_s=self._step_s(),
                    held=list(self.held.values()),
                )
                written = await author.run(self._resources.compute, copied)
                self._keep(written)
        except (OSError, RemoteProtocolError) as error:  # the latter for values that are not finite
            self._note_problem(error)
        finally:
            copied.set()
        self._feed(Captured(trio.current_time(), tuple(s.certificate.copy for s in written)))

    async def _download(self, download: Download) -> None:
        try:
            self._keep([await self._downloads.fetch(download.peer, download.copy)])
        except CALL_FAILURES as error:
            log.info("copy not downloaded: stage=%d reason=%s", download.copy.stage, error)
        except (DataError, OSError) as error:
            self._note_problem(error)
        self._feed(Downloaded(trio.current_time(), download, download.copy in self.held))

    def _keep(self, copies: Sequence[StoredCopy]) -> None:
        replaced = {stored.checkpoint.file for stored in copies}
        self.held = {c: s for c, s in self.held.items() if s.checkpoint.file not in replaced}
        self.held |= {stored.certificate.copy: stored for stored in copies}
        self.problem = ""

    def _note_problem(self, error: Exception) -> None:
        reason = error.strerror if isinstance(error, OSError) else error
        problem = f"copies of the stages cannot be stored: {reason}"
        if problem != self.problem:
            log.error("%s", problem)
        self.problem = problem

    @COPIES.handler
    async def _answer(self, incoming: Incoming, message: CopyMessage) -> Answer | None:
        reader = incoming.peer
        if isinstance(message, Inventory):
            if reader in self._peer.ledger.view:
                self.observe()
                self._feed(Received(trio.current_time(), reader, message))
            return None
        stored = self.held.get(message.copy)
        if self.core is None or stored is None or reader not in self._peer.ledger.view:
            raise Refusal("not-here", "this node has no such copy for that peer")
        if self.core.yields_to_hosts(trio.current_time(), reader):
            raise Refusal("busy", "the hosts get the final model first")
        if isinstance(message, CertificateWanted):
            return self.uploads.certificate(reader, stored)
        try:
            return await self.uploads.piece(
                reader,
                stored,
                message,
                paced=self.core.is_paced,
                pacing_ended=lambda: self.until(lambda core: not core.is_paced),
            )
        except OSError as error:
            self._feed(Damaged(trio.current_time(), message.copy))
            raise Refusal("not-here", "this node's copy is unreadable") from error

    # --- replacing a host ---

    def _load_lost_stage(self, core: Copies) -> None:
        """Let a member without donors look at its disk again, whenever a copy has arrived."""
        ledger = self._peer.ledger
        if ledger.member is None or ledger.record is None or not self._peer.state.has_failed:
            return
        chance = ledger.record.index, frozenset(self.held)
        if ledger.member.stage in core.holdings.lost and chance != self._retried_with:
            self._retried_with = chance
            self._peer.state.retry_from_disk(ledger.record)

    async def _return_if_due(self, core: Copies) -> None:
        peer = self._peer
        leader = peer.ledger.lead
        if leader is None or leader.held or peer.draining or peer.rollback.due.is_set():
            return
        record = core.holdings.situation.record
        if core.must_return and core.holdings.situation.step_max is not None:
            log.warning(
                "an audit undoes steps: going back from step %d to step %d",
                record.step,
                core.waiting.step,
            )
            await peer.rollback.order(record)
        elif core.must_return and leader.lost_stages():
            log.warning(
                "the hosts of stages %s have not returned: going back from step %d to step %d",
                core.holdings.lost,
                record.step,
                core.waiting.step,
            )
            await peer.rollback.order(record)


def _copy_text(copy: Copy) -> str:
    which = "the best model" if copy.form == "best" else f"step {copy.round.step:,}"
    return f"stage {copy.stage} of {which}"

"""The service that drives `protocols.owner.amendments.follower` in a run with an owner key."""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial
from typing import Any, Final, assert_never

import trio

from murmura.node.daemon.amendments import gathering
from murmura.node.daemon.amendments.auto_recut import recut_when_due
from murmura.node.daemon.amendments.holding import HOLD, Holding
from murmura.node.daemon.amendments.member_disks import DISK, MemberDisks
from murmura.node.daemon.amendments.phase_files import PhaseFiles
from murmura.node.daemon.amendments.surveying import STANDING, Surveying
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.training import switching
from murmura.node.daemon.training.starter import watch_beginning
from murmura.node.errors import NodeError
from murmura.node.machine.host.identity import verify_signature
from murmura.node.machine.host.logs import DISPLAY
from murmura.node.stored.amendments.store import Store
from murmura.protocols.core import Blame, ContactsFound, Received, Send
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.chain import BYTES_MAX, Chain
from murmura.protocols.owner.amendments.follower import (
    SERVICE,
    Adopt,
    Amended,
    Effect,
    Enter,
    Event,
    Follower,
    Message,
    Prepare,
    Prepared,
)
from murmura.protocols.run import RunSpec
from murmura.protocols.status.services import AmendmentsSection
from murmura.protocols.wire.formats import EMPTY, plain
from murmura.protocols.wire.replies import Hello
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Incoming
from murmura.swarm.runtime.calls.endpoints import Endpoints
from murmura.swarm.runtime.calls.rpc import Rpc

log = logging.getLogger(__name__)

_LOOK_S: Final = 1.0
_LIMITS: Final = Limits(header_bytes_max=BYTES_MAX + (128 << 10), body_bytes_max=0, tensors_max=0)
AMENDMENTS: Final = Rpc(SERVICE, plain(Message), EMPTY, timeout_s=60.0, limits=_LIMITS)


class Amendments:
    """Requires a known run. Also talks to refused peers, which may have a newer chain."""

    name = SERVICE

    def __init__(self, participation: Participation) -> None:
        membership = participation.membership
        self._host = participation.allowlist.host
        assert membership.original is not None
        self._participation = participation
        self._machine = participation.machine
        self._store = Store(membership.folder, membership.original)
        self._active = self._store.active()
        self._next = self._active
        """The chain whose phase the next start enters."""
        self._files = PhaseFiles(participation.transfers, participation.checkpoints, self._store)
        self._core = self._follower(self._store.newest())
        self._nursery: trio.Nursery | None = None
        self._preparing = trio.CancelScope()
        self._entering = trio.Lock()
        self._sending: set[tuple[PeerID, Message]] = set()
        shared: dict[str, Any] = {
            "run_key": membership.run_key,
            "guard": participation.machine.guard,
            "rates": participation.machine.rates,
            "limits": _LIMITS,
        }
        self._caller = Caller(self._host, hello=Hello(run=membership.run_id), **shared)
        self._endpoints = Endpoints(self._host, membership.run_id, **shared)
        self.gathering = gathering.Gathering(
            participation.transfers, participation.allowlist, self._store, self._caller
        )
        self.surveying = Surveying(participation, self._caller)
        self.disks = MemberDisks(participation, self._caller, self.gathering)
        self.holding = Holding(participation, self._caller, lambda: self._core.chain, self.disks)

    def _follower(self, chain: Chain) -> Follower:
        return Follower(
            chain, self._active, verify_signature, self._participation.allowlist.refuses
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self._core = self._follower(self._core.chain)
        async with trio.open_nursery() as self._nursery:
            try:
                await self._nursery.start(self._caller.run)
                await self._endpoints.open(
                    AMENDMENTS.serve(self._answer)
                    | gathering.STORED.serve(self.gathering.answer)
                    | gathering.COPIED.serve(self.gathering.answer_with_copies)
                    | DISK.serve(self.disks.answer)
                    | STANDING.serve(self.surveying.answer)
                    | HOLD.serve(self.holding.answer)
                )
                self._nursery.start_soon(self._files.offer, self._active)
                self._nursery.start_soon(
                    recut_when_due, self._participation, self._store, self.holding
                )
                for effect in self._core.start(trio.current_time()):
                    self._perform(effect)
                task_status.started()
                while True:
                    peers = tuple(await self._host.peers())
                    self._feed(ContactsFound(trio.current_time(), peers))
                    if self._core.chain.cut != self._active.cut:  # further steps would be lost
                        self.holding.hold_here()
                    await trio.sleep(_LOOK_S)
            finally:
                self._endpoints.close()
                self._nursery = None

    async def drain(self, deadline_s: float) -> None:
        self._preparing.cancel()

    def status(self) -> AmendmentsSection:
        chain = self._core.chain
        entries = [entry.report() for entry in chain.entries]
        applied = len(entries)
        if chain.rank.phase_digest != self._active.rank.phase_digest:
            applied = next(e.number for e in chain.phases if e not in self._active.phases) - 1
        return {
            "owner": str(chain.owner),
            "applied": entries[:applied],
            "pending": entries[applied:],
        }

    @property
    def newest_run(self) -> RunSpec | None:
        """The run with all amendments, even pending ones. None until a member has shown its own."""
        return self._core.chain.run if self._core.has_compared else None

    @property
    def problem(self) -> str:
        if self._core.is_excluded:
            return f"the run's owner has excluded this node, and can admit it with `murmura amend --allow {self._machine.peer_id}`"
        return self._files.problem

    def reload(self) -> None:
        """Load the amendment that a command has stored. Raises NodeError."""
        self._feed(Amended(trio.current_time(), self._store.newest()))

    @AMENDMENTS.handler
    async def _answer(self, incoming: Incoming, message: Message) -> None:
        self._feed(Received(trio.current_time(), incoming.peer, message))

    def _feed(self, event: Event) -> None:
        for effect in self._core.handle(event):
            self._perform(effect)

    def _perform(self, effect: Effect) -> None:
        machine = self._machine
        nursery = self._nursery
        match effect:
            case Send(peer, message):
                if nursery is not None and (peer, message) not in self._sending:
                    self._sending.add((peer, message))
                    nursery.start_soon(self._send, peer, message)
            case Blame(peer, reason):
                machine.guard.fault(peer, RemoteProtocolError(reason, peer))
            case Adopt(chain):
                self._adopt(chain)
            case Prepare(chain):
                self._preparing.cancel()
                self._preparing = trio.CancelScope()
                if nursery is not None:
                    nursery.start_soon(self._prepare, chain, self._preparing)
            case Enter(chain):
                self._next = chain
                self._participation.checkpoints.results.store_small(
                    "the next phase", self._schedule_next
                )
                if nursery is not None and not machine.pausing.embedded:
                    nursery.start_soon(self._enter, nursery)
            case _:
                assert_never(effect)

    async def _enter(self, nursery: trio.Nursery) -> None:
        """Enter the scheduled phase, in this process if that is possible."""
        participation = self._participation
        lifecycle = self._machine.lifecycle
        async with self._entering:
            chain = self._next
            if (
                chain.rank.phase_digest == self._active.rank.phase_digest
                or not lifecycle.takes_work
            ):
                return
            try:
                activate = partial(self._activate, chain)
                is_minor = chain.only_reschedules(self._active)
                if is_minor and await switching.switch(participation, chain, activate):
                    self._active = chain
            finally:  # also if this service fails: the node may have stopped training
                if self._active is not chain and lifecycle.takes_work:
                    lifecycle.drain_to_restart(
                        "to apply an amendment", self._machine.config.drain_s
                    )
        if self._active is chain:
            watch_beginning(participation, nursery)
            nursery.start_soon(self._files.offer, chain)
            await switching.await_training(participation)

    def _activate(self, chain: Chain) -> None:
        """Raises NodeError."""
        if self._next is not chain:
            raise NodeError("a further amendment has arrived, so the node restarts")
        self._store.enter_scheduled()

    def _adopt(self, chain: Chain) -> None:
        last = chain.entries[-1]
        log.info(
            "amendment received: number=%d summary=%a",
            last.number,
            last.summary,
            extra=DISPLAY,
        )
        self._participation.allowlist.access = chain.access
        self._participation.checkpoints.results.store_small("an amendment", self._keep_newest)

    def _keep_newest(self) -> None:
        """A command may have stored a later chain. Raises NodeError."""
        if self._store.newest().rank < self._core.chain.rank:
            self._store.keep(self._core.chain)

    def _schedule_next(self) -> None:
        self._store.schedule(self._next)

    async def _prepare(self, chain: Chain, scope: trio.CancelScope) -> None:
        with scope:
            await self._files.offer_pending(chain)  # members need them while this node is paused
            await self._machine.pausing.may_train.wait()
            await self._files.prepare(chain)
            self._feed(Prepared(trio.current_time(), chain))

    async def _send(self, peer: PeerID, message: Message) -> None:
        try:
            with suppress(*CALL_FAILURES):  # the core repeats its announcements
                timeout_s = _LOOK_S if message.refused else None
                await AMENDMENTS.ask(self._caller, peer, message, timeout_s=timeout_s)
            if message.refused:
                await trio.sleep(_LOOK_S)  # in which it may show a newer chain
                if self._participation.allowlist.refuses(peer):
                    await self._host.disconnect(peer)  # ends the streams that are open already
        finally:
            self._sending.discard((peer, message))


async def follow_amendments(participation: Participation) -> None:
    """Run the service once the run is known, if it has an owner key."""
    await participation.joining.run_known.wait()
    if participation.run.security.owner_key:
        await participation.machine.services.keep_running(Amendments(participation))

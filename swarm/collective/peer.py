"""One round of DiLoCo (arXiv:2311.08105, algorithm 1), from the local steps to the outer step.

The pure core in `protocols.collective` decides when each stage happens, and this file executes it
from top to bottom. `assembly` chooses the parts that vary between runs: the replica (local model,
inner loop and outer method), the workload and the defence.
"""

from __future__ import annotations

import functools
import logging
from dataclasses import replace
from typing import Final, assert_never

import trio
from torch import Tensor

from murmura.protocols.collective import claims, events, messages
from murmura.protocols.collective.collective import Collective
from murmura.protocols.collective.lineage import is_compared
from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.policies import Planning
from murmura.protocols.core import Blame, Left, LookForContacts, Send, Trained
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.learning.validation import Validation
from murmura.protocols.wire.ports import NotServedError, PeerUnreachableError
from murmura.swarm.collective.defences.base import Defence, MeanRejectedError, Submission
from murmura.swarm.collective.defences.screening import VOTES_SERVICE
from murmura.swarm.collective.hooks import CollectiveHooks
from murmura.swarm.collective.lineage import LINEAGE_SERVICE
from murmura.swarm.collective.offering import Offering
from murmura.swarm.collective.replica import OUTER
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.collective.replica.rounds import Mean, Round
from murmura.swarm.collective.rpcs import COLLECTIVE, COLLECTIVE_SERVICE
from murmura.swarm.collective.speeds import SEATS, Speeds
from murmura.swarm.collective.state_sync import StateSync
from murmura.swarm.collective.workloads.base import Workload
from murmura.swarm.collective.workloads.planned import PlannedWorkload
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.averaging.all_reduce import Averaged, Averager, RoundAbortedError
from murmura.swarm.runtime.averaging.codecs import BlockCodec
from murmura.swarm.runtime.averaging.rpcs import AVERAGING_SERVICE
from murmura.swarm.runtime.calls import CALL_FAILURES, Answer, Incoming
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.whole_model.peer import RunBatch, WholeModelPeer

log = logging.getLogger(__name__)


_STATUS_S: Final = 8.0
_MISSED_ALONE: Final = 2
"""Rounds missed in a row after which members that cannot be reached are not waited for."""
_COUNTED: Final = (COLLECTIVE_SERVICE, AVERAGING_SERVICE, VOTES_SERVICE, LINEAGE_SERVICE)


class CollectivePeer(WholeModelPeer[events.CollectiveEvent, events.CollectiveEffect]):
    """Feeds events to the workload's core, and executes the core's effects."""

    SERVICE = COLLECTIVE.name
    encode = staticmethod(COLLECTIVE.request.encode)
    decode_untrusted = staticmethod(COLLECTIVE.request.decode_untrusted)
    core: Collective[Planning]
    _hooks: CollectiveHooks

    def __init__(
        self,
        context: RunContext,
        resources: Resources,
        hooks: CollectiveHooks,
        *,
        replica: Replica,
        workload: Workload,
        defence: Defence,
        averager: Averager,
        has_data: bool,
        run_batch: RunBatch | None,
    ) -> None:
        super().__init__(context, resources, hooks, run_batch=run_batch)
        self.replica = replica
        self.workload = workload
        self.defence = defence
        self.averager = averager
        self.core = workload.core
        self.divergence = self.core.state.divergence
        self._is_update_rejected = False
        self.sync = StateSync(
            context,
            resources,
            replica,
            self.core,
            hooks,
            feed=self._driver.feed,
            defence=lambda: self.defence,
        )
        self.speeds = Speeds(context, resources, replica, workload, self._start)
        self.offering = None
        if isinstance(workload, PlannedWorkload) and replica.spec.spares:
            self.offering = Offering(context, resources.caller, workload.core, self.speeds)
        self._rounds = [Round() for _ in replica.histories]
        for fragment in list(replica.maybe_submitted):
            _, self._rounds[fragment].proposal = replica.maybe_submitted.pop(fragment)
        self._has_data = has_data
        self._finished = False
        self._preparing = trio.CancelScope()
        self._found: tuple[PeerID, ...] = ()
        self.last_group: tuple[PeerID, ...] = ()
        self.payload_bytes = 0
        """Encoded values sent and received in finished rounds, without protocol messages."""
        defence.open(averager, self._start, lambda: self.contacts_found(self._found))

    def _perform(self, effect: events.CollectiveEffect) -> None:
        match effect:
            case events.PrepareSamples():
                self._preparing.cancel()
                self._preparing = trio.CancelScope()
                self._start(self._prepare, effect, self._preparing)
            case events.TrainStep():
                self._start(self._train, effect)
            case events.BeginRound(fragment):
                self._rounds[fragment].averaging = scope = trio.CancelScope()
                self._start(self._run_round, effect, scope)
            case events.CancelRound(fragment):
                self._rounds[fragment].averaging.cancel()
            case events.ApplyMean():
                self._start(self._apply, effect)
            case events.DropMean(fragment):
                self._rounds[fragment].mean = None
            case events.AskStatus(peer):
                self._start(self._ask_status, peer)
            case events.AskSpeed():
                self._start(self._ask_speed, effect)
            case events.FetchState():
                self._start(self._fetch, effect)
            case events.AdoptState(fragment, counted):
                self._start(self._adopt, fragment, counted)
            case events.TakeOuter(fragment):
                self._start(self._take_outer, fragment)
            case events.RollBack():
                self._start(self._roll_back)
            case events.Stopped():
                self._hooks.stopped()
            case Send() | Blame() | LookForContacts() | Left():
                self._perform_common(effect)
            case _:
                assert_never(effect)

    # --- 1. local steps ---

    async def _prepare(self, wanted: events.PrepareSamples, scope: trio.CancelScope) -> None:
        if wanted.positions and not scope.cancel_called:
            with scope:
                await self.workload.await_data(wanted)
                self._driver.feed(events.SamplesPrepared(trio.current_time(), wanted.positions))

    async def _train(self, wanted: events.TrainStep) -> None:
        started_s = trio.current_time()
        trained = await self._run_batch(functools.partial(self.workload.train, wanted))
        ended_s = trio.current_time()
        if trained.cancelled:
            self._driver.feed(Trained(ended_s, finite=True, cancelled=True))
            return
        event = self.workload.stepped(trained, ended_s - started_s)
        self._hooks.trained(trained)
        if self.workload.is_evaluation_due():
            await self._evaluate()
            self.workload.evaluated(trio.current_time() - ended_s)
        if trained.finite:
            await self._hooks.stepped()
        if self.workload.awaits_votes:
            await self.defence.let_finish(0, (ended_s - started_s) / 4)
        self._driver.feed(replace(event, now_s=trio.current_time(), loss=trained.batch_loss))

    # --- 2. propose the outer gradient, 3. average it, and 4. let the defence test the mean ---

    async def _run_round(self, wanted: events.BeginRound, scope: trio.CancelScope) -> None:
        wanted = self.workload.described(wanted)
        replica = self.replica
        fragment = wanted.fragment
        version = wanted.version
        now_s = trio.current_time
        nobody = not self.averager.core.contacts.live(now_s())
        was_alone = self.last_group == (self._context.me,) and not self.workload.drops_absent
        alone = wanted.alone or (
            nobody and (was_alone or self.core.state.missed_in_row >= _MISSED_ALONE)
        )
        try:
            proposal, codec = await self._compute.run_own(
                lambda: (replica.propose(fragment, alone=alone), replica.outer.codec_of(fragment))
            )
        except NonFiniteError:
            self._driver.feed(events.RoundBegun(now_s(), fragment, finite=False))
            return
        self._driver.feed(events.RoundBegun(now_s(), fragment, finite=True))
        try:
            if alone:
                mean = await self._own_mean(wanted, proposal, codec)
            else:
                self._rounds[fragment].proposal = proposal
                mean = await self._group_mean(wanted, proposal, codec, scope)
        except RoundAbortedError as error:
            log.info("round missed: fragment=%d step=%d %s", fragment, version, error)
            error.__traceback__ = None  # its cycle would keep the vector until a collection
            self._driver.feed(events.RoundMissed(now_s(), fragment, version, error.begun))
        except MeanRejectedError as error:
            log.warning("mean rejected: fragment=%d step=%d reason=%s", fragment, version, error)
            ours = self._is_update_rejected = error.ours
            self._driver.feed(events.MeanRejected(now_s(), fragment, version, not ours, ours=ours))
        else:
            self._rounds[fragment].mean = mean
            self.last_group = tuple(mean.weights)
            arrived = events.MeanArrived(
                now_s(), fragment, version, self.last_group, mean.notes, mean.waited_s
            )
            self._driver.feed(arrived)

    async def _group_mean(
        self,
        wanted: events.BeginRound,
        proposal: Tensor,
        codec: BlockCodec | None,
        scope: trio.CancelScope,
    ) -> Mean:
        async def average() -> Averaged:
            """`CancelRound` ends only this part of a round: a mean that has arrived is still tested."""
            if begun := not scope.cancel_called:
                with scope:
                    return await self.averager.average(
                        f"{OUTER}/{wanted.fragment}",
                        wanted.version,
                        proposal,
                        self.defence.weight(wanted.weight),
                        common=wanted.lineage_hash,
                        note=wanted.note,
                        codec=codec,
                    )
            raise RoundAbortedError("it was cancelled", newest=wanted.version, begun=begun)

        samples = self.workload.samples(wanted)
        bound = self.workload.claim_bound(wanted)
        claim_of = functools.partial(claims.weighted, bound, self._hooks.step_weight)
        done = await self.defence.guard(Submission(wanted, proposal, samples, claim_of), average)
        self.payload_bytes += done.bytes_sent + done.bytes_received
        weights = dict(zip(done.group, self.defence.used(done.group, done.weights), strict=True))
        return Mean(
            done.vector,
            weights,
            done.notes,
            done.shards,
            done.chunks,
            len(done.departed),
            done.waited_s,
        )

    async def _own_mean(
        self, wanted: events.BeginRound, proposal: Tensor, codec: BlockCodec | None
    ) -> Mean:
        (weight,) = self.defence.used([self._context.me], [wanted.weight])
        mean = Mean(proposal, {self._context.me: weight}, (wanted.note,))
        if codec and self.replica.traits.gathers:  # encoding loses nothing, so it can be replayed
            chunk = await self._codec.run_own(codec.encode, proposal)
            return replace(mean, shards=(slice(0, len(proposal)),), chunks=(chunk,))
        replay = self.sync.replay
        if replay and not codec and replay.is_expected(wanted.fragment):
            return await replay.encoded(mean)
        return mean

    # --- 5. the outer step ---

    async def _apply(self, wanted: events.ApplyMean) -> None:
        fragment = wanted.fragment
        record = self._rounds[wanted.fragment]
        mean = record.mean
        record.mean = None
        record.proposal = None
        assert mean is not None
        check = wanted.check and await self.workload.feasible(wanted.check)
        wins = await self.defence.spot_check(check, mean.vector) if check else ()
        members = tuple(map(member_name, mean.weights))
        before = self.replica.histories[fragment]
        history = History(wanted.version, wanted.hashes, members, wanted.plan)
        step = functools.partial(
            self.replica.apply,
            fragment,
            mean.vector,
            history,
            overlapped=wanted.overlapped,
            rates=wanted.rates,
            last=wanted.version >= self._context.run.training.steps,
        )
        try:
            await self.sync.change(step)
        except NonFiniteError:
            log.warning("mean discarded: the outer step would not be finite")
            self._driver.feed(events.MeanApplied(trio.current_time(), fragment, finite=False))
            return
        if self.sync.replay and mean.chunks:
            self.sync.replay.record(fragment, before, wanted.rates, mean)
        if fragment == 0:
            self._context.contributions.accept(wanted.version, self.workload.accepted_samples(mean))
        del mean, step  # the next local step need not share the memory with the mean
        self._driver.feed(events.MeanApplied(trio.current_time(), fragment, finite=True, wins=wins))
        if fragment == 0:
            self.defence.advanced()
        await self._hooks.averaged()
        if self.sync.replay:
            await self.sync.replay.trim(fragment)
        if len(members) > 1 and is_compared(history.hashes[0]):
            await self.sync.compare_bits(fragment)

    # --- 6. the end of the run ---

    async def _finish(self) -> None:
        state = self.replica.base
        if self._has_data and self._context.run.evaluates_result:
            await self._evaluate()
        await self.sync.complete_best(has_data=self._has_data)
        await self._hooks.finished()
        self.sync.final_state = state
        for fragment in range(len(self._rounds)):
            await self.sync.compare_bits(fragment)

    async def _evaluate(self) -> None:
        if evaluation := await self._compute.run_own(self.replica.evaluate, self._retain):
            self._hooks.evaluated(evaluation)

    def _retain(self, version: int, loss: float, parameters: Tensor) -> None:
        # The version is 0 until the first round, and passes the end if the last round is retried.
        run = self._context.run
        step = min(max(version, run.first_step), run.training.steps)
        self._hooks.retain(Validation(step, loss), parameters)

    # --- recovery from a missed round, or from divergence ---

    async def _ask_status(self, peer: PeerID) -> None:
        request = messages.StatusWanted()
        shape = messages.PeerStatus
        try:
            status = await self._ask(peer, request, shape, deadline_s=_STATUS_S)
        except CALL_FAILURES as error:
            log.info("status request failed: peer=%s reason=%s", peer, error)
            is_loading = isinstance(error, NotServedError)
            is_gone = isinstance(error, PeerUnreachableError) and not is_loading
            if is_gone and not self.workload.drops_absent:
                self.averager.lost(peer)
            self._driver.feed(events.StatusFailed(trio.current_time(), peer, is_loading))
            return
        stance = await self.sync.lineage.stance_of(peer, status)
        is_first = await self.sync.lineage.has_finished_first(peer, status)
        self._driver.feed(
            events.StatusAnswered(trio.current_time(), peer, status, stance, is_first)
        )

    async def _fetch(self, wanted: events.FetchState) -> None:
        if self.offering is None or await self.offering.may_fetch(wanted):
            self._driver.feed(await self.sync.fetch(wanted))
        else:
            now_s = trio.current_time()
            self._driver.feed(events.StateFailed(now_s, 0, wanted.peer, is_put_off=True))

    async def _adopt(self, fragment: int, counted: bool) -> None:
        record = self._rounds[fragment]
        proposal = None
        if counted:
            proposal = record.proposal
            record.proposal = None
        finite = await self.sync.adopt(fragment, proposal, self.averager)
        self._driver.feed(events.StateAdopted(trio.current_time(), fragment, finite=finite))
        if fragment == 0:
            self.defence.advanced()

    async def _take_outer(self, fragment: int) -> None:
        await self._compute.run_own(self.replica.take_outer, fragment)
        self._driver.feed(events.OuterTaken(trio.current_time(), fragment))

    async def _roll_back(self) -> None:
        await self._compute.run_own(self.replica.roll_back)
        if self._is_update_rejected:  # a noisy gradient near the optimum can fail a check too
            log.info("this node's update was rejected: rolled back to the outer parameters")
        else:
            log.warning("the local model has diverged: rolled back to the outer parameters")
        self._is_update_rejected = False
        self._driver.feed(events.RolledBack(trio.current_time()))

    # --- the core, the members and the mode ---

    async def _open(self, nursery: trio.Nursery) -> None:
        await nursery.start(self.averager.run)
        nursery.start_soon(self.sync.run)

    async def _ask_speed(self, wanted: events.AskSpeed) -> None:
        self._driver.feed(await self.speeds.ask(wanted))

    def _dispatch(self, event: events.CollectiveEvent) -> None:
        super()._dispatch(event)
        self._exclude_from_rounds()
        self.replica.step = self.core.state.step
        self.replica.trained = [fragment.trained for fragment in self.core.state.fragments]
        self.sync.observe(event)
        self.speeds.observe(event)
        if self.core.finished and not self._finished:
            self._start(self._finish)
        self._finished = self.core.finished
        self.workload.observe(event)

    def wire(self) -> dict[str, Endpoint]:
        """Return the services that members call."""
        own = COLLECTIVE.serve(self.answer) | SEATS.serve(self.speeds.answer)
        own |= self.offering.wire() if self.offering else {}
        return {**own, **self.averager.wire(), **self.sync.wire(), **self.defence.wire()}

    @COLLECTIVE.handler
    async def answer(
        self, incoming: Incoming, message: messages.Message
    ) -> messages.PeerStatus | Answer:
        """Handle one request or one-way message of the service `collective`."""
        if isinstance(message, messages.StatusWanted):
            return self.core.status
        if isinstance(message, messages.PeerStatus):
            raise RemoteProtocolError("a PeerStatus is not a request")
        is_suspended = incoming.peer in self.defence.suspended
        return Answer() if is_suspended else self._heard(incoming, message)

    def contacts_found(self, peers: tuple[PeerID, ...]) -> None:
        self._found = peers
        self.defence.found(peers)
        self._exclude_from_rounds()
        self.averager.found(peers)
        super().contacts_found(tuple(peer for peer in peers if peer not in self.defence.suspended))

    def _exclude_from_rounds(self) -> None:
        self.averager.core.contacts.ignore(
            self.defence.suspended.union(self.core.state.progress.apart)
        )

    def _counts_on(self, peer: PeerID) -> bool:
        return peer in self.core.state.contacts

    def stop(self) -> None:
        """Stop training and join one last round. `hooks.stopped` is called afterwards."""
        self._driver.feed(events.StopWanted(trio.current_time()))

    @property
    def finished(self) -> bool:
        """Whether the final model has been averaged, evaluated and saved."""
        return self.core.finished and self.sync.final_state == self.replica.base

    @property
    def bytes_exchanged(self) -> int:
        """Bytes sent and received in this peer's own calls for averaging, status and votes."""
        services = self._caller.statistics().services
        counted = [services[name] for name in _COUNTED if name in services]
        return sum(traffic.bytes_sent + traffic.bytes_received for traffic in counted)

"""The shell of a collective peer: it feeds events to the core and executes the core's effects.

Collective --effects--> compute thread (inner steps, outer gradients, outer steps)
           --effects--> the averager (one all-reduce for each fragment that is due)
           --effects--> members (their status and outer state)
"""

from __future__ import annotations

import functools
import logging
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, assert_never

import trio
from torch import Tensor

from murmura.protocols.averaging.messages import Member
from murmura.protocols.collective import claims
from murmura.protocols.collective.collective import Collective
from murmura.protocols.collective.events import (
    AdoptState,
    ApplyMean,
    AskStatus,
    BeginRound,
    CancelRound,
    CollectiveEffect,
    CollectiveEvent,
    DropMean,
    FetchState,
    MeanApplied,
    MeanArrived,
    MeanRejected,
    OuterTaken,
    RollBack,
    RolledBack,
    RoundBegun,
    RoundMissed,
    StateAdopted,
    StatusAnswered,
    StatusFailed,
    Stopped,
    StopWanted,
    TakeOuter,
    TrainStep,
)
from murmura.protocols.collective.fragments import Schedule
from murmura.protocols.collective.lineage import is_compared
from murmura.protocols.collective.messages import (
    Joining,
    Leaving,
    Overtaken,
    PeerStatus,
    RoundBegins,
    StatusWanted,
    decode_message_untrusted,
    encode_message,
)
from murmura.protocols.collective.plan import report_of
from murmura.protocols.core import (
    Blame,
    Left,
    LookForContacts,
    Send,
    Trained,
)
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.run import ScriptDataSpec
from murmura.protocols.state_calls import STATE_SERVICE
from murmura.protocols.validation import Validation
from murmura.swarm.averaging.all_reduce import Averaged, Averager, RoundAbortedError
from murmura.swarm.averaging.codecs import BlockCodec
from murmura.swarm.averaging.encoded import Vector
from murmura.swarm.averaging.exchange import AVERAGING_SERVICE, Chunk
from murmura.swarm.calls import CALL_FAILURES, Answer, Incoming
from murmura.swarm.calls.endpoints import SHORT, Endpoint
from murmura.swarm.collective.fetching import Fetcher
from murmura.swarm.collective.holder import History, Holder, member_name
from murmura.swarm.collective.info import OUTER
from murmura.swarm.collective.lineage import LINEAGE_SERVICE, Lineage
from murmura.swarm.collective.replay import REPLAY_SERVICE, Replay, can_replay
from murmura.swarm.collective.screening import VOTES_SERVICE, MeanRejectedError, Screening
from murmura.swarm.hosting.errors import NonFiniteError
from murmura.swarm.learner.learner import TrainedBatch
from murmura.swarm.learner.task import Evaluation
from murmura.swarm.mode import RunContext
from murmura.swarm.resources import Resources
from murmura.swarm.state.part import Part
from murmura.swarm.state.transfer import Snapshots
from murmura.swarm.whole_model.peer import Hooks, WholeModelPeer

log = logging.getLogger(__name__)

COLLECTIVE_SERVICE: Final = "collective"
_STATUS_S: Final = 8.0
_MISSED_ALONE: Final = 2
"""Rounds missed in a row after which members that cannot be reached are not waited for."""
_COUNTED: Final = (COLLECTIVE_SERVICE, AVERAGING_SERVICE, VOTES_SERVICE, LINEAGE_SERVICE)


async def _do_nothing(_: object) -> None:
    await trio.lowlevel.checkpoint()


@dataclass(slots=True, kw_only=True)
class CollectiveHooks(Hooks):
    """Callbacks to the mode that runs the peer."""

    trained: Callable[[TrainedBatch], None]
    stepped: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    """Called between local steps. May wait, but only for the compute thread."""
    averaged: Callable[[], Awaitable[None]]
    """Called when the outer state has changed. May wait, but only for the compute thread."""
    finished: Callable[[], Awaitable[None]]
    """Called when the outer state is the run's final model. May wait."""
    stopped: Callable[[], None] = lambda: None
    abandons: Callable[[int], Awaitable[None]] = _do_nothing
    """Called before another lineage is adopted, with the last step that both share. May wait."""
    adopted: Callable[[bool], Awaitable[None]] = _do_nothing
    """Called after an adoption, with whether we have had another state of its version. May wait."""


class CollectivePeer(WholeModelPeer[CollectiveEvent, CollectiveEffect]):
    """The shell of `protocols.collective.collective`.

    Args:
      kept: resume from the holder's state, instead of the initial parameters.
    """

    SERVICE = COLLECTIVE_SERVICE
    encode = staticmethod(encode_message)
    decode_untrusted = staticmethod(decode_message_untrusted)
    core: Collective
    _hooks: CollectiveHooks

    def __init__(
        self,
        context: RunContext,
        resources: Resources,
        holder: Holder,
        averager: Averager,
        *,
        founds: bool,
        kept: bool,
        hooks: CollectiveHooks,
        run_batch: Callable[[Callable[[], Any]], Awaitable[Any]] | None = None,
        has_data: bool = True,
    ) -> None:
        super().__init__(context, resources, hooks, run_batch=run_batch)
        self._holder = holder
        self._has_data = has_data
        self._averager = averager
        run = context.run
        self._evaluated_at = holder.step
        self._finished = False
        self._final_state: bytes | None = None
        """The lineage hashes of the state that was evaluated and saved as the run's result."""
        screens = has_data and not run.security.verify
        computes_loss = screens and not isinstance(run.data, ScriptDataSpec)
        self.core = self._new_core(
            rng=random.Random(context.rng.getrandbits(64)),
            founds=founds,
            kept=kept,
            verified=run.security.verify or holder.spec.is_zeroth_order,
            halts=run_batch is None,
            has_data=has_data,
            is_known=holder.is_used,
            is_member=self._is_member if computes_loss else None,
            step=holder.step,
            fragments=holder.kept(),
        )
        self.divergence = self.core.divergence
        self._means: dict[int, Vector] = {}
        """By fragment: means that have arrived and are not applied yet."""
        self._groups: dict[int, tuple[bytes, ...]] = {}
        """The members whose outer gradients are in those means."""
        self._weights: dict[PeerID, float] = {}
        """The members' weights in the newest mean of fragment 0. All fragments cover the same
        steps.
        """
        self._submitted = {index: vector for index, (_, vector) in holder.maybe_submitted.items()}
        """By fragment: our proposal in the current round, or in the last one if it was missed."""
        holder.maybe_submitted = {}
        self._rounds: dict[tuple[int, int], trio.CancelScope] = {}
        """Rounds in flight, by fragment and version."""
        self._outer_lock = trio.Lock()
        """Held while the outer state changes or is copied. Local steps do not need it."""
        self._snapshots = self._new_snapshots()
        self.last_group: tuple[PeerID, ...] = ()
        self.replay = Replay(resources, holder, run.training.steps) if can_replay(holder) else None
        self._lineage = Lineage(
            context, resources, holder, self.core,
            feed=self._driver.feed, suspended=lambda: self._suspended,
        )  # fmt: skip
        self._fetcher = Fetcher(
            context, resources, holder,
            lineage=self._lineage, replay=self.replay, outer_lock=self._outer_lock,
        )  # fmt: skip
        self._parted_at: int | None = None
        """Of the lineage that is being left, until the core has the adopted state."""
        self.repairs = 0
        self._codecs: dict[int, BlockCodec | None] = {}
        """By fragment: the outer method's codec in the current round."""
        self._past: dict[int, tuple[tuple[slice, ...], tuple[Chunk, ...]]] = {}
        """By fragment: the shards and chunks of a mean, to keep for replay once it is applied."""
        self.payload_bytes = 0
        """Encoded values sent and received in finished rounds, without protocol messages."""
        self._found: tuple[PeerID, ...] = ()
        self.screening: Screening | None = None
        """None in a verified run, whose members recompute each other's work instead."""
        if screens:
            self.screening = Screening(
                context, resources, holder, averager,
                start=self._start, changed=lambda: self.contacts_found(self._found),
            )  # fmt: skip

    def _new_core(self, **options: Any) -> Collective:
        spec, steps = self._holder.spec, self._context.run.training.steps
        schedule = Schedule(len(self._holder.fragments), spec.local_steps, steps)
        return Collective(self._context.me, spec, schedule, **options)

    def _new_snapshots(self) -> Snapshots:
        parts = len(self._holder.fragments)
        return Snapshots(
            self._part,
            self._compute,
            self._codec,
            asked_max=parts,
            folder=self._context.folder,
            state_lock=self._outer_lock,
        )

    async def _open(self, nursery: trio.Nursery) -> None:
        await nursery.start(self._averager.run)
        nursery.start_soon(self._lineage.run)

    def _is_member(self, peer: PeerID) -> bool:
        return self._holder.ancestry.until(member_name(peer)) is not None

    def _counts_on(self, peer: PeerID) -> bool:
        return peer in self.core.contacts

    def wire(self) -> dict[str, Endpoint]:
        """Return the services that members call."""
        answers = {
            COLLECTIVE_SERVICE: self.answer,
            STATE_SERVICE: self._answer_state,
            LINEAGE_SERVICE: self._lineage.answer,
            VOTES_SERVICE: self.screening.answer if self.screening else None,
            REPLAY_SERVICE: self.replay.answer if self.replay else None,
        }
        own = {
            name: Endpoint(answer, lambda _: SHORT) for name, answer in answers.items() if answer
        }
        return {**self._averager.wire(), **own}

    def contacts_found(self, peers: tuple[PeerID, ...]) -> None:
        """Update the run's members, as listed in the DHT."""
        self._found, suspended = peers, self._suspended
        if self.screening:
            self.screening.trust.found(peers)
        self._exclude_from_rounds()
        self._averager.found(peers)
        super().contacts_found(tuple(peer for peer in peers if peer not in suspended))

    def _exclude_from_rounds(self) -> None:
        self._averager.core.contacts.ignore(self._suspended.union(self.core.progress.apart))

    @property
    def _suspended(self) -> frozenset[PeerID]:
        return self.screening.suspended if self.screening else frozenset()

    def stop(self) -> None:
        """Stop training and join one last round. `hooks.stopped` is called afterwards."""
        self._driver.feed(StopWanted(trio.current_time()))

    @property
    def finished(self) -> bool:
        """Whether the final model has been averaged, evaluated and saved."""
        return self.core.finished and self._final_state == self._holder.base

    @property
    def bytes_exchanged(self) -> int:
        """Bytes sent and received in this peer's own calls for averaging, status and votes."""
        services = self._caller.statistics().services
        counted = [services[name] for name in _COUNTED if name in services]
        return sum(traffic.bytes_sent + traffic.bytes_received for traffic in counted)

    # --- effects ---

    def _dispatch(self, event: CollectiveEvent) -> None:
        super()._dispatch(event)
        self._exclude_from_rounds()
        self._holder.step = self.core.step
        if isinstance(event, StateAdopted) and self._parted_at is not None:
            step = self._holder.histories[0].version
            self._context.contributions.switch_lineage(parted_at=self._parted_at, step=step)
            self._parted_at = None
        self._holder.trained = [fragment.trained for fragment in self.core.fragments]
        if self.core.finished != self._finished:
            self._finished = self.core.finished
            if self._finished:
                self._start(self._finish)

    def _perform(self, effect: CollectiveEffect) -> None:
        match effect:
            case TrainStep():
                self._start(self._train, effect)
            case BeginRound():
                self._start(self._begin_round, effect)
            case ApplyMean():
                self._start(self._apply, effect)
            case RollBack():
                self._start(self._roll_back)
            case TakeOuter(fragment):
                self._start(self._take_outer, fragment)
            case AdoptState(fragment, counted):
                self._start(self._adopt, fragment, counted)
            case CancelRound(fragment, version):
                self._rounds.setdefault((fragment, version), trio.CancelScope()).cancel()
            case DropMean(fragment):
                self._means.pop(fragment, None)
                self._groups.pop(fragment, None)
            case AskStatus(peer):
                self._start(self._ask_status, peer)
            case FetchState():
                self._start(self._fetch, effect)
            case Send() | Blame() | LookForContacts() | Left():
                self._perform_common(effect)
            case Stopped():
                self._hooks.stopped()
            case _:
                assert_never(effect)

    # --- work on the model, one job at a time ---

    async def _train(self, wanted: TrainStep) -> None:
        trained, evaluation = await self._run_batch(
            functools.partial(self._train_and_evaluate, wanted.step)
        )
        self._hooks.trained(trained)
        if trained.finite:
            await self._hooks.stepped()
        if evaluation is not None:
            self._hooks.evaluated(evaluation)
        self._driver.feed(Trained(trio.current_time(), trained.finite))

    def _train_and_evaluate(self, step: int) -> tuple[TrainedBatch, Evaluation | None]:
        """Take one local step, and evaluate if that is due. Runs on the compute thread."""
        started_s = time.perf_counter()
        trained = self._holder.train(step)
        self._holder.training_seconds += time.perf_counter() - started_s
        return trained, self._holder.evaluate(self._retain) if self._is_evaluation_due() else None

    def _retain(self, version: int, loss: float, parameters: Tensor) -> None:
        # The version is 0 until the first round, and passes the end if the last round is retried.
        run = self._context.run
        step = min(max(version, run.first_step), run.training.steps)
        self._hooks.retain(Validation(step, loss), parameters)

    def _is_evaluation_due(self) -> bool:
        """Tell whether a multiple of `evaluate_every` has been reached, or jumped over."""
        every, step = self._evaluate_every, self._holder.learner.trained
        due = bool(every) and step // every > self._evaluated_at // every
        if due:
            self._evaluated_at = step
        return due

    async def _finish(self) -> None:
        """Evaluate and save the run's result."""
        state = self._holder.base
        if self._has_data and self._context.run.evaluates_result:
            self._hooks.evaluated(await self._compute.run_own(self._holder.evaluate, self._retain))
        await self._hooks.finished()
        self._final_state = state
        for fragment in range(len(self._holder.fragments)):
            await self._compare_bits(fragment)

    async def _begin_round(self, wanted: BeginRound) -> None:
        fragment, now_s = wanted.fragment, trio.current_time
        nobody = not self._averager.core.contacts.live(now_s())
        alone = wanted.alone or (nobody and self.core.missed_in_row >= _MISSED_ALONE)
        self._past.pop(fragment, None)
        holder = self._holder
        try:
            vector, codec = await self._compute.run_own(
                lambda: (holder.propose(fragment, alone=alone), holder.outer.codec_of(fragment))
            )
        except NonFiniteError:
            self._rounds.pop((fragment, wanted.version), None)
            self._driver.feed(RoundBegun(now_s(), fragment, finite=False))
            return
        self._driver.feed(RoundBegun(now_s(), fragment, finite=True))
        if alone:
            if codec and holder.spec.is_zeroth_order:  # encoding its proposals loses nothing
                chunk = await self._codec.run_own(codec.encode, vector)
                self._past[fragment] = (slice(0, len(vector)),), (chunk,)
            self._rounds.pop((fragment, wanted.version), None)  # it cannot be cancelled
            self._arrived(wanted, vector, (self._context.me,), (wanted.note,), (wanted.weight,))
            return
        self._submitted[fragment], self._codecs[fragment] = vector, codec
        result = await self._averaged(wanted, vector)
        if isinstance(result, RoundMissed):
            self._driver.feed(result)
        else:
            if self.replay:
                self._past[fragment] = result.shards, result.chunks
            self.payload_bytes += result.bytes_sent + result.bytes_received
            self._arrived(wanted, result.vector, result.group, result.notes, result.weights)

    async def _averaged(self, wanted: BeginRound, vector: Tensor) -> Averaged | RoundMissed:
        """Average with others, unless the round fails, is cancelled or has its mean rejected."""
        place = wanted.fragment, wanted.version
        average = functools.partial(self._average, wanted, vector)
        samples = self.core.fragments[wanted.fragment].submitted * self._context.run.training.batch
        try:
            # The tests need a dense mean. Slopes are bounded by their normalization instead.
            if self.screening is None or self._holder.spec.is_zeroth_order:
                return await average()
            return await self.screening.screened(
                wanted, vector, average,
                samples=report_of(wanted.note).samples if wanted.note else samples,
                claim_of=self._claims(wanted),
            )  # fmt: skip
        except RoundAbortedError as error:
            log.info("round missed: fragment=%d step=%d %s", *place, error)
            error.__traceback__ = None  # its cycle would keep the vector until a collection
            return RoundMissed(trio.current_time(), *place, error.begun)
        except MeanRejectedError as error:
            log.warning("mean rejected: fragment=%d step=%d reason=%s", *place, error)
            return MeanRejected(trio.current_time(), *place, not error.ours, ours=error.ours)
        finally:
            self._rounds.pop(place, None)

    async def _average(self, wanted: BeginRound, vector: Tensor) -> Averaged:
        """`CancelRound` ends only this part of a round: a mean that has arrived is still tested."""
        scope = self._rounds.setdefault((wanted.fragment, wanted.version), trio.CancelScope())
        if begun := not scope.cancel_called:
            with scope:
                return await self._averager.average(
                    f"{OUTER}/{wanted.fragment}", wanted.version, vector,
                    self._holder.weight(wanted.weight), common=wanted.line, note=wanted.note,
                    codec=self._codecs[wanted.fragment],
                )  # fmt: skip
        raise RoundAbortedError("it was cancelled", newest=wanted.version, begun=begun)

    def _claims(self, wanted: BeginRound) -> Callable[[Member], claims.Claim]:
        return functools.partial(claims.by_steps, self._steps_in(wanted))

    def _steps_in(self, wanted: BeginRound) -> int:
        since = max(self.core.fragments[wanted.fragment].version, self._context.run.first_step)
        return max(self._holder.spec.local_steps, wanted.version - since)

    def _arrived(
        self,
        wanted: BeginRound,
        mean: Vector,
        group: tuple[PeerID, ...],
        notes: tuple[bytes, ...],
        weights: tuple[float, ...],
    ) -> None:
        if wanted.fragment == 0:
            self._weights = dict(zip(group, self._holder.used(group, weights), strict=True))
        self._means[wanted.fragment] = mean
        self._groups[wanted.fragment] = tuple(map(member_name, group))
        self.last_group = group
        now_s = trio.current_time()
        self._driver.feed(MeanArrived(now_s, wanted.fragment, wanted.version, group, notes))

    async def _apply(self, wanted: ApplyMean) -> None:
        fragment = wanted.fragment
        history = History(wanted.version, wanted.lines, self._groups.pop(fragment), wanted.plan)
        self._submitted.pop(fragment, None)
        mean = self._means.pop(fragment)
        finite = True
        try:
            await self._change_outer(
                functools.partial(
                    self._holder.apply,
                    fragment,
                    mean,
                    history,
                    overlapped=wanted.overlapped,
                    rates=wanted.rates,
                    last=wanted.version >= self._context.run.training.steps,
                )
            )
        except NonFiniteError:
            log.warning("mean discarded: the outer step would not be finite")
            finite = False
        del mean  # the next step need not share the memory with it
        if finite and self.replay and fragment in self._past:
            await self.replay.record(fragment, history, wanted.rates, *self._past.pop(fragment))
        if finite and fragment == 0:
            self._context.contributions.accept(wanted.version, self._accepted_samples())
        self._driver.feed(MeanApplied(trio.current_time(), fragment, finite))
        if finite:
            self._advanced(fragment)
            await self._hooks.averaged()
        if finite and len(history.members) > 1 and is_compared(history.lines[0]):
            await self._compare_bits(fragment)

    def _advanced(self, fragment: int) -> None:
        if self.screening and fragment == 0:
            self.screening.advanced()

    def _accepted_samples(self) -> dict[PeerID, float]:
        batch = self._context.run.training.batch
        return {peer: steps * batch for peer, steps in self._weights.items()}

    async def _change_outer(self, change: Callable[[], None]) -> None:
        async with self._outer_lock:
            await self._compute.run_own(change)

    async def _roll_back(self) -> None:
        await self._compute.run_own(self._holder.roll_back)
        log.warning("the local model has diverged: rolled back to the outer parameters")
        self._driver.feed(RolledBack(trio.current_time()))

    async def _take_outer(self, fragment: int) -> None:
        await self._compute.run_own(self._holder.take_outer, fragment)
        self._driver.feed(OuterTaken(trio.current_time(), fragment))

    async def _adopt(self, fragment: int, counted: bool) -> None:
        holder, state = self._holder, self._fetcher.fetched.pop(fragment)
        history, before = state.history, holder.histories[fragment]
        submitted = self._submitted.pop(fragment, None) if counted else None
        ancestry, parted_at = (
            state.joined(holder, self._context.me) if fragment == 0 else (None, None)
        )
        if parted_at is not None:
            await self._hooks.abandons(parted_at)
        try:
            await self._change_outer(
                functools.partial(holder.adopt, fragment, state.tensors, history, counted=submitted)
            )
        except NonFiniteError:
            self._driver.feed(StateAdopted(trio.current_time(), fragment, finite=False))
            self._advanced(fragment)
            return
        holder.ancestry = ancestry or holder.ancestry
        if self.screening and self.screening.trust.is_distrusted:  # the others reject our work
            await self._compute.run_own(holder.take_outer, fragment)
        if self.replay:
            self.replay.adopted(fragment)
        # Another lineage may repeat versions.
        self._snapshots, self._final_state = self._new_snapshots(), None
        self._averager.core.rewind(f"{OUTER}/{fragment}")
        self._lineage.adopted(fragment)
        self.repairs += state.repairs
        await self._hooks.adopted(state.repairs or history.version <= before.version)
        self._parted_at = parted_at
        self._driver.feed(StateAdopted(trio.current_time(), fragment, finite=True))
        self._advanced(fragment)

    async def _compare_bits(self, fragment: int) -> None:
        async with self._outer_lock:
            self._lineage.compare(await self._codec.run_own(self._lineage.checksum, fragment))

    # --- members ---

    async def answer(self, incoming: Incoming) -> Answer:
        """Handle one request or one-way message of the service `collective`."""
        message = decode_message_untrusted(incoming.message)
        match message:
            case StatusWanted():
                return Answer(encode_message(self.core.status))
            case RoundBegins() | Overtaken() | Leaving() | Joining():
                return (
                    Answer() if incoming.peer in self._suspended else self._heard(incoming, message)
                )
            case _:
                raise RemoteProtocolError(f"a {type(message).__name__} is not a request")

    async def _ask_status(self, peer: PeerID) -> None:
        try:
            status = await self._ask(peer, StatusWanted(), PeerStatus, deadline_s=_STATUS_S)
        except CALL_FAILURES as error:
            log.info("status request failed: peer=%s reason=%s", peer, error)
            self._driver.feed(StatusFailed(trio.current_time(), peer))
            return
        stance = await self._lineage.stance_of(peer, status)
        self._driver.feed(StatusAnswered(trio.current_time(), peer, status, stance))

    async def _answer_state(self, incoming: Incoming) -> Answer:
        return await self._snapshots.answer(incoming)

    def _part(self, name: str) -> Part | None:
        """Return a fragment's outer state, as members fetch it."""
        where, _, index = name.partition("/")
        known = where == OUTER and index.isascii() and index.isdigit() and len(index) < 4
        if not known or int(index) >= len(self._holder.fragments) or not self.core.ready:
            return None
        fragment = int(index)
        return Part(
            name,
            self._holder.histories[fragment].version,
            functools.partial(self._holder.state, fragment),
            load=lambda tensors: None,
            live=functools.partial(self._holder.state, fragment, copy=False),
        )

    async def _fetch(self, wanted: FetchState) -> None:
        is_new = not (self.core.ready or self._holder.version)
        self._driver.feed(await self._fetcher.fetch(wanted, self.screening, is_new=is_new))

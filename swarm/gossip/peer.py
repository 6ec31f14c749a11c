"""I/O shell of a gossip peer: feeds events to the core and performs its effects.

neighbours' pushes --> codec thread (moments) --> Gossip --> compute thread (batches, averages)
                                                         --> pushes to neighbours
"""

from __future__ import annotations

import functools
import itertools
import logging
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, assert_never

import trio
from torch import Tensor

from murmura.protocols.core import Blame, Left, LookForContacts, Send, Trained
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.gossip.catching_up import LEAD_MIN
from murmura.protocols.gossip.events import (
    AdoptModel,
    AnswerPush,
    AskOffer,
    Assignment,
    Averaged,
    AverageModels,
    DropModel,
    FetchFinal,
    FetchModel,
    FinalStored,
    GossipEffect,
    GossipEvent,
    ModelFailed,
    ModelFetched,
    OfferAnswered,
    OfferFailed,
    ProposeModel,
    PushModel,
    RollBack,
    RolledBack,
    SnapshotTaken,
    StoreFinal,
    TakeSnapshot,
    TrainBatch,
)
from murmura.protocols.gossip.gossip import Gossip
from murmura.protocols.gossip.joining import offer_wait_s
from murmura.protocols.gossip.messages import (
    MESSAGES,
    Difference,
    Leaving,
    MemberProgress,
    Message,
    ModelOffer,
    OfferWanted,
    Push,
    ReferenceWanted,
    signed_bytes,
)
from murmura.protocols.ids import PeerID
from murmura.swarm.gossip.arithmetic import Averaging
from murmura.swarm.gossip.differences import DifferenceCodec
from murmura.swarm.gossip.final import FinalModel
from murmura.swarm.gossip.info import MODE, MODEL
from murmura.swarm.gossip.models import Models
from murmura.swarm.gossip.models import Received as ReceivedModel
from murmura.swarm.gossip.receiving import Receiver
from murmura.swarm.gossip.sending import Sender
from murmura.swarm.gossip.steps import Steps
from murmura.swarm.gossip.team_status import Credits, team_warnings
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.calls import CALL_FAILURES, Answer, Incoming
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.abandoned import Abandoned
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.runtime.state.rpcs import STATE
from murmura.swarm.runtime.state.snapshot import Snapshot, expected_specs
from murmura.swarm.runtime.state.transfer import Fetch, FetchError, Snapshots, run_sized
from murmura.swarm.training.learner.model import TrainedBatch
from murmura.swarm.training.learner.task import Evaluation
from murmura.swarm.whole_model.peer import Hooks, RunBatch, WholeModelPeer

log = logging.getLogger(__name__)

GOSSIP_SERVICE: Final = "gossip"
GOSSIP: Final = Rpc(GOSSIP_SERVICE, MESSAGES, MESSAGES)


@dataclass(slots=True, kw_only=True)
class GossipHooks(Hooks):
    """Callbacks from the peer to its mode."""

    trained: Callable[[TrainedBatch, Evaluation | None], None]
    averaged: Callable[[Averaging], None]
    rolled_back: Callable[[], None]
    stepped: Callable[[], Awaitable[None]]
    """Called after each batch, and while one lacks data. May wait only for the compute thread."""
    own_part: Callable[[], Part] | None = None
    """Returns the model to checkpoint before a stale model dilutes it. None disables this."""


class GossipPeer(WholeModelPeer[GossipEvent, GossipEffect]):
    """I/O shell of `protocols.gossip.gossip`. See `Gossip` for the arguments that they share."""

    SERVICE = GOSSIP.name
    encode = staticmethod(GOSSIP.request.encode)
    decode_untrusted = staticmethod(GOSSIP.request.decode_untrusted)
    core: Gossip
    _hooks: GossipHooks

    def __init__(
        self,
        context: RunContext,
        resources: Resources,
        models: Models,
        *,
        epoch: int,
        founds: bool,
        joins: bool = False,
        averages: int = 0,
        hooks: GossipHooks,
        run_batch: RunBatch | None = None,
        has_data: bool = True,
        confirmed: bool = False,
    ) -> None:
        super().__init__(context, resources, hooks, run_batch=run_batch)
        self._models = models
        self._has_data = has_data
        run = context.run
        self.core = Gossip(
            context.me,
            models.spec,
            models.layout,
            seed=run.seed,
            epoch=epoch,
            rng=random.Random(context.rng.getrandbits(64)),
            steps=run.training.steps,
            founds=founds,
            trained=models.learner.trained,
            joins=joins or (context.has_begun() and models.learner.trained == run.first_step),
            averages=averages,
            halts=models.learner.halts,
            has_data=has_data,
            waits=True,
            has_begun=context.has_begun,
            batch=run.training.batch,
            confirmed=confirmed,
            owner=context.owner_node,
        )
        self.confirmed = confirmed and self.core.finished
        """To be stored with the model, and passed back after a restart."""
        self._steps = Steps(context, models, hooks.retain)
        self._final = FinalModel(context, resources, models, has_data=has_data)
        self._credits: Credits | None = None
        if (team := self.core.team) and team.divided:
            self._credits = Credits(
                context.contributions, team.divided.tally, team.roster, batch=run.training.batch
            )
        self.divergence = self.core.divergence
        self._handles = itertools.count(1)
        differences = DifferenceCodec.of(models.spec, models.table.elements, context.folder)
        self._sender = Sender(
            run,
            models,
            self.core.neighbourhood,
            resources.codec,
            differences=differences,
            ask=self._ask,
            feed=self._driver.feed,
        )
        self._receiver = Receiver(
            self.core,
            models,
            resources.codec,
            differences=differences,
            handles=self._handles,
            feed=self._driver.feed,
        )
        self.snapshots = Snapshots(
            lambda name: None, resources.compute, resources.codec, kept=self._final.served
        )
        self._offered: Snapshot | None = None
        self._offered_of: tuple[int, int] | None = None
        self._send_job, self._jobs = trio.open_memory_channel[Callable[[], Awaitable[None]]](2)
        """The core requests one job at a time, possibly preceded by the adoption of a model."""
        self.limits = self._receiver.limits
        """Limits of a message to the `gossip` service.

        Any member may send a body as large as a part, because a neighbour may discover us first and
        must not be blamed for it. The node's guard bounds the memory that non-members can use.
        """
        context.guard.allow_body(self.limits.body_bytes_max)
        self._offer_s = offer_wait_s(models.table.elements)
        self._offer_lock = trio.Lock()
        self.snapshots_taken = 0
        self.started_from: PeerID | None = None
        """The neighbour whose model we started from."""
        self.diluted: Abandoned | None = None
        """Our model before the last average with stale ones."""

    @property
    def finished(self) -> bool:
        return self.core.final

    @property
    def waiting_for(self) -> str | None:
        """What a peer that has begun training waits for, if anything."""
        team = self.core.team
        if team is None or team.final:
            return None
        if team.is_over:
            return "the members to agree on the final model"
        if team.work.not_before_s > trio.current_time():
            return "slower members to catch up"
        return None

    async def _open(self, nursery: trio.Nursery) -> None:
        self._start(self._do_jobs)

    def _counts_on(self, peer: PeerID) -> bool:
        return peer in self.core.neighbourhood.current

    def wire(self) -> dict[str, Endpoint]:
        """Return the services `gossip` and `state`."""
        gossip = GOSSIP.serve(self.answer, limits_for=lambda sender: self.limits)
        return gossip | STATE.serve(self.snapshots.answer)

    # --- effects ---

    def _perform(self, effect: GossipEffect) -> None:
        match effect:
            case TrainBatch(assignment):
                self._do_next(self._train, assignment)
            case TakeSnapshot(sequence):
                self._do_next(self._take_snapshot, sequence)
            case AverageModels(_, models):
                received = [(peer, self._models.received.pop(handle)) for peer, handle in models]
                self._do_next(self._average, effect, received)
            case RollBack():
                self._do_next(self._roll_back)
            case AdoptModel(handle, trained):
                adopted = self._models.received.pop(handle)
                self.started_from = adopted.peer
                self._do_next(self._adopt, adopted.vector, trained)
            case PushModel():
                self._start(
                    self._sender.push,
                    effect,
                    self._models.open_part(effect.push.sequence, effect.push.part),
                )
            case AnswerPush():
                self._receiver.answer(effect)
            case DropModel(handle):
                self._models.received.pop(handle, None)
            case AskOffer(peer):
                self._start(self._ask_offer, peer)
            case FetchModel(peer, offer):
                self._start(self._fetch, peer, offer)
            case ProposeModel():
                self._do_next(self._propose, effect)
            case StoreFinal():
                self._do_next(self._store_final, effect)
            case FetchFinal():
                self._start(self._fetch_final, effect)
            case Send() | Blame() | LookForContacts() | Left():
                self._perform_common(effect)
            case _:
                assert_never(effect)

    def _do_next(self, job: Callable[..., Awaitable[None]], *args: Any) -> None:
        """Run one job on the model. Jobs run sequentially, in the core's order."""
        self._send_job.send_nowait(functools.partial(job, *args))

    async def _do_jobs(self) -> None:
        async for job in self._jobs:
            await job()
            del job  # it holds the models that were averaged

    # --- work on the model ---

    async def _train(self, assignment: Assignment | None) -> None:
        save = self._hooks.stepped
        if assignment and not await self._steps.prepare(assignment, self._is_under_way, save):
            self._driver.feed(Trained(trio.current_time(), finite=True, loss=None))
            return
        step = functools.partial(self._steps.train, assignment)
        trained, evaluation = await self._run_batch(step)
        if trained.cancelled:
            self._driver.feed(Trained(trio.current_time(), finite=True, cancelled=True))
            return
        if trained.finite:
            self._credit_step()
            await self._hooks.stepped()
        self._hooks.trained(trained, evaluation)
        self._driver.feed(Trained(trio.current_time(), trained.finite, loss=trained.batch_loss))

    async def evaluate(self, *, writes: bool = False) -> None:
        """Report the present model's validation loss to the mode, with a sample if `writes`."""
        evaluate = functools.partial(self._steps.evaluate, writes=writes)
        if evaluation := await self._compute.run_own(evaluate):
            self._hooks.evaluated(evaluation)

    def _is_under_way(self) -> bool:
        return self.core.team is None or not self.core.team.is_over

    def _credit_step(self) -> None:
        step = self._models.learner.trained
        if self._credits:
            self._credits.record(step)
        else:
            own = {self._context.me: self._context.run.training.batch}
            self._context.contributions.accept(step, own)

    async def _adopt(self, vector: Tensor, trained: int) -> None:
        if evaluation := await self._compute.run_own(self._adopt_and_look, vector, trained):
            self._hooks.evaluated(evaluation)
        if self.core.finished:
            await self._hooks.stepped()  # no further step would save it

    def _adopt_and_look(self, vector: Tensor, trained: int) -> Evaluation | None:
        """On the compute thread."""
        self._models.adopt(vector, trained)
        can_evaluate = self._has_data and self._context.run.evaluates_result
        return self._steps.evaluate(writes=True) if can_evaluate else None

    async def _take_snapshot(self, sequence: int) -> None:
        if self.core.team:
            await self._compute.run_own(self._final.measure_update)
        vector = await self._compute.run_own(self._models.copy)
        if vector is not None:
            self._models.keep(sequence, vector)
            self.snapshots_taken += 1
        self._driver.feed(SnapshotTaken(trio.current_time(), sequence, vector is not None))

    async def _keep_if_further(self, part: int, models: list[ReceivedModel]) -> None:
        """Keep a checkpoint before averaging with models that have not caught up with ours."""
        trained = self._models.learner.trained
        is_kept = self.diluted is not None and trained <= self.diluted.step + LEAD_MIN
        if self._hooks.own_part is None or is_kept:
            return
        if await self._compute.run_own(self._models.is_much_worse, part, models):
            lead = trained - min(model.push.trained if model.push else 0 for model in models)
            own = self._hooks.own_part()
            checkpoints = self._context.checkpoints
            self.diluted = await checkpoints.abandon(own, self._compute, steps=max(1, lead))
            log.warning("%s", *self._dilution_warnings)

    @property
    def warnings(self) -> tuple[str, ...]:
        team = self.core.team
        return (*self._dilution_warnings, *(team_warnings(team) if team else ()))

    @property
    def _dilution_warnings(self) -> tuple[str, ...]:
        if self.diluted is None:
            return ()
        item = self.diluted.as_in(self._context.checkpoints.abandoned)
        kept = f"the model from before is in {item.checkpoint}"
        if self._context.run.mode == MODE:
            kept = f"`murmura checkpoints export PATH --abandoned --step {item.step}` writes the model from before"
        return (
            f"at step {item.step:,}, this node averaged with worse models that were {item.steps:,} steps"
            f" behind; {kept if item.checkpoint else 'no checkpoint could be written before'}",
        )

    async def _average(
        self, job: AverageModels, received: list[tuple[PeerID, ReceivedModel]]
    ) -> None:
        part = job.part
        if job.doubtful:
            await self._keep_if_further(part, [m for peer, m in received if peer in job.doubtful])
        done = await self._compute.run_own(
            self._models.average,
            part,
            [model for _, model in received],
            tuple(self.core.neighbourhood.current),
            job.weights,
        )
        self._hooks.averaged(done)
        refused = tuple(received[row][0] for row in done.refused)
        for peer, model in received:
            if done.finite and model.push and peer not in refused and not self._credits:
                self._context.contributions.accept_model(peer, model.push.epoch, model.push.trained)
        self._driver.feed(Averaged(trio.current_time(), part, refused, done.finite))

    async def _roll_back(self) -> None:
        await self._compute.run_own(self._models.roll_back)
        self._hooks.rolled_back()
        learner = self._models.learner
        if self.divergence.halted:
            learner.trained = self.core.status.trained
        elif self.core.finished and not self.core.team:  # so this is the final model
            await self.evaluate()
            await self._hooks.stepped()
        self._driver.feed(RolledBack(trio.current_time()))

    # --- a team's final model ---

    async def _propose(self, job: ProposeModel) -> None:
        self.confirmed = self.confirmed and job.handle is None
        self._driver.feed(await self._final.propose(job))

    async def _fetch_final(self, wanted: FetchFinal) -> None:
        self._driver.feed(await self._final.fetch(wanted, next(self._handles)))

    async def _store_final(self, job: StoreFinal) -> None:
        run = self._context.run
        self._models.learner.trained = run.training.steps
        self.confirmed = job.confirmed
        if self._credits:
            self._credits.record(run.training.steps)
        if job.is_new and self._has_data and run.evaluates_result:
            await self.evaluate(writes=True)
        await self._hooks.stepped()
        log.info("the final model is stored: confirmed=%s", job.confirmed)
        self._driver.feed(FinalStored(trio.current_time(), job.confirmed))

    # --- request handlers ---

    @GOSSIP.handler
    async def answer(self, incoming: Incoming, message: Message) -> Message | Answer:
        """Handle one call or cast to the `gossip` service."""
        match message:
            case Push() | ReferenceWanted() | Difference():
                return await self._receiver.take(incoming, message)
            case OfferWanted():
                incoming.timeout.deadline += self._offer_s
                async with self._offer_lock:  # one copy, however many ask
                    return await self._offer()
            case Leaving() | MemberProgress():
                return self._heard(incoming, message)
            case _:
                raise RemoteProtocolError(f"{type(message).__name__} is not a request")

    async def _offer(self) -> ModelOffer:
        """Return the offer of our fetchable model, which is hashed on demand."""
        status = self.core.offer
        vector = self._models.newest
        layout = self._models.layout.digest
        if status is None or vector is None:
            nothing = self.core.status
            return ModelOffer(nothing.epoch, 0, layout, nothing.trained, 0, b"", b"")
        version = status.epoch, status.sequence
        if self._offered is None or self._offered_of != version:
            snapshot = await self._hashed_offer(vector, status.sequence)
            self._offered = snapshot
            self._offered_of = version
            self.snapshots.keep(snapshot, offered=True)
        unsigned = ModelOffer(
            status.epoch,
            status.sequence,
            layout,
            status.trained,
            status.averages,
            self._offered.manifest.root,
            b"",
        )
        signed = signed_bytes(self._context.run.run_id, self._context.me, unsigned)
        return replace(unsigned, signature=self._context.signer.sign(signed))

    async def _hashed_offer(self, pushed: Tensor, sequence: int) -> Snapshot:
        """Include the averages since the last push, by which a slow member keeps up with the others.

        They change the model in place, so a copy that overlaps one is dropped.
        """
        folder = self._context.folder
        hashed = partial(run_sized, self._codec, pushed.nbytes, self._models.hashed)
        if before := self.core.settled_base:
            snapshot = await hashed(self._models.base, sequence, folder)
            if self.core.settled_base == before:
                return snapshot
        return await hashed(pushed, sequence, folder)

    # --- initial model ---

    async def _ask_offer(self, peer: PeerID) -> None:
        try:
            offer = await self._ask(peer, OfferWanted(), ModelOffer, deadline_s=self._offer_s)
        except CALL_FAILURES as error:
            log.info("no offer: peer=%s reason=%s", peer, error)
            self._driver.feed(OfferFailed(trio.current_time(), peer))
            return
        self._driver.feed(OfferAnswered(trio.current_time(), peer, offer))

    async def _fetch(self, peer: PeerID, offer: ModelOffer) -> None:
        """Fetch and evaluate the model that a neighbour signed."""
        try:
            vector = await self._fetched(peer, offer)
        except (FetchError, RemoteProtocolError) as error:
            log.warning("model not fetched: peer=%s reason=%s", peer, error)
            if isinstance(error, RemoteProtocolError):
                self._context.guard.fault(peer, error)
            self._driver.feed(ModelFailed(trio.current_time(), peer))
            return
        measured = await self._codec.run_own(self._models.measure, vector, None)
        loss = own_loss = 0.0
        # A model trained on other members' data may honestly be worse on ours than an untrained one.
        if self._has_data and not self._context.run.has_own_data:
            losses = await self._compute.run_own(self._models.try_out, vector)
            loss, own_loss = losses or (loss, own_loss)
        handle = next(self._handles)
        self._models.received[handle] = ReceivedModel(peer, vector, measured)
        log.info("model fetched: peer=%s loss=%.3f own_loss=%.3f", peer, loss, own_loss)
        now_s = trio.current_time()
        self._driver.feed(ModelFetched(now_s, peer, handle, measured.finite, loss, own_loss))

    async def _fetched(self, peer: PeerID, offer: ModelOffer) -> Tensor:
        signed = signed_bytes(self._context.run.run_id, peer, offer)
        if not self._context.verify(peer, signed, offer.signature):
            raise RemoteProtocolError("offered a model without a valid signature", peer)
        specs = expected_specs(self._models.tensors_of(self._models.learner.flat))
        fetch = Fetch(
            self._caller,
            self._codec,
            specs,
            part=MODEL,
            version=offer.sequence,
            folder=self._context.folder,
        )
        state = await fetch.run([peer])
        if state.root != offer.root:
            raise RemoteProtocolError("sent a model that differs from the one it signed", peer)
        return await self._codec.run_own(functools.partial(self._models.vector_of, state.tensors))

    async def fetch_newest(self, peer: PeerID) -> Tensor | None:
        """Return a neighbour's newest model for an export, or None if it is unavailable."""
        with suppress(*CALL_FAILURES, FetchError):
            offer = await self._ask(peer, OfferWanted(), ModelOffer, deadline_s=self._offer_s)
            if offer.root:
                return await self._fetched(peer, offer)
        return None

"""The `Mode` of a pipeline run: connects a peer to the node's resources, and reports its progress."""

from __future__ import annotations

import dataclasses
import functools
import logging
import random
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import trio
from torch import Tensor

from murmura.protocols.founding import ADMISSION
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.learning.answers import Answers
from murmura.protocols.learning.divergence import HALTED, Divergence
from murmura.protocols.member.health import GRACE_S
from murmura.protocols.models.model_standing import ModelStanding
from murmura.protocols.models.state_calls import STATE_SERVICE
from murmura.protocols.pipeline.consensus.member import Ledger
from murmura.protocols.pipeline.copies.core import Copies
from murmura.protocols.pipeline.copies.messages import COPIES_SERVICE
from murmura.protocols.pipeline.performance import PERFORMANCE_SERVICE
from murmura.protocols.pipeline.recovery.holders import Holders
from murmura.protocols.pipeline.recovery.restart import INCOMPLETE
from murmura.protocols.pipeline.settings import PipelineSpec, pipeline_of
from murmura.protocols.pipeline.term import shown
from murmura.protocols.pipeline.view import Record, is_of_history, term_of_step
from murmura.protocols.run.judging import background_of, loss_limits
from murmura.protocols.run.overfitting import rival_of
from murmura.protocols.staged_inference.calls import GENERATE_SERVICE
from murmura.protocols.status.pipeline import PipelineSection, StagesStatus
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.sequences import RunText
from murmura.swarm.inputs.data.source import as_text
from murmura.swarm.mode import (
    ExportRefusedError,
    Handover,
    NotReadyError,
    Progress,
    RestartNeededError,
    RunContext,
    StageMissingError,
)
from murmura.swarm.mode_info import ExportOptions
from murmura.swarm.pipeline.audits.auditing import Auditing, open_transcript
from murmura.swarm.pipeline.audits.report import NO_AUDITS, AuditReport
from murmura.swarm.pipeline.audits.store import AuditStore
from murmura.swarm.pipeline.copies.copying import Copying
from murmura.swarm.pipeline.copies.report import copies_status, cost_of_forcing, outlook
from murmura.swarm.pipeline.copies.store import facts_of
from murmura.swarm.pipeline.copies.transfer import Uploads
from murmura.swarm.pipeline.export import export_best, export_run, export_stored
from murmura.swarm.pipeline.final_validation import FinalValidation
from murmura.swarm.pipeline.generation import Generation
from murmura.swarm.pipeline.info import MODE
from murmura.swarm.pipeline.leaving import leave, leave_for_good
from murmura.swarm.pipeline.monitoring import Monitor
from murmura.swarm.pipeline.peer import PipelinePeer
from murmura.swarm.pipeline.peer_status import hosting_status, membership_status
from murmura.swarm.pipeline.planning.machines import capacity_of
from murmura.swarm.pipeline.planning.measure import rating
from murmura.swarm.pipeline.planning.sizing import checkpoint_bytes, placement_of, wanted_stage
from murmura.swarm.pipeline.planning.step_times import StepTimes
from murmura.swarm.pipeline.rearranging import Rearranging
from murmura.swarm.pipeline.recovery.forcing import Forcing, lacks_quorum
from murmura.swarm.pipeline.recovery.journal import JOURNAL, Journal
from murmura.swarm.pipeline.recovery.merging import HistoryEndsError
from murmura.swarm.pipeline.recovery.recorder import Recorder
from murmura.swarm.pipeline.recovery.restarting import RestartOptions
from murmura.swarm.pipeline.recovery.sealing import Sealing
from murmura.swarm.pipeline.recovery.superseded import Superseded
from murmura.swarm.pipeline.recovery.vote_file import discard_vote
from murmura.swarm.pipeline.recutting import StageRecutter, adopt_recut_best
from murmura.swarm.pipeline.resuming import Resuming
from murmura.swarm.pipeline.services import (
    JOINED_MICROBATCHES,
    PeerOptions,
    limits_of,
    open_peer,
    wire_of,
)
from murmura.swarm.pipeline.stage.best import retain_stage, served_stage, validation_of
from murmura.swarm.pipeline.stage.hooks import PeerHooks
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.trainer.data import microbatches_over
from murmura.swarm.pipeline.trainer.prefetch import Prefetch
from murmura.swarm.results.staged_inference.client import GenerationClient
from murmura.swarm.results.staged_inference.samples import Samples, score_answers
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.presence import Presence
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.initial import InitialState
from murmura.swarm.runtime.state.part import Part, PartFacts
from murmura.swarm.runtime.state.transfer import FetchError
from murmura.swarm.runtime.state.validations import Validations
from murmura.swarm.training.answers.final import FinalScore

log = logging.getLogger(__name__)

_STEPS_LATELY: Final = 64
"""A stage applies a step at most this many steps late. Beyond that, its peer is no longer a member."""
_REST_SHARE: Final = 1 / 3
"""The fraction of a drain's time reserved for deciding the step in flight, so that all stages end at the same step."""
_BACK_REST_S: Final = 4.0
_POLL_S: Final = 0.25
_TERM_SILENCES: Final = 60.0
"""A forced term that has not begun after this many `deadlines.floor_s` lacks more than a quorum."""
_RECOVERY_S_MAX: Final = 900.0
_FORCE: Final = "if they are gone for good, use `murmura resume --force`"
_TAKE_OVER: Final = (
    "if they are gone for good, restart this node with `murmura run --new-epoch` to resume from"
    " its copies"
)
_COMPLETE: Final = "nothing: the run is complete; `murmura export PATH` writes the model"


class LostMajorityError(RestartNeededError):
    """This membership has ended. The supervisor restarts the mode, which resumes from disk."""


class PipelineMode:
    """One pipeline run on this node."""

    name = MODE
    batch_max = JOINED_MICROBATCHES

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._run = context.run
        self._spec = pipeline_of(context.run)
        self._cadence_bytes = checkpoint_bytes(context.run)
        self._peer: PipelinePeer | None = None
        self._resources: Resources | None = None
        self._generation: Generation | None = None
        self._monitor: Monitor | None = None
        self._rearranging: Rearranging | None = None
        self._recutter: StageRecutter | None = None
        self._samples = Samples(lambda: self._complete and self._score.pending)
        self._presence = Presence(
            context.host,
            context.directory,
            context.run.phase_id,
            MODE,
            found=lambda peers: self._peer.contacts_found(peers) if self._peer else None,
        )
        self._left = trio.Event()
        self._data_problem = ""
        self._tokens_per_sample = float(self._spec.model.context)
        self._last: Record | None = None
        self._last_step: Record | None = None
        self._steps_lately: dict[int, Record] = {}
        """The records that committed the most recent steps, by step."""
        self._holders = Holders(self._spec.stages)
        self._divergence = Divergence(halts=True)
        self._loss_reporters: set[PeerID] = set()
        self._complete = False
        """The run's last step is committed."""
        self._held_out: float | None = None
        self._validations = Validations(context.run, context.checkpoints.best)
        self._final = FinalValidation(wanted=False)
        self._score = FinalScore(
            context.run,
            context.folder,
            lambda: "" if self._complete and not self._awaits_audit else None,
            context.checkpoints.store,
        )
        self._times = StepTimes(context.run)
        self._journal = Recorder(Journal(context.folder / JOURNAL))
        self._begun = False
        self._given_up: HistoryEndsError | None = None
        """The abandoned history, until this node has joined the other one."""
        self._came_with: Record | None = None
        """The newest record on this node's disk, until the node is in the run."""
        self._gave_up = ""
        """A description of the last history that this node abandoned."""
        self._fork_warnings: tuple[str, ...] = ()
        self._goes_back = False
        """This membership has ended, and the next one resumes from disk."""
        self._initial: InitialState | None = None
        self._audit_store = AuditStore(context)
        self._auditing: Auditing | None = None
        self._sealing = Sealing(context, lambda: self._audit_store.evidence(self._last))
        self._superseded = Superseded(
            context.checkpoints,
            context.contributions,
            is_small=self._spec.copies,
            is_undoing=self._audit_store.has_undone,
        )
        self._resuming = Resuming(context, self._steps_lately, self._audit_store)
        self._copying: Copying | None = None
        table = context.run.settings(PipelineSpec)
        self._insists = table.hosts_wanted > 0 and context.options.stage is not None
        self._flops = 0.0
        self._uploads = Uploads(table.link_bytes_per_s(context.rates.upload_bytes_per_s))
        self._handing_over = trio.CancelScope()
        self._forcing = Forcing(context.run.deadlines.failover_s)

    @property
    def limits(self) -> Limits:
        return limits_of(self._run)

    # --- interface to the node ---

    def wire(self) -> Mapping[str, Endpoint]:
        if not (self._peer and self._generation and self._monitor and self._recutter):
            return {}
        copies = {COPIES_SERVICE: self._copying.endpoint} if self._copying is not None else {}
        wire = wire_of(self._peer)
        return {
            **wire,
            **copies,
            **self._validations.wire(),
            **(self._auditing.endpoints if self._auditing is not None else {}),
            **(self._rearranging.endpoints if self._rearranging is not None else {}),
            STATE_SERVICE: self._recutter.beside(wire[STATE_SERVICE]),
            GENERATE_SERVICE: self._generation.endpoint,
            PERFORMANCE_SERVICE: self._monitor.endpoint,
        }

    def recutter(self) -> StageRecutter | None:
        return self._recutter

    def generation(self) -> GenerationClient | None:
        return self._generation.client if self._generation is not None else None

    async def run(
        self, resources: Resources, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        context = self._context
        node_options = self._context.options
        await self._audit_store.load()
        restart = await self._from_disk()  # also after a failure, which may have ended the quorum
        self._goes_back = False
        # A former member never creates the run again: it resumes from disk, or joins.
        has_checkpoint = restart is not None and restart.found.disk.claims
        founder = not has_checkpoint and await context.founding()
        await adopt_recut_best(context)
        wanted = wanted_stage(self._run, context.me, node_options.stage, context.fitting_stages)
        if has_checkpoint and node_options.stage is None and self._resuming.stage is not None:
            wanted = self._resuming.stage  # its disk may have that stage's newest state
        stage, fits = placement_of(self._run, wanted, context.fitting_stages, context.rng)
        self._flops = await rating(self._run, stage, resources.compute)
        options = PeerOptions(
            founder=founder and not self._begun,  # a restarted service rejoins its own run
            observer=not node_options.host,
            restart=restart,
            stage=stage,
            fits=fits,
            flops=self._flops if stage is None else 0.0,
            insists=self._insists,
            folder=context.folder,
            initial=self._initial_state(resources),
            given_up=self._given_up,
        )
        if options.founder and node_options.begin_anew:
            # Otherwise the next restart would wait for the members of the abandoned history.
            self._journal.put_aside()
            discard_vote(context.folder)
        self._final = FinalValidation(wanted=node_options.train and self._spec.evaluate_every > 0)
        self._divergence.resume(background_of(self._run, context.checkpoints.best.history))
        self._score.wanted = node_options.train and self._run.has_conversations
        rng = random.Random(context.rng.getrandbits(64))
        async with (
            open_peer(
                self._run,
                context.host,
                context.guard,
                resources,
                options,
                signer=context.signer,
                verify=context.verify,
                rng=rng,
                hooks=self._hooks(resources),
            ) as peer,
            trio.open_nursery() as nursery,
        ):
            self._peer = peer
            self._resources = resources
            peer.trainer.learn_links(context.is_relayed)
            self._begun = True
            self._note_membership()
            self._generation = generation = Generation(
                peer,
                resources,
                random.Random(rng.getrandbits(64)),
                cache_bytes=node_options.generate_cache_bytes,
                folder=context.folder,
                best=context.checkpoints.best,
            )
            self._start_monitoring(peer, resources, nursery)
            self._start_copying(peer, resources, nursery)
            self._start_auditing(peer, resources, nursery)
            nursery.start_soon(generation.run)
            nursery.start_soon(self._superseded.run, resources.compute)
            nursery.start_soon(self._prepare_data, peer, generation.client)
            nursery.start_soon(self._presence.run)
            nursery.start_soon(self._sealing.run)
            nursery.start_soon(self._journal.keep_retrying)
            nursery.start_soon(self._forcing.run, peer, lambda: self._needs_operator(peer))
            task_status.started()
            try:
                await peer.rollback.due.wait()
                await self._go_back()
            finally:
                self._handing_over.cancel()
                self._note_end(peer)
                self._monitor = self._rearranging = self._recutter = self._auditing = None
                self._peer = self._resources = self._generation = self._copying = None

    def _start_monitoring(
        self, peer: PipelinePeer, resources: Resources, nursery: trio.Nursery
    ) -> None:
        context = self._context
        activity = resources.compute.activity

        def is_advancing() -> bool:
            is_building = activity.task_seconds > 0 and activity.stalled_seconds() < GRACE_S
            return is_building or context.is_downloading()

        capacity = capacity_of(self._run, context.can_hold) if context.options.host else None
        self._rearranging = rearranging = Rearranging(
            context, peer, resources.caller, flops=self._flops, insists=self._insists
        )
        self._monitor = Monitor(
            peer, resources.caller, self._holders, capacity, is_advancing, rearranging
        )
        self._recutter = StageRecutter(context, peer, self._monitor, rearranging, resources)
        nursery.start_soon(rearranging.run)
        nursery.start_soon(self._monitor.run)
        nursery.start_soon(self._recutter.run)

    def _note_end(self, peer: PipelinePeer) -> None:
        """Record a lost fork. The service then fails, restarts, and joins the winning history."""
        if peer.merging.ended is not None:
            self._given_up = peer.merging.ended
            self._came_with = self._given_up.ours
            self._last = None
            self._complete = False
            log.warning("%s", self._given_up)

    async def _go_back(self) -> None:
        """Roll back by raising LostMajorityError. A host with nothing to resume from waits forever.

        The current state is saved first: it is newer than the last checkpoint, and others may have saved the same step.
        """
        peer = self._peer
        resources = self._resources
        assert peer is not None
        assert resources is not None
        with trio.move_on_after(_BACK_REST_S):
            await peer.come_to_rest()
        await self._audit_store.save()
        for part in self.parts():
            await self._context.checkpoints.offer(part, resources.compute, last=True)
        if not peer.ledger.is_spare and await self._from_disk() is None:
            log.warning("the run must roll back, but this node has no checkpoint")
            await trio.sleep_forever()
        self._goes_back = True
        raise LostMajorityError("rolling back to a checkpoint that the members agree on")

    async def drain(self, deadline_s: float) -> None:
        """Finish the current step if there is time, leave the view, and withdraw from the DHT.

        If this node is its stage's last replica, no step that its state lacks is committed afterwards.
        """
        peer = self._peer
        if peer is None:
            return
        rest_s = max(2.0, _REST_SHARE * deadline_s)
        self._handing_over.cancel()
        await leave(peer, self._copying, self._left, max(1.0, deadline_s - rest_s))
        with trio.move_on_after(rest_s):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._presence.withdraw)
                nursery.start_soon(peer.come_to_rest)
        await self._audit_store.save()
        await self._sealing.seal()

    async def hand_over(self) -> Handover | None:
        if self._peer is None or self._monitor is None:
            raise NotReadyError("this node has not started training yet")
        if self._peer.draining or (self._copying is not None and self._copying.departing):
            raise NotReadyError("this node is leaving already")
        with trio.CancelScope() as self._handing_over:
            return await leave_for_good(
                self._context, self._peer, self._copying, self._monitor, self._left
            )
        raise NotReadyError("a stop, a pause or a rollback came first")

    def stop_waiting(self) -> str | None:
        peer = self._peer
        if peer is None or peer.draining:
            raise NotReadyError("this node is starting or stopping")
        if self._auditing is not None and self._auditing.dismiss():
            return "the accusation is dismissed, and the accused host's work stays in the model"
        if not (lacks_quorum(peer) or self._lost_stages):
            problem = "this node is not waiting for a member that the run can do without"
            leader = peer.ledger.leader_peer
            if leader is not None and leader != peer.me:
                problem += f"; if the run is stalled, try it on {self._context.name_of(leader)}"
            raise NotReadyError(problem)
        self._forcing.force(peer)
        if cost := cost_of_forcing(self._copies):
            return f"once every stage has a host, this loses {cost}"
        return None

    async def recovered(self) -> None:
        """See `swarm.mode.Recovering`. Loading the stage again is not counted as waiting."""
        remaining_s = _TERM_SILENCES * self._run.deadlines.floor_s
        with trio.move_on_after(_RECOVERY_S_MAX):
            while self._forcing.awaits_term and remaining_s > 0:
                await trio.sleep(_POLL_S)
                if self._peer is not None:
                    remaining_s -= _POLL_S
        if self._forcing.awaits_term:
            awaited = self.progress().waiting_for or "this node to start"
            raise NotReadyError(f"the run needs no majority now, but still waits for {awaited}")

    def progress(self) -> Progress:
        peer = self._peer
        ledger = peer.ledger if peer is not None else None
        diverged = (peer.diverged if peer is not None else "") or self._divergence.problem
        audits = self._audits
        if self._is_auditing:
            diverged = ""  # a faulty host may be the cause
        waiting = (self._waiting_for(ledger), self._forcing.countdown) if ledger else ()
        return Progress(
            in_run=self._last is not None,
            role=self._role,
            step=self._last.step if self._last is not None else None,
            steps=self._spec.steps,
            finished=self._is_secured
            and not (self._final.pending or self._score.pending or self._awaits_audit or diverged),
            loss=self._last_step.loss if self._last_step is not None else None,
            held_out_loss=self._held_out if self._final.loss is None else self._final.loss,
            answers=self._score.answers,
            samples_per_second=self._times.samples_per_second,
            peers=len(ledger.view) if ledger is not None else 0,
            waiting_for="; ".join(filter(None, waiting)) or None,
            resting=peer is not None and self._is_resting(peer),
            diverged=bool(diverged),
            disputed=self._is_disputed,
            only_follows=self._role == "spare",
            warnings=(
                *self._fork_warnings,
                *self._superseded.warnings,
                *(audits.warnings if audits else ()),
            ),
            problems=tuple(
                filter(
                    None,
                    (
                        diverged,
                        *(audits.problems if audits else ()),
                        self._start_problem,
                        self._vote_problem,
                        str(self._given_up or ""),
                        "" if self._complete else self._data_problem,
                        self._journal.problem,
                        self._copying.problem if self._copying is not None else "",
                    ),
                )
            ),
        )

    def final_name(self) -> str | None:
        return f"term {term_of_step(self._last)}" if self._last is not None else None

    def detail(self) -> PipelineSection:
        rate = self._times.samples_per_second
        host = self._peer.host if self._peer is not None else None
        status: PipelineSection = {
            "device": str(host.stage.device) if host is not None else None,
            "tokens_per_second": None if rate is None else round(rate * self._tokens_per_sample, 1),
            "data_problem": self._data_problem or None,
            "journal_problem": self._journal.problem or None,
            "history_given_up": self._gave_up or None,
            "sample": self._samples.latest,
            "taught_sample": self._samples.latest_taught,
        }
        if self._generation is not None:
            status = {**status, **self._generation.server.status()}
        if self._rearranging is not None:
            status["another_machine_saves"] = self._rearranging.another_machine_saves
        peer = self._peer
        if peer is None or self._resources is None:
            return status
        copies = copies_status(self._copying, peer.ledger, self._holders, self._context.unix_s())
        audits = self._audits.status(self._audit_store.outcomes) if self._audits else NO_AUDITS
        stages: StagesStatus = self._monitor.status(copies["copies"]) if self._monitor else {}
        return {
            **status,
            **membership_status(peer),
            **copies,
            **audits,
            **stages,
            **hosting_status(peer, self._resources.compute),
        }

    def parts(self) -> Sequence[Part]:
        parts = self._peer.state.parts() if self._peer is not None else ()
        return [dataclasses.replace(part, facts=self._facts) for part in parts]

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        """Write the whole model, gathering stages from peers."""

        peer = self._peer
        resources = self._resources
        if peer is None or resources is None:
            raise ExportRefusedError("this node has not started training yet")
        form = ExportOptions.of(options)
        folder = self._context.folder if self._spec.copies else None
        try:
            if options.get("best"):
                store = self._context.checkpoints.best
                return await export_best(peer, resources, store, path, form, folder)
            if self._needs_stored_model(peer):
                return await export_stored(self._run, self._context.folder, path, form)
            return await export_run(peer, resources, path, form, folder)
        except FetchError as error:
            raise StageMissingError(f"nothing was written to {path}: {error}") from error

    async def standing(self, step: int) -> ModelStanding:
        await self._audit_store.load()
        newest = self._last or self._came_with
        return self._audit_store.evidence(newest).standing(newest.epoch if newest else 0, step)

    # --- helpers ---

    def _needs_stored_model(self, peer: PipelinePeer) -> bool:
        """Return whether copies must stand in, because no member can supply the run's current step."""
        if self._copies is not None:
            return self._copies.wait_s is not None
        return self._spec.copies and peer.restarting is not None and peer.restarting.mutes_ledger

    def _needs_operator(self, peer: PipelinePeer) -> bool:
        """Return whether the run is unfinished, and waits for missing members without a limit."""
        restarting = peer.restarting
        has_finished = restarting is not None and restarting.found.disk.has_finished
        is_over = has_finished or (self._has_final_model and not self._is_disputed)
        if is_over or peer.draining or peer.me in peer.suspended:
            return False
        copies = self._copies
        lacks_copy = copies is not None and copies.waiting.needs_operator and copies.wait_s == 0
        return lacks_copy or lacks_quorum(peer)

    def _may_replace_history(self, peer: PeerID) -> bool:
        """Anyone can connect to a public run, so there only a stage's last holders are believed."""
        was_host = any(peer in self._holders.of(stage) for stage in range(self._spec.stages))
        is_trusted = was_host or self._context.run_key is not None
        return is_trusted and self._run.deadlines.failover_s > 0

    def _waiting_for(self, ledger: Ledger) -> str | None:
        if self._audits is not None and (awaited := self._audits.waiting_for):
            lacks_copies = self._copies is not None and self._copies.waiting.needs_operator
            if lacks_copies and self._audits.is_undoing and not ledger.lacks_majority:
                return (
                    f"a member with the copies for {awaited};"
                    " `murmura resume --force` goes back further instead"
                )
            is_short = ledger.lacks_majority and self._audits.is_undoing
            return f"a majority, for {awaited}; {_FORCE}" if is_short else awaited
        if self._divergence.halted and not ledger.leaving:
            return "the audit that follows an abnormal loss" if self._is_auditing else HALTED
        if self._has_final_model and not ledger.leaving:
            is_copying = self._copies is not None and self._copies.is_finishing
            if is_copying:
                return "the final model to reach all members"
            return "the audit of the last step" if self._awaits_audit else _COMPLETE
        if ledger.held:
            return "the owner's recut of the stages"
        peer = self._peer
        if peer is not None and peer.restarting is not None and peer.restarting.mutes_ledger:
            because = peer.restarting.core.waiting_because
            is_short = self._spec.copies and because.startswith(INCOMPLETE)
            if is_short and self._context.siblings:
                because += " (the nodes of this machine's other devices return by themselves)"
            return f"{because}; {_FORCE}" if is_short and not self._forcing.awaits_term else because
        if ledger.record is None and self._context.has_begun():
            return f"{ADMISSION}; {_TAKE_OVER}" if self._resuming.has_all_stages else ADMISSION
        why = ledger.waiting_because or (ledger.lead.waiting_for() if ledger.lead else None)
        why = self._awaited_weights or why
        if ledger.member is not None and (
            holder := self._holders.awaited(ledger.view, ledger.silent(trio.current_time()))
        ):
            if self._lost_stages:
                holder = f"a replacement, or {holder}"
            why = f"{why}; {holder}" if why else holder
        if why is None and ledger.stage is not None and not ledger.synced:
            why = f"the state of stage {ledger.stage}, from a member that has it"
        if why is None and self._waits_to_begin(ledger):
            why = ledger.view.shortage(self._spec.stages)
        if ledger.lacks_majority:
            return f"{why}; {_FORCE}"
        if why and self._copies is not None and self._lost_stages:
            return f"{why}; {outlook(self._copies)}"
        return why

    @property
    def _has_final_model(self) -> bool:
        """A host may vanish after the last step, before any member has a copy of its stage."""
        return self._complete and (self._copies is None or self._copies.wait_s is None)

    @property
    def _is_secured(self) -> bool:
        """Whether the final model exists, and no copy of it is in flight."""
        return self._has_final_model and not (self._copies and self._copies.is_finishing)

    @property
    def _start_problem(self) -> str:
        problem = self._initial.problem if self._initial is not None else ""
        return problem and f"the run's initial checkpoint: {problem}"

    @property
    def _vote_problem(self) -> str:
        restarting = self._peer.restarting if self._peer is not None else None
        return restarting.problem if restarting is not None else ""

    @property
    def _awaited_weights(self) -> str:
        return self._monitor.awaited_weights if self._monitor is not None else ""

    def _is_resting(self, peer: PipelinePeer) -> bool:
        """Return whether the next step has a valid reason to be late."""
        is_advancing = peer.progress.is_advancing or bool(self._awaited_weights)
        is_held = peer.ledger.held or self._is_disputed
        return is_advancing or is_held or self._waits_to_begin(peer.ledger)

    def _waits_to_begin(self, ledger: Ledger) -> bool:
        """Return whether the run is waiting for more peers before its first step."""
        begun = self._last is None or self._last.step > self._run.first_step or ledger.tally.counted
        return not begun and not ledger.view.staffed(
            self._spec.stages, self._spec.replicas_to_start
        )

    def _hooks(self, resources: Resources) -> PeerHooks:
        lifecycle = self._context.lifecycle
        return PeerHooks(
            record_learned=self._record_learned,
            syncing=self._syncing,
            serving=lambda reason: lifecycle.has_state(self.name, reason),
            left=self._left.set,
            refuses_work=self._context.refuses_work,
            stepped=self._stepped,
            fetch_weights=self._context.fetch_weights,
            on_disk=self._on_disk,
            may_replace_history=self._may_replace_history,
            before_step=self._before_step,
            transcript=open_transcript(self._context, resources) if self._spec.audits else None,
            best_part=functools.partial(served_stage, self._context.checkpoints.best),
        )

    def _before_step(self, hosted: HostedStage, record: Record) -> None:
        retain_stage(self._context.checkpoints.best, hosted, record)
        if (generation := self._generation) is not None:
            generation.server.before_step(hosted)

    async def _on_disk(self, stage: int, record: Record) -> Mapping[str, Tensor] | None:
        return await self._resuming.state_after(stage, record, is_lost=stage in self._lost_stages)

    async def _from_disk(self) -> RestartOptions | None:
        """Return what this node can resume from, or None if there is nothing or it must start from scratch."""
        node_options = self._context.options
        is_first_start = not self._begun  # the flags apply to it alone
        if not node_options.host or (node_options.begin_anew and is_first_start):
            return None
        is_forced = self._forcing.awaits_term or (node_options.new_epoch and is_first_start)
        found = await self._resuming.find(goes_back=self._goes_back, is_forced=is_forced)
        if found is None:
            return None
        claims = found.disk.claims
        log.info("found checkpoints: newest_step=%s", claims[0].step if claims else None)
        self._came_with = found.disk.newest
        return RestartOptions(
            found=found,
            folder=self._context.folder,
            load=functools.partial(self._resuming.load, found),
            new_epoch=is_forced,
            gives_way=self._given_up is not None,
            is_private=self._context.run_key is not None,
        )

    def _start_copying(
        self, peer: PipelinePeer, resources: Resources, nursery: trio.Nursery
    ) -> None:
        if self._spec.copies and self._context.checkpoints.enabled:
            self._copying = Copying(
                self._context,
                resources,
                peer,
                self._uploads,
                steps=self._steps_lately,
                step_s=lambda: self._times.typical_s,
                forced=lambda: self._forcing.skips_waiting,
                holders=self._holders,
            )
            nursery.start_soon(self._copying.run)

    def _start_auditing(
        self, peer: PipelinePeer, resources: Resources, nursery: trio.Nursery
    ) -> None:
        if self._spec.audits:
            self._auditing = Auditing(
                self._context,
                resources,
                peer,
                self._copying,
                self._audit_store,
                known=self._last or self._came_with,
                is_alarmed=lambda: self._divergence.is_alarming,
                changed=self._update_halt,
            )
            self._auditing.observe()
            nursery.start_soon(self._auditing.run)

    @property
    def _audits(self) -> AuditReport | None:
        core = self._auditing.core if self._auditing is not None else None
        return AuditReport(self._context, core) if core is not None else None

    @property
    def _role(self) -> str:
        if self._peer is None:
            return ""
        if self._audits is not None and self._audits.core.is_suspended(self._context.me):
            return "suspended"
        if (member := self._peer.ledger.member) is not None:
            return "spare" if member.is_spare else f"stage {member.stage}"
        return "joins" if self._context.options.host else "trains"

    @property
    def _is_auditing(self) -> bool:
        return self._audits is not None and self._audits.core.is_busy

    @property
    def _is_disputed(self) -> bool:
        return self._audits is not None and self._audits.core.halts

    @property
    def _awaits_audit(self) -> bool:
        """Whether an audit may still undo the last step."""
        is_settled = self._audits is not None and self._audits.core.is_settled
        return self._spec.audits and not (is_settled and self._audit_store.has_stored_end)

    def _update_halt(self) -> None:
        if self._peer is not None:
            self._peer.trainer.halted = self._divergence.halted or self._is_disputed

    @property
    def _copies(self) -> Copies | None:
        return self._copying.core if self._copying is not None else None

    @property
    def _lost_stages(self) -> Sequence[int]:
        """The stages that only copies can supply."""
        return self._copies.holdings.lost if self._copies is not None else ()

    def _initial_state(self, resources: Resources) -> InitialState | None:
        start = self._run.start
        if start is None:
            return None
        folder = self._context.folder
        caller = resources.caller
        codec = resources.codec
        self._initial = InitialState(
            start, folder, caller, codec, parts=self._spec.stages, may_reuse=self._context.may_reuse
        )
        return self._initial

    async def _stepped(self, part: Part) -> None:
        if self._copying is not None:
            await self._copying.stepped()
        if self._resources is not None:
            part = dataclasses.replace(part, facts=self._facts, cadence_bytes=self._cadence_bytes)
            last = part.version >= self._spec.steps  # no later checkpoint will follow
            await self._context.checkpoints.offer(part, self._resources.compute, last=last)

    def _facts(self, version: int) -> PartFacts:
        """Return a checkpoint's metadata. It includes the record that committed the step, which identifies the history."""
        if (record := self._steps_lately.get(version)) is not None:
            return facts_of(record)
        if self._last is None:
            return PartFacts(epoch=0)
        if version <= self._run.first_step:  # no term has committed it
            return PartFacts(epoch=self._last.epoch)
        # This node has joined since. Only stages that name the same term form a model.
        return PartFacts(epoch=term_of_step(self._last, version))

    async def _prepare_data(self, peer: PipelinePeer, client: GenerationClient) -> None:
        """Read the data and start training. Without data, this node still hosts its stage."""
        node_options = self._context.options
        if not node_options.train:
            return
        try:
            text = as_text(await self._context.open_data())
            dataset = await trio.to_thread.run_sync(
                microbatches_over, text, self._run, node_options.data, abandon_on_cancel=True
            )
        except DataError as error:
            self._data_problem = str(error)
            self._final.pending = self._score.wanted = False
            log.error("not training: %s", error)
            return
        self._tokens_per_sample = dataset.mean_length
        peer.shell.prefetch = Prefetch(self._context.source, self._run)
        peer.train_on(dataset)
        assert self._resources is not None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(peer.follow_data, peer.shell.prefetch)
            nursery.start_soon(self._samples.run, self._run, text, client)
            nursery.start_soon(self._score.run, lambda: self._score_answers(text, client))
            await self._final.run(
                peer,
                self._context.rng,
                self._context.checkpoints,
                self._yields_to_copies,
                functools.partial(self._validations.find_missed, self._resources.caller),
            )

    def _yields_to_copies(self) -> bool:
        return self._is_guest_spare and self._copies is not None and self._copies.is_finishing

    @property
    def _is_guest_spare(self) -> bool:
        """The hosts would compute its evaluations, and the owner would wait for them."""
        return self._peer is not None and self._peer.ledger.is_spare and not self._context.is_owners

    async def _score_answers(self, text: RunText, client: GenerationClient) -> Answers | None:
        """The score's time is limited, so it starts once the stages have no other work."""
        while self._final.pending or self._awaits_audit:  # noqa: ASYNC110 - polls
            await trio.sleep(_POLL_S)
        checkpoints = self._context.checkpoints
        rival = rival_of(self._run, checkpoints.best.history) if checkpoints.enabled else None
        if self._is_guest_spare and rival is None:  # with a rival, the score chooses its result
            return None
        if self._is_secured and not self._is_disputed:
            await self._context.before_score()
        return await score_answers(self._run, text, client, self._times.whole_run_s, rival)

    def _syncing(self, reason: str) -> None:
        """Called when a stage's state must be loaded, and when this node has been evicted."""
        self._context.lifecycle.needs_state(self.name, reason)
        self._note_membership()

    def _note_membership(self) -> None:
        """Announce a member in the DHT, or search it as a non-member. A node that has left does neither."""
        member = self._peer is not None and self._peer.ledger.member is not None
        self._presence.announce(b"" if member else None)
        self._presence.search(searching=not member and not self._left.is_set())

    def _record_learned(self, record: Record) -> None:
        peer = self._peer
        if peer is not None and peer.ledger.record == record:
            self._superseded.follow(record, self._came_with)
        if (
            self._last
            and record.step < self._last.step
            and self._audit_store.has_undone(record.step)
        ):
            self._forget_losses()
        self._last = record
        if self._came_with is not None and peer is not None and peer.ledger.member is not None:
            self._is_in(record, self._came_with)
        self._note_membership()
        if record.step >= self._spec.steps:
            self._final.due.set()
            if not self._is_guest_spare:
                self._samples.request(last=True)
        if record.step >= self._spec.steps and not self._complete:
            log.info(
                "the run is complete: steps=%d, `murmura export PATH` writes it%s",
                record.step,
                "; wait for `finished` in the status, as an audit may undo steps"
                if self._awaits_audit
                else "",
            )
        self._complete = record.step >= self._spec.steps
        if record.commits_step:
            self._forcing.stepped()
            self._times.committed(trio.current_time())
            self._credit(record)
            self._last_step = record
            self._steps_lately[record.step] = record
            self._steps_lately.pop(record.step - _STEPS_LATELY, None)
            if record.held_out_loss is not None:
                self._held_out = record.held_out_loss
            if self._is_sample_due(record):
                self._samples.request(last=False)
        self._record_validation(record)
        self._judge(record)
        self._holders.learned(record)
        if self._auditing is not None:
            self._auditing.learned(record)
        if self._monitor is not None:
            self._monitor.learned(record)
        self._journal.write(record)

    def _forget_losses(self) -> None:
        """A faulty host's work is undone, and with it any divergence that it has caused."""
        store = self._context.checkpoints.best
        store.set_diverged(None)
        self._divergence = Divergence(halts=True)
        self._divergence.resume(background_of(self._run, store.history))
        self._last_step = self._held_out = None

    def _is_sample_due(self, record: Record) -> bool:
        if self._peer is not None and self._peer.ledger.is_spare:
            return False  # the hosts would compute it
        every = self._run.training.evaluate_every
        if self._run.teaches_facts:
            return bool(every) and record.step % every == 0
        # The first step evaluates the untrained model.
        return record.held_out_loss is not None and record.step > 1

    def _credit(self, record: Record) -> None:
        """A microbatch's samples are divided equally among the stages that computed it."""
        each = self._context.run.training.batch / self._spec.microbatches / len(record.stages)
        work = dict.fromkeys(record.view, 0) | record.counted
        samples = {peer: each * ids.bit_count() for peer, ids in work.items()}
        self._context.contributions.accept(record.step, samples)

    def _record_validation(self, record: Record) -> None:
        store = self._context.checkpoints.best
        # Members agree on the best step only if all forget the steps that were rolled back.
        is_current = self._peer is not None and self._peer.ledger.record == record
        if is_current and not record.commits_step:
            store.rewind(record.step)
        validation = validation_of(record)
        known = store.history.entries[-1].step if store.history.entries else 0
        self._validations.skipped(known, (validation.step if validation else record.step) - 1)
        if validation is not None:
            store.record(validation)

    def _judge(self, record: Record) -> None:
        """All trainers see the same losses, so they halt without a message.

        Any replica of the last stage can falsify them, so a halt must not outlast its membership.
        """
        divergence = self._divergence
        if record.commits_step:
            divergence.limits = loss_limits(self._run, self._context.checkpoints.best.history)
            is_last = record.step >= self._spec.steps
            divergence.record(finite=True, loss=record.loss, first=record.step == 1, last=is_last)
        reporters = {member.peer for member in record.view.replicas(self._spec.stages - 1)}
        if self._loss_reporters - reporters and not self._complete:
            divergence.lift_halt()
        self._loss_reporters = reporters
        self._update_halt()

    def _is_in(self, record: Record, came_with: Record) -> None:
        """Handle this node's admission. If it joined another history, set its files aside so that the two are never mixed."""
        if self._given_up is not None:
            self._fork_warnings = self._given_up.warnings
        self._given_up = self._came_with = None
        self._forcing.admitted()
        if is_of_history(record, came_with.epoch, 0):
            return
        where = self._context.checkpoints.put_aside()
        self._journal.put_aside()
        self._steps_lately.clear()
        self._gave_up = (
            f"term {shown(came_with.epoch)} at step {came_with.step}, for term {shown(record.epoch)} at step {record.step};"
            f" its checkpoints are in {where}"
        )
        log.warning("joined another history of the run, and abandoned %s", self._gave_up)

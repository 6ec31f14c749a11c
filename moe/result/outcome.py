"""Connects the final model, the missing experts and leaving to the mode and to the members."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Final

import trio

from murmura.moe.calls.members import LOOK_S, Members
from murmura.moe.calls.rpcs import FINAL_PARTS, MEMBERS
from murmura.moe.result.ending import Ending
from murmura.moe.result.gathering import LiveExperts
from murmura.moe.result.leaving import Leaving
from murmura.moe.result.missing import MissingExperts
from murmura.moe.result.result_store import ResultStore
from murmura.moe.trunk.training import TrunkTraining
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.learning.answers import Answers
from murmura.protocols.models.model_standing import ENDED_IN_DISPUTE
from murmura.protocols.moe.messages import SnapshotOffer
from murmura.protocols.moe.result.messages import (
    Deposit,
    Deposited,
    FinalWanted,
    Message,
    NotesWanted,
    ResultReport,
)
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.shown import counted
from murmura.swarm.mode import NotReadyError, Progress
from murmura.swarm.runtime.calls import Incoming, Refusal
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.state.final import revision_of
from murmura.swarm.training.answers.stored import stored_answers

COMPLETE: Final = (
    "nothing: all batches are trained; it hosts experts for the others, and "
    "`murmura export PATH` writes the model"
)
FORCE_HINT: Final = "if the holder is gone for good, use `murmura resume --force`"
_GRACE_S: Final = 15.0
"""An expert that lacks a host for less is probably moving or being adopted."""


class Outcome:
    """Lives as long as one call of the mode's `run`.

    Args:
      listed: returns the other nodes of the run.
      is_hosted: whether every expert has a host.
    """

    def __init__(
        self,
        experts: LiveExperts,
        trunk: TrunkTraining,
        *,
        trains: bool,
        listed: Callable[[], Collection[PeerID]],
        is_hosted: Callable[[], bool],
    ) -> None:
        context = self._context = experts.context
        self.experts = experts
        self._core = experts.placing.core
        self._core.safeguard.failover_s = context.run.deadlines.failover_s or math.inf
        self._trunk = trunk
        self._trains = trains
        self._is_hosted = is_hosted
        self._revision = revision_of(context.run)
        self._steps = context.run.training.steps
        store = ResultStore(context.folder, context.run)
        self._members = Members(experts.resources.caller, self._report, listed)
        self.ending = Ending(experts, trunk, self._members, store)
        seen = experts.peer.network.versions
        self.missing = MissingExperts(context, experts.placing, self._members, store, seen)
        self.leaving = Leaving(experts, self._members, self.ending)
        experts.placing.on_continued = self._continued
        self._stored_step = 0
        self._was_at_end = False
        self._answers: Answers | None = None
        self._has_finished = False
        self.awaited = ""
        """Describes the trained experts that have lacked a host for a while."""

    async def restore(self, before: Outcome | None) -> None:
        """Call it before any expert is placed."""
        context = self._context
        await self.ending.restore(before.ending.model if before else None)
        await self.missing.restore(before.missing.notes.setbacks if before else ())
        step = self._stored_step = await self._trunk.stored_step()
        self._was_at_end = step >= self._steps
        self._core.safeguard.is_trained |= step > context.run.first_step
        self._answers = await trio.to_thread.run_sync(
            stored_answers, context.folder, context.run, self._steps
        )
        self._observe()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._members.run)
            nursery.start_soon(self.ending.run, self._may_seal)
            nursery.start_soon(self.missing.run, self._give_up_final)
            while True:
                await self._members.wait_for_news()
                self._observe()

    def _may_seal(self) -> bool:
        core = self._core
        has_faulty_experts = core.is_excluded and bool(core.own)
        return self._is_hosted() and core.safeguard.deferred_to is None and not has_faulty_experts

    def _observe(self) -> None:
        now_s = trio.current_time()
        safeguard = self._core.safeguard
        ending = self.ending
        safeguard.is_trained = safeguard.is_trained or self._shows_training()
        safeguard.is_final_unknown = self._was_at_end and ending.model is None
        safeguard.is_training = self._trunk.step is not None and not self.is_over
        safeguard.breaks_tie = self._context.is_founder and bool(self._core.own)
        safeguard.heard(self._members.reports, now_s)
        leaving = [peer for peer, report in self._members.reports.items() if report.is_leaving]
        self._core.membership.leave(leaving, now_s)
        memories = self._core.memories
        overdue = [
            uid
            for uid in self.missing.uids
            if memories[uid].awaited_s is not None
            or now_s >= (memories[uid].missing_since_s or 0.0) + _GRACE_S
        ]
        self.awaited = self.missing.describe(overdue) if overdue else ""
        # A trainer first evaluates the model, unless it cannot or has done so before a restart.
        is_excused = ending.is_restored or bool(overdue) or not self._trains
        self._has_finished = ending.is_settled and (
            self._has_finished or is_excused or bool(self._trunk.progress().finished)
        )

    def _shows_training(self) -> bool:
        return (
            self._context.has_begun()
            or self.ending.model is not None
            or (self._trunk.step or 0) > self._context.run.first_step
            or any(expert.stats.steps for expert in self.experts.peer.server.hosted)
        )

    def _continued(self, uid: ExpertUID, source: SnapshotOffer | None, version: int) -> None:
        steps = (self._trunk.step, *(report.step for report in self._members.reports.values()))
        is_at_end = self._was_at_end or self._steps in steps
        self.missing.continued(uid, source, version, is_at_end=is_at_end)

    @property
    def is_over(self) -> bool:
        """Whether this node is at the last step, so that any export would pass for the final model."""
        return self._was_at_end or self._trunk.step == self._steps or self.ending.is_copying

    @property
    def has_trained_member(self) -> bool:
        """Whether a member that has trained is running, even if it cannot offer its trunk."""
        steps = (report.step or 0 for report in self._members.reports.values())
        return any(step > self._context.run.first_step for step in steps)

    async def wait_for_final(self, timeout_s: float) -> bool:
        """Return whether there is a final model, waiting for one that is due."""
        with trio.move_on_after(timeout_s):
            while self.is_over and self.ending.model is None:  # noqa: ASYNC110 - polls
                await trio.sleep(LOOK_S)
        return self.ending.model is not None

    # --- status ---

    def annotate(self, progress: Progress, *, is_full: bool) -> Progress:
        """Complete the trunk's progress. `is_full`: the members lack room for some experts."""
        ending = self.ending
        progress = replace(progress, warnings=(*progress.warnings, *self._warnings()))
        if progress.step is None and self._trains:  # it waits for experts
            progress = replace(progress, step=min(self._stored_step, self._steps) or None)
        if self._has_finished and ending.is_settled:
            progress = self._finished(progress)
        elif ending.unavailable:
            waiting_for = f"the final state of {self.describe(ending.unavailable)}; {FORCE_HINT}"
            progress = replace(progress, finished=False, waiting_for=waiting_for)
        elif progress.finished and (absent := self._deferred_to):
            waiting_for = (
                f"{absent}, which may have finished the run meanwhile;"
                " if it is gone for good, use `murmura resume --force`"
            )
            progress = replace(progress, finished=False, waiting_for=waiting_for)
        elif progress.finished and (ending.model or self._core.safeguard.needs_all or not is_full):
            progress = replace(progress, finished=False)
            if progress.waiting_for == COMPLETE:
                waiting_for = "the members to finish, and to store the final model"
                progress = replace(progress, waiting_for=waiting_for, resting=True)
        if self.leaving.is_leaving and (pending := self.leaving.pending):
            waiting_for = f"members to store {counted(len(pending), 'expert')}"
            progress = replace(progress, waiting_for=waiting_for)
        return progress

    @property
    def _deferred_to(self) -> str | None:
        """The name of the member without which this node fixes no final model."""
        peer = self._core.safeguard.deferred_to
        return self._context.name_of(peer) if peer and self.ending.model is None else None

    def describe(self, parts: Collection[ExpertUID | None]) -> str:
        uids = [part for part in parts if part is not None]
        return self.missing.describe(uids) if uids else "the trunk"

    def _finished(self, progress: Progress) -> Progress:
        loss = progress.held_out_loss
        if loss is None:
            loss = self._context.checkpoints.best.history.loss_at(self._steps)
        return replace(
            progress,
            finished=True,
            step=self._steps,
            held_out_loss=loss,
            answers=progress.answers or self._answers,
            waiting_for=COMPLETE,
        )

    def _warnings(self) -> list[str]:
        warnings = list(self.missing.warnings)
        if self.ending.is_disputed:
            warnings.append(ENDED_IN_DISPUTE)
        name = self.ending.name
        held = self.ending.agreement.held(self._members.reports)
        if name is not None and (others := held.total() - held[name]):
            warnings.append(
                f"{counted(others, 'member')} finished with another model than this one"
            )
        if name is None and self.awaited and not self._core.safeguard.needs_all:
            warnings.append(
                f"the model lacks {self.awaited}, which fit it less the longer it trains;"
                f" {FORCE_HINT}"
            )
        return warnings

    # --- `murmura resume --force` ---

    def stop_waiting(self) -> str:
        """Raises NotReadyError."""
        ending = self.ending
        uids = self.missing.uids
        if ending.model is None and ending.agreement.held(self._members.reports):
            ending.agreement.is_forced = True
            return "this node stops training, and takes the final model that a member reports"
        absent = self._deferred_to
        self._core.safeguard.deferred_to = None
        if absent and not uids:
            return f"this node finishes the run without {absent}"
        if not (uids or ending.unavailable):
            raise NotReadyError("the run is not waiting for an expert")
        if ending.model is not None and not self._give_up_final():
            raise NotReadyError("the final model is complete, so there is nothing to give up")
        if not uids:
            return "gave up the recorded final model; the present members form another one"
        self.missing.give_up(uids)
        return (
            f"gave up {self.missing.describe(uids)}: each loses its steps since the newest backup"
            " that is online, or all its training if there is none"
        )

    def _give_up_final(self) -> bool:
        """A model that this node or a member has in full is never given up."""
        ending = self.ending
        reports = self._members.reports
        count = len(set(ending.hashes.values()))
        is_offered = any(reports[peer].stored >= count for peer in ending.holders)
        if ending.name is None or ending.is_whole or (is_offered and not ending.unavailable):
            return False
        ending.agreement.given_up.add(ending.name)
        return True

    # --- the members' requests ---

    def wire(self) -> Mapping[str, Endpoint]:
        return MEMBERS.serve(self._answer) | FINAL_PARTS.serve(self.ending.parts.given.answer)

    def _report(self) -> ResultReport:
        return ResultReport(
            revision=self._revision,
            step=(self._trunk.step or 0) if self._trains else None,
            is_done=self._trunk.finished,
            final=self.ending.name,
            stored=len(self.ending.parts.stored) if self.ending.name else 0,
            is_leaving=self.leaving.is_leaving,
            notes=self.missing.digest,
        )

    @MEMBERS.handler
    async def _answer(self, incoming: Incoming, message: Message) -> Message:
        return await self._reply(incoming.peer, message)

    async def _reply(self, peer: PeerID, request: Message) -> Message:
        match request:
            case ResultReport():
                self._members.hear(peer, request)
                return self._report()
            case NotesWanted():
                return self.missing.notes
            case FinalWanted():
                if self.ending.model is None:
                    raise Refusal("not-here", "this node has no final model")
                return self.ending.model
            case Deposit(offer, is_last):
                is_stored = await self.leaving.accept(peer, offer)
                if is_stored and is_last and offer.host == peer:
                    self.missing.host_left(offer)
                    await self.missing.publish()
                return Deposited(is_stored)
            case _:
                raise RemoteProtocolError(f"{type(request).__name__} is not a request")

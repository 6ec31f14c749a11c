"""The service that drives `protocols.member.completion`, in any mode."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import trio

from murmura.node.daemon.amendments.service import Amendments
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.training.service import TrainingService
from murmura.node.machine.host.logs import DETAIL
from murmura.node.modes import info_of
from murmura.protocols.ids import PeerID
from murmura.protocols.learning.divergence import HALTED
from murmura.protocols.member.completion import (
    REQUEST,
    SERVICE,
    Barriers,
    CompletionReport,
    models_differ,
    report_untrusted,
)
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.shown import counted, duration
from murmura.protocols.status.services import CompletionSection, PresenceSection
from murmura.protocols.wire.formats import Format
from murmura.swarm.runtime.calls import CALL_FAILURES, Incoming
from murmura.swarm.runtime.calls.endpoints import SHORT
from murmura.swarm.runtime.calls.rpc import Rpc

log = logging.getLogger(__name__)

_POLL_S: Final = 1.0
_IDLE_POLL_S: Final = 10.0
"""For a node that does not train, which has to ask throughout the run."""
_REQUEST: Final[Format[None]] = Format(lambda data: None, lambda message: REQUEST)
COMPLETION: Final = Rpc(SERVICE, _REQUEST, Format(report_untrusted), timeout_s=20.0)
"""Patient, because a member does not answer while it loads torch."""
_ASKED_MAX: Final = 64
_DIAL_S: Final = 5.0


class Completion:
    """Tells members whether this node needs them. It asks them only at the end.

    Args:
      presence: returns what is known of absent members.
    """

    name = SERVICE

    def __init__(
        self, participation: Participation, presence: Callable[[], PresenceSection]
    ) -> None:
        self._presence = presence
        self._machine = participation.machine
        self._participation = participation
        self.abandoned: list[str] = []
        """The names of the members for which `wait` ran out of time."""
        self.resting_with = ""
        """The hash of the final model of a node that has it only on disk."""
        self._started_s = trio.current_time()
        self._is_collecting = False
        self._has_passed = False
        """Both barriers. This holds during the drain, when the mode no longer reports its end."""
        self._collected = ""
        """The hash of the model that was collected last."""
        self._reports: dict[PeerID, CompletionReport] = {}
        self._barriers = self._new_barriers()
        self._endpoints = participation.run_endpoints(SHORT)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        await self._endpoints.open(COMPLETION.serve(self._answer))
        task_status.started()
        await trio.sleep_forever()

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> CompletionSection:
        return {"awaited": sorted(map(str, self._barriers.awaited))}

    @property
    def is_finished(self) -> bool:
        """Whether this node's own training is over, with no amendment pending."""
        return bool(self._participation.progress().finished) and not self.is_amending

    @property
    def has_result(self) -> bool:
        """Whether this node has finished, and has written any export that it is to write."""
        return self._has_passed or (self.is_finished and not self._is_collecting)

    async def is_needed(self) -> bool:
        """Ask whether a connected member has yet to get its result."""
        await self._ask_members()
        return any(report.working or report.collecting for report in self._reports.values())

    async def is_settled(self) -> bool:
        """Ask whether this node's final model is the run's, without waiting for any member."""
        await self._ask_members()
        phase = self._report().phase
        may_differ = any(each.finished or each.phase != phase for each in self._reports.values())
        is_awaited = self.is_amending or self._awaits_redial(trio.current_time())
        return self._is_active and not (may_differ or is_awaited)

    @property
    def is_amending(self) -> bool:
        amendments = self._machine.services.find(Amendments)
        return amendments is not None and bool(amendments.status()["pending"])

    @property
    def final_sha256(self) -> str:
        training = self._machine.services.find(TrainingService)
        return training.final_sha256 if training else ""

    async def wait_for_other_result(self) -> None:
        """After `wait`, return once this node has adopted another final model."""
        while not self._has_other_result:  # noqa: ASYNC110 - polls
            await trio.sleep(_POLL_S)

    @property
    def _has_other_result(self) -> bool:
        return models_differ(self._collected, self.final_sha256)

    async def wait(self, collect: Callable[[], Awaitable[None]] | None = None) -> None:
        """Return once the run is over, and connected members have had time to get its result.

        Args:
          collect: called while the members are still online.
        """
        while not await self._pass_barriers(collect):  # noqa: ASYNC110 - polls
            await trio.sleep(_POLL_S)
        self.abandoned = sorted(map(self._participation.names.name_of, self._barriers.awaited))
        if self.abandoned:
            names = ", ".join(self.abandoned)
            log.warning("no longer waiting for members that may lack the final model: %s", names)
        await self._wait_for_own_stage()
        self._has_passed = True

    async def _wait_for_own_stage(self) -> None:
        """With a full disk, a stage's final state is only in its hosts' memory."""
        run = self._participation.run
        checkpoints = self._participation.checkpoints
        if not (checkpoints.unwritten and info_of(run.mode).stages(run)):
            return
        wait_s = self._machine.config.finish_wait_s
        log.warning("waiting up to %s for room to store this node's stage", duration(wait_s))
        with trio.move_on_after(wait_s):
            while checkpoints.unwritten:  # noqa: ASYNC110 - polls
                await trio.sleep(_POLL_S)

    async def _pass_barriers(self, collect: Callable[[], Awaitable[None]] | None) -> bool:
        """Return False as soon as this node turns out not to be at the end."""
        self._is_collecting = True
        self._barriers = self._new_barriers()
        if not await self._until(self._may_collect):
            return False
        before = self.final_sha256
        if collect is not None:
            await collect()
        self._collected = before or self.final_sha256
        self._is_collecting = False
        return await self._until(self._may_leave) and not self._has_other_result

    def _may_collect(
        self, now_s: float, own: CompletionReport, members: dict[PeerID, CompletionReport]
    ) -> bool:
        return not self._awaits_redial(now_s) and self._barriers.may_collect(now_s, own, members)

    def _may_leave(
        self, now_s: float, own: CompletionReport, members: dict[PeerID, CompletionReport]
    ) -> bool:
        return self._barriers.may_leave(now_s, own, members, self._machine.rates.sent_bytes)

    def _awaits_redial(self, now_s: float) -> bool:
        """Tell whether an absent member may have finished first, and has had no time to dial us."""
        redialled_s = self._started_s + self._machine.config.isolated_after_s + _DIAL_S
        if now_s >= redialled_s or not self._participation.progress().samples_trained:
            return False
        return any(
            contact["may_be_further"] and contact["seconds_ago"] > now_s - self._started_s
            for contact in self._presence()["last_contacts"]
        )

    async def _until(
        self, is_open: Callable[[float, CompletionReport, dict[PeerID, CompletionReport]], bool]
    ) -> bool:
        has_told = False
        while self._may_end:
            await self._ask_members()
            if self._may_end and is_open(trio.current_time(), self._report(), self._reports):
                return True
            awaited = self._barriers.awaited
            if awaited and not has_told:
                has_told = True
                log.info(
                    "waiting up to %s for %s to get the final model",
                    duration(self._machine.config.finish_wait_s),
                    counted(len(awaited), "member"),
                    extra=DETAIL,
                )
            await trio.sleep(_POLL_S if awaited or self.is_finished else _IDLE_POLL_S)
        return False

    @property
    def _may_end(self) -> bool:
        if not (self._is_active and self._participation.training) or self.is_amending:
            return False
        return self.is_finished or not self._machine.config.train

    @property
    def _is_active(self) -> bool:
        lifecycle = self._machine.lifecycle
        is_paused = lifecycle.snapshot.state is LifecycleState.PAUSED
        return lifecycle.takes_work and not (is_paused or self._machine.pausing.is_resting)

    def _new_barriers(self) -> Barriers:
        config = self._machine.config
        return Barriers(config.finish_wait_s, trains=config.train)

    def _report(self) -> CompletionReport:
        run = self._participation.membership.spec
        training = self._machine.services.find(TrainingService)
        progress = self._participation.progress()
        is_active = self._is_active and progress.waiting_for != HALTED
        has_nothing = progress.step is None and not self._participation.checkpoints.has_any
        only_follows = progress.only_follows or has_nothing
        stored = self.resting_with if self._machine.pausing.is_resting else ""
        is_training = self._machine.config.train and not self.is_finished
        is_busy = is_training or (training is not None and training.is_replicating())
        return CompletionReport(
            phase=run.phase_id if run else None,
            finished=self.is_finished or bool(stored),
            working=is_active and is_busy and not only_follows,
            collecting=is_active and (self._is_collecting or (is_busy and only_follows)),
            final=self.final_sha256 or stored,
        )

    @COMPLETION.handler
    async def _answer(self, incoming: Incoming, request: None) -> CompletionReport:
        return self._report()

    async def _ask_members(self) -> None:
        """A member that is connected but silent keeps its last report."""
        connected = await self._machine.host.peers()
        peers = sorted(connected, key=lambda peer: peer not in self._reports)[:_ASKED_MAX]
        self._reports = {peer: self._reports[peer] for peer in peers if peer in self._reports}
        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(self._ask, peer)

    async def _ask(self, peer: PeerID) -> None:
        caller = self._participation.caller
        with suppress(*CALL_FAILURES):
            self._reports[peer] = await COMPLETION.ask(caller, peer, None)

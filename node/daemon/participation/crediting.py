"""The service that stores the ledger of contributions and completes it from members' reports.

It also records who was present during training, since helpers and slow members earn no credit.
"""

from __future__ import annotations

import logging
from contextlib import aclosing, suppress
from pkgutil import resolve_name
from typing import Final

import trio

from murmura.node.daemon.participation.participation import Participation
from murmura.node.errors import NodeError
from murmura.node.modes import info_of
from murmura.node.stored.history.contributions import (
    read_history,
    read_ledger,
    unit_of,
    write_history,
    write_ledger,
)
from murmura.node.stored.history.participants import read_attendance, write_attendance
from murmura.node.stored.lifetime import Work, totals, work_elsewhere, work_of
from murmura.node.stored.run.siblings import read_siblings
from murmura.protocols.ids import PeerID
from murmura.protocols.member.contributions.ledger import ENTRIES_MAX, LedgerState, Terms
from murmura.protocols.member.contributions.pace import Pace
from murmura.protocols.member.contributions.report import (
    REPORTED_MAX,
    ContributionsReport,
    summarize,
)
from murmura.protocols.network.invite import check_address
from murmura.protocols.run.public import DetailedStatus
from murmura.protocols.status.node import named_sections
from murmura.protocols.status.services import ContributionsSection
from murmura.swarm.runtime.public_rpcs import DETAILED, STATUS
from murmura.swarm.runtime.waiting import GrowingPause

log = logging.getLogger(__name__)

_TICK_S: Final = 1.0
_SAVE_EVERY_S: Final = 10.0
_ASK_EVERY_S: Final = 60.0
_TIMEOUT_S: Final = 3.0
_ASKED_MAX: Final = 3


def terms_of(participation: Participation) -> Terms:
    run = participation.run
    stepping = info_of(run.mode).stepping(run)
    shares_steps = stepping != "independent"
    return Terms(
        me=participation.peer_id,
        stepping=stepping,
        batch=run.training.batch,
        steps=run.training.steps,
        phase=run.amendment.number if run.amendment and shares_steps else 0,
        first_step=run.origin.step if shares_steps else run.first_step,
        origin=run.origin.number if shares_steps else 0,
        stages=info_of(run.mode).stages(run),
    )


class Crediting:
    name = "contributions"

    def __init__(self, participation: Participation) -> None:
        self._participation = participation
        self._machine = participation.machine
        self._saved = LedgerState()
        self._problem: str | None = None
        self._switched = trio.Event()
        self._own = {participation.peer_id, *read_siblings(participation.membership.folder)}
        self._elsewhere: list[Work] = []
        self._pace = Pace()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        participation = self._participation
        task_status.started()
        await participation.joining.run_known.wait()
        if not participation.ledger.is_open:  # not in a thread: training must find it open
            self._saved = read_ledger(participation.membership.folder)
            participation.ledger.open(
                terms_of(participation), self._saved, read_history(participation.membership.folder)
            )
        participation.ledger.on_switch = self._note_switch
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_saving)
            nursery.start_soon(self._keep_asking)
            nursery.start_soon(self._read_other_runs)
            nursery.start_soon(self._keep_attendance)
            while True:
                self._publish()
                await trio.sleep(_TICK_S)

    async def drain(self, deadline_s: float) -> None:
        """The ledger is saved after training has stopped."""

    def status(self) -> ContributionsSection:
        report = self._participation.contributions
        lifetime = totals([*self._elsewhere, work_of(report.entries, report.unit, self._own)])
        table = summarize(report.entries, report.unit)
        for row, entry in zip(table["contributors"], report.entries, strict=True):
            speed = self._pace.speed(entry.peer)
            row["total"] = round(self._pace.total(entry.peer) * report.unit.per_sample)
            row["per_second"] = speed and round(speed * report.unit.per_sample, 3)
            row["is_idle"] = self._pace.is_idle(trio.current_time(), entry.peer)
        return {
            "unit": table["unit"],
            "contributors": table["contributors"],
            "lifetime": lifetime,
            "problem": self._problem,
        }

    async def _read_other_runs(self) -> None:
        machine = self._machine
        run = self._participation.membership.run_id
        self._elsewhere = await trio.to_thread.run_sync(
            work_elsewhere, machine.paths, machine.peer_id, run
        )

    async def _keep_attendance(self) -> None:
        participation = self._participation
        membership = participation.membership
        stored = read_attendance(membership.folder, membership.run_id)
        seen = dict(stored)
        while True:
            # A restarted node learns only later that its run has finished; the ledger knows at once.
            has_steps_left = self._saved.step < participation.run.training.steps
            if has_steps_left and not participation.progress().finished:
                members = set(map(check_address, membership.remembered))
                for peer in await self._machine.host.peers():
                    if peer in members and (peer in seen or len(seen) < ENTRIES_MAX):
                        seen[peer] = participation.names.known.get(peer) or seen.get(peer, "")
            if seen != stored:
                with suppress(OSError):  # a full disk is reported for the ledger
                    await trio.to_thread.run_sync(
                        write_attendance, membership.folder, membership.run_id, seen
                    )
                    stored = dict(seen)
            await trio.sleep(_TICK_S)

    def _note_switch(self) -> None:
        """Members must not get the old table from a node that is on their lineage."""
        self._pace = Pace()  # the run has discarded work
        self._publish_table()
        self._switched.set()

    def _publish(self) -> None:
        self._participation.ledger.advance(self._participation.progress().step or 0)
        self._publish_table()

    def _publish_table(self) -> None:
        participation = self._participation
        participation.ledger.rename(
            participation.names.known | {self._machine.peer_id: self._machine.config.name}
        )
        participation.contributions = ContributionsReport(
            name=self._machine.config.name,
            unit=unit_of(participation.run),
            entries=participation.ledger.entries()[:REPORTED_MAX],
        )
        self._pace.observe(trio.current_time(), participation.contributions.entries)

    async def _keep_saving(self) -> None:
        while True:
            try:
                with trio.move_on_after(_SAVE_EVERY_S):
                    await self._switched.wait()
                self._switched = trio.Event()
            finally:  # also on shutdown
                with trio.CancelScope(shield=True):
                    await self._save()

    async def _save(self) -> None:
        self._publish()
        state = self._participation.ledger.state()
        if state == self._saved:
            return
        folder = self._participation.membership.folder
        history = self._participation.ledger.history()
        try:
            await trio.to_thread.run_sync(write_history, folder, history)
            await trio.to_thread.run_sync(write_ledger, folder, state)
        except NodeError as error:
            log.warning("contributions not saved: reason=%s", error.reason)
            self._problem = error.reason
        else:
            self._saved = state
            self._problem = None

    async def _keep_asking(self) -> None:
        """Ask often after the membership or the lineage changes or the run finishes, and then back off."""
        before = None
        pause = GrowingPause(first_s=_TICK_S, longest_s=_ASK_EVERY_S)
        due_s = 0.0
        while True:
            await trio.sleep(_TICK_S)
            progress = self._participation.progress()
            now = (
                progress.in_run,
                progress.peers,
                progress.finished,
                self._participation.ledger.switches,
            )
            if now != before:
                before = now
                pause.reset()
                due_s = 0.0
            if progress.step is not None and trio.current_time() >= due_s:
                await ask_members(self._participation)
                pause.double()
                due_s = trio.current_time() + pause.seconds


async def ask_members(participation: Participation) -> None:
    """Complete the ledger from the reports of a few members."""
    machine = participation.machine
    if not participation.ledger.is_open:
        return
    sections = named_sections(machine.services.status())
    listed = {row["peer_id"] for each in sections.values() for row in each.get("members", ())}
    members = sorted(listed - {str(machine.peer_id)})
    asked = [
        PeerID.from_text(m) for m in machine.rng.sample(members, min(_ASKED_MAX, len(members)))
    ]
    switches = participation.ledger.switches
    if same_lineage := info_of(participation.run.mode).same_lineage:
        section = sections.get(participation.run.mode, {})
        async with aclosing(participation.phase_caller()) as caller:
            asked = await resolve_name(same_lineage)(
                caller, asked, section, participation.progress().role
            )
    replies = await STATUS.ask_all(participation.caller, asked, DETAILED, timeout_s=_TIMEOUT_S)
    reports = {
        peer: status.contributions
        for peer, status in replies.items()
        if status.run == participation.membership.run_id and isinstance(status, DetailedStatus)
    }
    if switches == participation.ledger.switches:
        participation.ledger.advance(participation.progress().step or 0)
        participation.ledger.merge_untrusted(reports)

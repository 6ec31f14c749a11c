"""The service that drives `protocols.member.presence`, and decides what members learn of a problem."""

from __future__ import annotations

import math
import re
import time
from contextlib import suppress
from typing import Final

import trio

from murmura.node.daemon.monitoring.sources import place_name
from murmura.node.daemon.monitoring.status import unhealthy_reasons
from murmura.node.daemon.participation.participation import Participation
from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.reachability.connections import LAST_PING_S
from murmura.protocols.ids import PeerID
from murmura.protocols.member.end_date import in_utc
from murmura.protocols.member.last_contacts import Contact, LastContacts
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.member.pausing import Hours, hours_from_text
from murmura.protocols.member.presence import (
    DATA_NAME_MAX,
    DETAILS_SERVICE,
    PROBLEM_MAX,
    SERVICE,
    Details,
    DetailsRequest,
    PresenceTable,
    SelfReport,
    Update,
)
from murmura.protocols.schema import encode
from murmura.protocols.shown import shown
from murmura.protocols.status.services import PresenceSection
from murmura.protocols.wire.formats import EMPTY, plain
from murmura.swarm.runtime.calls import CALL_FAILURES, Incoming
from murmura.swarm.runtime.calls.endpoints import SHORT
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.state.sealed import read_record, write_sealed

PRESENCE: Final = Rpc(SERVICE, plain(Update), EMPTY, timeout_s=20.0)
DETAILS: Final = Rpc(DETAILS_SERVICE, plain(DetailsRequest), plain(Details), timeout_s=20.0)
WITHHELD: Final = "a problem, which `murmura status` explains on its machine"
_TICK_S: Final = 2.0
_PAUSE_MAX_S: Final = 1e9
_FAREWELL_S: Final = 3.0
_FAREWELL_POLL_S: Final = 0.05
_FILE: Final = "contacts.msgpack"
_STORE_S: Final = 300.0
"""After a crash, the stored times are this much too early at most."""
_PATH: Final = re.compile(r"""(?<![\w/])~?/[^\s,;:'"`)]+""")


class Presence:
    """Exchanges reports with the connected members, also during a pause."""

    name = SERVICE

    def __init__(self, participation: Participation) -> None:
        self._machine = participation.machine
        self._participation = participation
        self.table = PresenceTable()
        self._endpoints = participation.run_endpoints(SHORT)
        membership = participation.membership
        self._path = membership.folder / _FILE
        self._contacts = read_record(LastContacts, self._path, membership.run_id) or LastContacts()
        self._stored_s = -math.inf
        self._stored_facts = self._facts
        self._has_had_company = False
        participation.names.learn({each.peer: each.name for each in self._contacts.contacts})

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        machine = self._machine
        await self._endpoints.open(PRESENCE.serve(self._answer) | DETAILS.serve(self._tell_details))
        task_status.started()
        async with trio.open_nursery() as nursery:
            while True:
                self.table.connected(trio.current_time(), set(await machine.host.peers()))
                self._note_company()
                self._store_if_due()
                self._send_updates(nursery)
                peer = self.table.take_ping(trio.current_time())
                if peer is not None and not machine.rates.is_exhausted:
                    nursery.start_soon(self._ping, peer)
                peer = self.table.take_question(trio.current_time())
                if peer is not None and not machine.rates.is_exhausted:
                    nursery.start_soon(self._ask_details, peer)
                await trio.sleep(_TICK_S)

    async def drain(self, deadline_s: float) -> None:
        """Tell the members that this node stops. If it leaves for good, the last one is not isolated."""
        if self._has_had_company:
            self._store_contacts()
        if self._machine.lifecycle.starts_again:
            return
        with trio.move_on_after(min(deadline_s, _FAREWELL_S)):
            async with trio.open_nursery() as nursery:
                self._send_updates(nursery)
                while self.table.is_sending:
                    await trio.sleep(_FAREWELL_POLL_S)
                    self._send_updates(nursery)
                nursery.cancel_scope.cancel()

    def status(self) -> PresenceSection:
        absent = self._contacts.without(self.table.reports)
        hours = {contact.peer: contact.hours for contact in self._contacts.contacts}
        hours[self._machine.peer_id] = self._own_hours()
        latest = self.table.validation_until(self._participation.progress().step or 0)
        return {
            "reports": [
                {
                    "peer_id": str(peer),
                    "state": report.state,
                    "problem": report.problem or None,
                    "pause_seconds_left": _seconds_until(report.resumes_unix_s),
                }
                for peer, report in self.table.reports.items()
            ],
            "absent": [{"peer_id": str(peer)} for peer in self.table.absent],
            "last_contacts": [
                {
                    "peer_id": str(contact.peer),
                    "seconds_ago": _seconds_since(contact),
                    "may_be_further": self._has_invited and not contact.has_stopped,
                    "has_stopped": contact.has_stopped,
                }
                for contact in absent
                if not contact.has_left
            ],
            "left": [
                {"peer_id": str(contact.peer), "seconds_ago": _seconds_since(contact)}
                for contact in absent
                if contact.has_left
            ],
            "hours": [
                {"peer_id": str(peer), "minutes_utc": [[each.begin, each.end] for each in its]}
                for peer, its in hours.items()
                if its
            ],
            "responding": self.table.responding,
            "others_left": self.table.others_left,
            "validation": {"step": latest.step, "loss": latest.loss} if latest else None,
        }

    @property
    def left(self) -> list[PeerID]:
        """The members that have left for good, also before this start."""
        return self._contacts.left

    def own_report(self) -> SelfReport:
        participation = self._participation
        lifecycle = self._machine.lifecycle
        state = LifecycleState.LEFT if participation.has_left else lifecycle.snapshot.state
        skipped = participation.skip_reason and f"skipping this run: {participation.skip_reason}"
        problem = skipped or next(iter(unhealthy_reasons(participation)), "")
        run = participation.membership.spec
        is_private = participation.membership.run_key is not None
        may_quote = is_private and run is not None and not run.has_own_data
        left_s = self._machine.pausing.status()["seconds_left"]
        return SelfReport(
            name=self._machine.config.name,
            state=state.value,
            problem=problem and (for_members(problem) if may_quote else WITHHELD),
            resumes_unix_s=None if left_s is None else _minute_after(left_s),
        )

    @property
    def _has_invited(self) -> bool:
        """Whether the run began here: this node has neither an invite nor a bootstrap address."""
        return not self._participation.membership.addresses

    def _note_company(self) -> None:
        """An inviter that resumes without its guests is no more isolated than it was before them."""
        lifecycle = self._machine.lifecycle
        self._has_had_company |= not self.table.is_alone
        is_first = self._has_invited and not self._has_had_company
        continues_alone = is_first and self._participation.progress().in_run
        if continues_alone:
            lifecycle.joined("continuing without the other members")
        self._contacts = self._contacts.updated(unix_s(), self.table.reports, self.table.left)
        lifecycle.others_left = self.table.others_left or continues_alone or self._is_left_to_finish

    @property
    def _is_left_to_finish(self) -> bool:
        """Whether the others have announced their stop, and this node has begun or delivers the run."""
        contacts = self._contacts.without(self.left)
        have_stopped = bool(contacts) and all(contact.has_stopped for contact in contacts)
        return have_stopped and (self._has_invited or self._machine.config.deliver)

    @property
    def _facts(self) -> set[object]:
        """What is stored as soon as it changes."""
        return {(each.peer, each.has_left, each.hours) for each in self._contacts.contacts}

    def _store_if_due(self) -> None:
        is_old = self.table.reports and trio.current_time() >= self._stored_s + _STORE_S
        if is_old or self._facts != self._stored_facts:
            self._store_contacts()

    def _store_contacts(self) -> None:
        self._stored_facts = self._facts
        self._stored_s = trio.current_time()
        with suppress(OSError):
            write_sealed(self._path, self._participation.membership.run_id, encode(self._contacts))

    def _send_updates(self, nursery: trio.Nursery) -> None:
        if self.table.is_alone:
            return
        for peer, update in self.table.take_updates(trio.current_time(), self.own_report()).items():
            nursery.start_soon(self._send, peer, update)

    async def _send(self, peer: PeerID, update: Update) -> None:
        arrived = False
        try:
            with suppress(*CALL_FAILURES):
                await PRESENCE.ask(self._participation.caller, peer, update)
                arrived = True
        finally:
            self.table.sent(peer, arrived=arrived)

    async def _ping(self, peer: PeerID) -> None:
        self.table.pinged(peer, answered=await self._machine.network.ping(peer, LAST_PING_S))

    async def _ask_details(self, peer: PeerID) -> None:
        participation = self._participation
        with suppress(*CALL_FAILURES):
            details = await DETAILS.ask(participation.caller, peer, DetailsRequest())
            self._contacts = self._contacts.with_hours(peer, details.hours)
            self.table.answered(peer, details)
            participation.reported_data = details.data_name or participation.reported_data

    def _own_hours(self) -> tuple[Hours, ...]:
        hours = map(hours_from_text, self._machine.config.schedule_hours)
        return in_utc(hours, time.localtime(unix_s()).tm_gmtoff)

    @DETAILS.handler
    async def _tell_details(self, incoming: Incoming, request: DetailsRequest) -> Details:
        participation = self._participation
        run = participation.membership.spec
        if run is None or run.has_own_data:
            return Details(hours=self._own_hours())
        transfers = participation.transfers
        is_shared = run.data.is_shareable and transfers.shares_text
        place = transfers.data_place if is_shared else ""
        name = shown(place_name(place, self._machine.paths.state_dir))
        entries = participation.checkpoints.best.history.entries
        return Details(
            hours=self._own_hours(),
            validation=entries[-1] if entries and run.shares_steps else None,
            data_name=name if len(name.encode()) <= DATA_NAME_MAX else "",
        )

    @PRESENCE.handler
    async def _answer(self, incoming: Incoming, update: Update) -> None:
        self.table.received(incoming.peer, update)
        self._note_company()
        if update.report:
            self._participation.names.learn({incoming.peer: update.report.name})


def _seconds_since(contact: Contact) -> int:
    return max(0, round(unix_s() - contact.unix_s))


def _minute_after(seconds: float) -> int:
    """Round the time, so that the report stays the same during a pause."""
    return 60 * round((unix_s() + min(seconds, _PAUSE_MAX_S)) / 60)


def _seconds_until(end_unix_s: int | None) -> int | None:
    return None if end_unix_s is None else max(0, round(end_unix_s - unix_s()))


def for_members(problem: str) -> str:
    """Return a problem as one bounded line without absolute paths, which may name the user."""
    line = shown(_PATH.sub("PATH", " ".join(problem.split())))
    return line if len(line) <= PROBLEM_MAX else f"{line[: PROBLEM_MAX - 3]}..."

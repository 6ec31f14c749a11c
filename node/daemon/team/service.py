"""The service that drives `protocols.owner.team.member`. It works before a node has joined its run."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, assert_never

import trio

from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.team.founding import announcement_of, complete_run
from murmura.node.daemon.team.upcoming import UpcomingRuns
from murmura.node.errors import ConfigError
from murmura.node.machine.host.identity import verify_signature
from murmura.node.machine.host.logs import DISPLAY
from murmura.node.stored.amendments.store import inherit_access
from murmura.node.stored.run.versions import read_version
from murmura.node.stored.team.store import ADDRESSES_MAX, Entered, Queued, RunSettings, Team, Teams
from murmura.node.stored.team.succession import succeeding_team
from murmura.protocols.core import ContactsFound, Received, Send
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.network.invite import check_address, invite_from_text
from murmura.protocols.owner.amendments.chain import BYTES_MAX, Signed
from murmura.protocols.owner.team.announcement import Announcement, content_of, team_key
from murmura.protocols.owner.team.member import (
    SERVICE,
    Effect,
    Enter,
    Event,
    Founded,
    Keep,
    Member,
    Question,
    Reply,
)
from murmura.protocols.run import run_from_canonical_bytes_untrusted
from murmura.protocols.shown import shown
from murmura.protocols.status.services import TeamSection
from murmura.protocols.wire.formats import plain
from murmura.protocols.wire.handshake import check_hello, protocol_of
from murmura.protocols.wire.ports import PeerUnreachableError
from murmura.protocols.wire.replies import ErrorReply, Hello
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Incoming, Service
from murmura.swarm.runtime.calls.rpc import Rpc

log = logging.getLogger(__name__)

_LOOK_S: Final = 2.0
_DIAL_S: Final = 10.0
_MOVED_ON: Final = (
    "the team has moved to a later run, so this model is not the newest; to take part, join with a"
    " new invite, or use `murmura join INVITE --follow` for all of the owner's runs"
)
_FOLLOWERS_AHEAD: Final = (
    "followers do not return to an earlier version; they can take part with"
    " `murmura join INVITE --no-follow`"
)
TEAM: Final = Rpc(SERVICE, plain(Question), plain(Reply), timeout_s=60.0)
_LIMITS: Final = Limits(header_bytes_max=BYTES_MAX + 4096, body_bytes_max=0, tensors_max=0)


class TeamService:
    """A node that does not follow still passes announcements on. Survives restarts of its task.

    Args:
      follows: replaces the node's setting. The preview of `murmura join` passes its operator's.
    """

    name = SERVICE

    def __init__(self, participation: Participation, *, follows: bool | None = None) -> None:
        self._participation = participation
        self._machine = machine = participation.machine
        self._membership = membership = participation.membership
        self._host = participation.allowlist.host  # this node's allowlist may be outdated
        self._teams = Teams(machine.paths)
        self._team = self._teams.of_run(membership.run_id)
        entered = self._team.entered if self._team else None
        is_here = entered is not None and content_of(entered.announcement).run == membership.run_id
        leads = bool(is_here and entered and entered.is_founder)
        self._follows = (machine.config.follow or leads) if follows is None else follows
        self._core = Member(
            membership.run_id,
            self._team.newest if self._team else None,
            follows=self._follows,
            owner=participation.owner_key,
            refuses=participation.allowlist.refuses,
            verify=verify_signature,
        )
        self._caller = Caller(
            self._host,
            hello=Hello(run=membership.run_id),
            run_key=team_key(membership.run_key) or None,
            guard=machine.guard,
            rates=machine.rates,
            limits=_LIMITS,
        )
        self._queued: tuple[Queued, ...] = ()
        self._upcoming = UpcomingRuns(participation, lambda: self._queued, participation.owner_key)
        self._asking: set[PeerID] = set()
        self._skipped = (
            participation.skip_reason and f"skipping this run: {participation.skip_reason}"
        )
        self._said = ""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        await Service(
            self._host,
            SERVICE,
            answer=self._answer,
            accept=self._accept,
            limits=_LIMITS,
            limits_for=lambda peer: TEAM.limits,
            guard=self._machine.guard,
            rates=self._machine.rates,
        ).start()
        async with trio.open_nursery() as self._nursery:
            await self._nursery.start(self._caller.run)
            self._nursery.start_soon(self._watch_queue)
            self._nursery.start_soon(self._upcoming.run)
            for effect in self._core.start(trio.current_time()):
                self._perform(effect)
            task_status.started()
            while True:
                self._membership.followers = self._team.addresses if self._team else ()
                peers = await self._contacts()
                self._feed(ContactsFound(trio.current_time(), peers))
                await trio.sleep(_LOOK_S)

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> TeamSection:
        return {
            "following": self._follows,
            "number": self._core.number,
            "queued": [entry.name for entry in self._queued],
            "upcoming": list(self._upcoming.names),
            "warning": self._warning or None,
        }

    @property
    def has_queue(self) -> bool:
        return bool(self._queued)

    @property
    def is_behind(self) -> bool:
        """Whether the team has moved on from this node's run."""
        return self._core.is_behind

    @property
    def _has_founded(self) -> bool:
        newest = self._core.newest
        return newest is not None and newest.permit.founder == self._machine.peer_id

    @property
    def _can_move(self) -> bool:
        """A preview only records a move, which the node's first start then makes."""
        return self._machine.lifecycle.takes_work and not self._machine.pausing.embedded

    @property
    def _warning(self) -> str:
        team = self._team
        if self.is_behind and self._has_founded and team and team.entered is None:
            return _FOLLOWERS_AHEAD if team.addresses else ""  # the owner has chosen this version
        if self.is_behind and self._can_move and not self._follows:
            return _MOVED_ON
        return self._skipped or next(iter(self._core.obstacles.values()), "")

    # --- talking to members ---

    async def _contacts(self) -> tuple[PeerID, ...]:
        """After a change of run, only one side may be able to dial, so both try."""
        run = self._membership.spec
        if run is not None and not run.security.owner_key:
            return ()
        known = map(check_address, self._addresses() if self._follows or self._has_founded else ())
        return tuple(dict.fromkeys((*await self._host.peers(), *known)))

    def _addresses(self) -> tuple[str, ...]:
        earlier = self._team.addresses if self._team else ()
        present = self._membership.targets(self._machine.peer_id)
        return tuple(dict.fromkeys((*present, *earlier)))[:ADDRESSES_MAX]

    async def _ask(self, peer: PeerID, question: Question) -> None:
        try:
            for address in self._addresses():
                if check_address(address) == peer and peer not in await self._host.peers():
                    with trio.move_on_after(_DIAL_S), suppress(PeerUnreachableError, ValueError):
                        await self._machine.host.connect(address)
            if peer not in await self._host.peers():
                return
            with suppress(*CALL_FAILURES):  # the core asks again
                reply = await TEAM.ask(self._caller, peer, question)
                self._feed(Received(trio.current_time(), peer, reply))
        finally:
            self._asking.discard(peer)

    def _accept(self, peer: PeerID, hello: Hello) -> ErrorReply | None:
        """Accept the members of this run and of the team's earlier ones."""
        ours = self._membership.run_id
        earlier = self._core.newest.earlier if self._core.newest else ()
        keys = {each.run: each.team_key for each in earlier}
        keys[ours] = team_key(self._membership.run_key)
        run = hello.run if hello.run is not None and hello.run in keys else ours
        return check_hello(
            hello,
            run=run,
            run_key=keys[run] or None,
            protocol=protocol_of(SERVICE),
            opener=peer,
            server=self._machine.peer_id,
        )

    @TEAM.handler
    async def _answer(self, incoming: Incoming, question: Question) -> Reply:
        return self._core.answer(incoming.peer, question, incoming.hello.run)

    # --- starting the next run ---

    async def _watch_queue(self) -> None:
        await self._participation.joining.run_known.wait()
        if self._team is None:
            await self._announce_version()
        while True:
            head = self._read_queue()
            async with trio.open_nursery() as nursery:
                if head is not None:
                    nursery.start_soon(self._found, head)
                while self._read_queue() == head:  # noqa: ASYNC110 - a command writes the file
                    await trio.sleep(_LOOK_S)
                nursery.cancel_scope.cancel()

    async def _announce_version(self) -> None:
        """If this run is the next version of a job, lead the members of the earlier ones here."""
        machine = self._machine
        version = read_version(self._membership.folder, self._membership.run_id)
        if version is None or version.permit is None:
            return
        while not (addresses := machine.host.addresses()):  # noqa: ASYNC110 - polls
            await trio.sleep(_LOOK_S)
        team = succeeding_team(
            machine.paths, self._membership, version.permit, addresses, machine.signer
        )
        if team is not None:
            self._team = team
            self._feed(Founded(trio.current_time(), team.newest))

    def _read_queue(self) -> Queued | None:
        """Return the next run that this node is to start."""
        runs = self._core.newest.runs if self._core.newest else (self._membership.run_id,)
        self._queued = () if self._core.is_behind else self._teams.queued(runs)
        return next(iter(self._queued), None)

    async def _found(self, entry: Queued) -> None:
        if entry.interrupts != self._membership.run_id:
            await complete_run(self._participation)
        announcement = announcement_of(self._participation, entry, self._core.newest)
        chain = self._participation.amendments()
        if chain is None or not entry.permit.is_from(chain.owner, verify_signature):
            raise ConfigError(f"the run {entry.name} was queued by a former owner")
        if self._read_queue() == entry:
            self._feed(Founded(trio.current_time(), announcement.signed(self._machine.signer)))

    # --- effects ---

    def _feed(self, event: Event) -> None:
        for effect in self._core.handle(event):
            self._perform(effect)
        if self._warning not in ("", self._said):
            self._said = self._warning
            log.warning("team: %s", shown(self._said))

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Send(peer, question):
                if peer not in self._asking:
                    self._asking.add(peer)
                    self._nursery.start_soon(self._ask, peer, question)
            case Keep(signed):
                self._keep(signed)
                if not self._core.is_behind:
                    self._inherit(content_of(signed))
            case Enter(signed):
                self._enter(signed)
            case _:
                assert_never(effect)

    def _enter(self, signed: Signed) -> None:
        later = content_of(signed)
        own = next((entry for entry in self._queued if entry.permit == later.permit), None)
        if own is None and (obstacle := self._obstacle(later)):
            self._skipped = f"skipping the team's run {later.run.short}: {obstacle}"
            self._keep(signed)
            return
        settings = own.settings if own else RunSettings()
        self._keep(signed, Entered(signed, settings, is_founder=own is not None))
        log.info("team: moving to run number %d (%s)", later.number, later.run.short, extra=DISPLAY)
        lifecycle = self._machine.lifecycle
        if self._can_move:
            lifecycle.drain_to_restart("for the team's next run", self._machine.config.drain_s)

    def _obstacle(self, later: Announcement) -> str:
        """Say why this node cannot even be a helper in a run."""
        try:
            run_from_canonical_bytes_untrusted(later.canonical, later.run)
        except RemoteProtocolError as error:
            return error.reason
        paths = self._machine.paths
        if paths.kept_run(later.run).exists():  # its files must not reach another audience
            file = paths.run_dir(later.run) / "key"
            key = file.read_bytes() if file.exists() else b""
            if key != invite_from_text(later.invite).run_key:
                return "this machine has stored that run outside the team; join it with its invite"
        return ""

    def _keep(self, signed: Signed, entered: Entered | None = None) -> None:
        team = self._team or Team(newest=signed)
        self._team = replace(
            team, newest=signed, entered=entered or team.entered, addresses=self._addresses()
        )
        self._participation.checkpoints.results.store_small("the team's run", self._write)

    def _write(self) -> None:
        assert self._team is not None
        self._teams.keep(self._team)

    def _inherit(self, announcement: Announcement) -> None:
        """A node that has joined a later run with that run's invite learns the team's bans."""
        write = partial(inherit_access, self._membership.folder, announcement.access)
        self._participation.checkpoints.results.store_small("the team's bans", write)
        chain = self._participation.amendments()
        if chain is None or not chain.entries:
            self._participation.allowlist.access = announcement.access

"""Fetches the description of a run, so that its costs are known before this machine takes part."""

from __future__ import annotations

import signal
import statistics
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import trio

from murmura.node.daemon.amendments.service import Amendments
from murmura.node.daemon.assembly.daemon import serve
from murmura.node.daemon.assembly.startup import Startup, prepared
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.team.service import TeamService
from murmura.node.errors import NodeError, what_a_person_can_fix
from murmura.node.machine.host.config import EffectiveSettings
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.forecast.joining import RunState
from murmura.node.stored.run.model_store import FILE_LIST
from murmura.node.stored.team.store import Teams
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import RunID
from murmura.protocols.owner.team.announcement import content_of
from murmura.protocols.run import RunSpec, run_from_canonical_bytes_untrusted
from murmura.protocols.run.files import LIST_BYTES_MAX
from murmura.protocols.run.public import PublicStatus
from murmura.swarm.inputs.files.fetching import FileFetcher
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.public_rpcs import BRIEF, STATUS
from murmura.swarm.runtime.state.chunks import FetchError

_LIST_S: Final = 30.0
"""A member that has just started serves the model's file list only once it has hashed the files."""
_OWN_RUN_S: Final = 10.0
"""Members that have stayed in the invite's run get this long to answer first."""
_AMENDMENTS_S: Final = 3.0
_POLL_S: Final = 0.1
_AGAIN_S: Final = 1.0
_DONORS_MAX: Final = 8
_IDLE_ROLES: Final = ("standby", "spare", "helps")


@dataclass(slots=True)
class _Heard:
    statuses: Sequence[PublicStatus] = ()
    amended: RunSpec | None = None


def preview(
    effective: EffectiveSettings, run_loop: Callable[..., bool] | None = None
) -> tuple[RunSpec, RunState]:
    """Connect as a helper until the run and its model's file list are stored. Raises NodeError.

    If the run's team has moved on, return the team's present run.
    """
    helper = effective.with_values(
        "preview", host=False, train=False, follow=False, page=False, http_listen="", device="cpu"
    )
    heard = _Heard()
    with prepared(helper) as startup:
        visit = partial(_visit, startup, heard, follows=effective.config.follow)
        try:
            if run_loop:
                run_loop(visit)
            else:
                trio.run(_until_interrupted, visit)
        except BaseExceptionGroup as group:
            if group.subgroup(KeyboardInterrupt):
                raise KeyboardInterrupt from group
            raise what_a_person_can_fix(group) from group
        membership = startup.membership
        run = heard.amended or membership.spec or _later_run(effective.paths, membership.run_id)
    return run, _state_of([status for status in heard.statuses if status.run == run.run_id])


def _state_of(statuses: Sequence[PublicStatus]) -> RunState:
    """A member's peers include this node, and members that have not answered."""
    active = [s for s in statuses if (s.in_run or s.step) and s.role not in _IDLE_ROLES]
    if not active:
        return RunState()
    members = statistics.median_low(status.peers or 1 for status in active)
    trainers = max(len(active), members - (len(statuses) - len(active)))
    return RunState(statistics.median_low(status.step or 0 for status in active), trainers)


def _later_run(paths: Paths, run_id: RunID) -> RunSpec:
    team = Teams(paths).of_run(run_id)
    if team is None or (later := content_of(team.newest)).run == run_id:
        raise NodeError("stopped before a member of the run answered")
    try:
        return run_from_canonical_bytes_untrusted(later.canonical, later.run)
    except RemoteProtocolError as error:
        raise NodeError(f"the team has moved to a later run: {error.reason}") from error


async def _until_interrupted(visit: Callable[[], Awaitable[bool]]) -> None:
    """Python's own handler is off if SIGINT was ignored at startup, and a finalizer may swallow it."""

    async def interrupt(received: AsyncIterator[int]) -> None:
        await anext(received)
        raise KeyboardInterrupt

    with trio.open_signal_receiver(signal.SIGINT) as received:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(interrupt, received)
            await visit()
            nursery.cancel_scope.cancel()


async def _visit(startup: Startup, heard: _Heard, *, follows: bool, **seams: Any) -> bool:
    async with trio.open_nursery() as nursery:

        def opened(participation: Participation) -> None:
            participation.is_previewing = True
            nursery.start_soon(_fetch_and_stop, participation, heard)
            nursery.start_soon(partial(_stop_if_moved, participation, follows=follows))

        await serve(startup, build_services=lambda _: (), opened=opened, **seams)
        nursery.cancel_scope.cancel()
    return False


async def _stop_if_moved(participation: Participation, *, follows: bool) -> None:
    """The members of a later run answer an earlier invite only through the team's service."""
    machine = participation.machine
    is_known = participation.joining.run_known.is_set
    await trio.sleep(_OWN_RUN_S)
    if is_known() or not machine.lifecycle.takes_work:
        return
    team = TeamService(participation, follows=follows)
    async with trio.open_nursery() as nursery:
        await nursery.start(team.run)
        while machine.lifecycle.takes_work and not is_known():
            if team.is_behind:
                machine.lifecycle.drain("the team has moved to a later run")
                break
            await trio.sleep(_AGAIN_S)
        nursery.cancel_scope.cancel()


async def _fetch_and_stop(participation: Participation, heard: _Heard) -> None:
    await participation.joining.run_known.wait()
    members = (await participation.transfers.shuffled_peers())[:_DONORS_MAX]
    heard.statuses = list((await STATUS.ask_all(participation.caller, members, BRIEF)).values())
    if members and participation.run.security.owner_key:
        with trio.move_on_after(_AMENDMENTS_S):
            await _hear_amendments(participation, heard)
    if model := participation.run.model.directory:
        async with ComputeThread("preview") as hashing:
            fetcher = FileFetcher(participation.caller, hashing)
            with trio.move_on_after(_LIST_S), suppress(OSError):
                await _fetch_list(participation, fetcher, model.sha256)
    participation.machine.lifecycle.drain("the run is known")


async def _hear_amendments(participation: Participation, heard: _Heard) -> None:
    while heard.amended is None:
        await trio.sleep(_POLL_S)
        amendments = participation.machine.services.find(Amendments)
        heard.amended = amendments.newest_run if amendments else None


async def _fetch_list(participation: Participation, fetcher: FileFetcher, sha256: str) -> None:
    place = participation.membership.folder / FILE_LIST
    while True:
        donors = (await participation.transfers.shuffled_peers())[:_DONORS_MAX]
        with suppress(FetchError):
            await fetcher.fetch(place, sha256, donors, bytes_max=LIST_BYTES_MAX)
            return
        await trio.sleep(_AGAIN_S)

"""The shell of the service `admission`: a peer offers its work before it downloads the state."""

from __future__ import annotations

import logging
import math
from dataclasses import replace
from typing import Final

import trio

from murmura.protocols.collective.adaptive.admission import Decision, Offer
from murmura.protocols.collective.adaptive.planning import AdaptivePlanning
from murmura.protocols.collective.collective import Collective
from murmura.protocols.collective.events import FetchState
from murmura.protocols.collective.plan import SECONDS_MAX
from murmura.protocols.ids import PeerID
from murmura.protocols.shown import duration
from murmura.protocols.wire.formats import plain
from murmura.swarm.collective.host_work import state_bytes
from murmura.swarm.collective.speeds import Speeds
from murmura.swarm.collective.timing import exchange_seconds, round_bytes
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Incoming
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.calls.link_test import link_test_wire, time_link
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.planning.estimates import ASSUMED_UPLOAD_BYTES_S

log = logging.getLogger(__name__)

ADMISSION: Final = Rpc("admission", plain(Offer), plain(Decision), timeout_s=8.0)
_PROBE_SHARE: Final = 1 / 32
"""Of a state: the most that a link test sends in each direction."""
_PAUSE_MIN_S: Final = 0.25
_PAUSE_MAX_S: Final = 15.0
"""Between a spare's offers."""
_MEASURE_S: Final = 30.0
"""A spare measures again after this long, and then ever less often. Others may have shared the link."""


class Offering:
    """One peer's side of the service."""

    def __init__(
        self,
        context: RunContext,
        caller: Caller,
        core: Collective[AdaptivePlanning],
        speeds: Speeds,
    ) -> None:
        self._run = context.run
        self._rng = context.rng
        self._caller = caller
        self._core = core
        self._speeds = speeds
        self._offer = Offer()
        self._valid_s = _MEASURE_S
        self._expires_s = math.inf

    def wire(self) -> dict[str, Endpoint]:
        return ADMISSION.serve(self.answer) | link_test_wire()

    @ADMISSION.handler
    async def answer(self, incoming: Incoming, offer: Offer) -> Decision:
        return self._core.planning.admission.answer(trio.current_time(), incoming.peer, offer)

    def another_saves(self) -> float | None:
        """See `Admission.another_saves`. A lone member has measured no link, and assumes a home's."""
        admission = self._core.planning.admission
        if (group := admission.group) is None:
            return None
        members = len(group.costs)
        upload_bytes_s = ASSUMED_UPLOAD_BYTES_S
        if group.link_s:
            upload_bytes_s = round_bytes(self._run, members) / group.link_s
        download_s = state_bytes(self._run, members) / upload_bytes_s
        exchange_s = exchange_seconds(self._run, upload_bytes_s, latency_s=0.0)
        return round(admission.another_saves(group, download_s, exchange_s), 2)

    async def may_fetch(self, wanted: FetchState) -> bool:
        """Return False if the members must be polled again first.

        That is so after every measurement, whatever the answer to it: the wanted state may have left
        the members' history meanwhile, and the core would then discard the download.
        """
        planning = self._core.planning
        assignment = planning.assignment
        has_share = self._core.state.ready and assignment.plan.share_of(assignment.name)
        if has_share or wanted.contest or wanted.repairs:
            return True
        if trio.current_time() >= self._expires_s:
            self._offer = Offer()
            self._expires_s = math.inf
        try:
            decision = await self._ask(wanted.peer)
            if decision.verdict == "join":
                self._admitted(decision)
                return True
            await self._follow(wanted.peer, decision)
        except CALL_FAILURES as error:
            log.info("no answer to this node's offer: peer=%s reason=%s", wanted.peer, error)
        return False

    async def _ask(self, peer: PeerID) -> Decision:
        has_state = bool(self._core.planning.assignment.fragment.version)
        offer = replace(self._offer, insists=has_state or not self._speeds.can_measure)
        return await ADMISSION.ask(self._caller, peer, offer)

    async def _follow(self, peer: PeerID, decision: Decision) -> None:
        if decision.verdict == "time-link" and not self._offer.download_s:
            await self._time_link(peer)
            decision = await self._ask(peer)
        if (
            decision.verdict == "time-step"
            and self._speeds.can_measure
            and not self._offer.sample_s
        ):
            sample_s = await self._speeds.own_sample_s(math.ceil(self._run.training.batch / 2))
            self._offer = replace(self._offer, sample_s=sample_s)
            decision = await self._ask(peer)
        if decision.verdict == "spare":
            await self._stand_by(decision)

    async def _time_link(self, peer: PeerID) -> None:
        size = state_bytes(self._run)
        link = await time_link(self._caller, peer, round(_PROBE_SHARE * size))
        slower_bytes_s = min(link.upload_bytes_s, link.download_bytes_s)
        exchange_s = exchange_seconds(self._run, slower_bytes_s, link.round_trip_s / 2)
        self._offer = Offer(
            download_s=min(SECONDS_MAX, size / link.download_bytes_s + link.round_trip_s),
            exchange_s=min(SECONDS_MAX, exchange_s),
        )

    async def _stand_by(self, decision: Decision) -> None:
        roster = self._core.planning.roster
        if not roster.was_declined:
            log.info(
                "this node is a spare, and will fetch only the result: the run ends in about %s,"
                " and would not end sooner with it; downloading the current model takes %s",
                duration(decision.seconds_left),
                duration(self._offer.download_s),
            )
        roster.was_declined = True
        if self._expires_s == math.inf:
            self._expires_s = trio.current_time() + self._valid_s * self._rng.uniform(1, 2)
            self._valid_s *= 2
        await trio.sleep(min(_PAUSE_MAX_S, max(_PAUSE_MIN_S, decision.seconds_left / 2)))

    def _admitted(self, decision: Decision) -> None:
        planning = self._core.planning
        planning.roster.was_declined = False
        if decision.link_s:
            planning.assignment.work.expect(self._offer.sample_s, decision.link_s)
        if decision.saves:
            log.info("this node joins: the run should end %.0f%% sooner", 100 * decision.saves)

"""Exchanges reports with the other nodes of the run."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from typing import Final, TypeVar

import trio

from murmura.moe.calls.rpcs import MEMBERS
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.result.messages import Message, ResultReport
from murmura.protocols.moe.safeguard import REPORT_LIFE_S
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller
from murmura.swarm.runtime.waiting import Changes

log = logging.getLogger(__name__)

Reply = TypeVar("Reply", bound=Message)

LOOK_S: Final = 0.5
_PAUSE_S: Final = 0.05
_EVERY_S: Final = 5.0

_ASKED_MAX: Final = 64


class Members:
    """Sends `own` report to the `listed` nodes: news at once, and otherwise every few seconds."""

    def __init__(
        self,
        caller: Caller,
        own: Callable[[], ResultReport],
        listed: Callable[[], Collection[PeerID]],
    ) -> None:
        self._caller = caller
        self.own = own
        self._listed = listed
        self._heard: dict[PeerID, tuple[float, ResultReport]] = {}
        self._told: dict[PeerID, tuple[float, object]] = {}
        self._asking: set[PeerID] = set()
        self._changed = Changes()

    @property
    def reports(self) -> Mapping[PeerID, ResultReport]:
        since_s = trio.current_time() - REPORT_LIFE_S
        return {peer: report for peer, (at_s, report) in self._heard.items() if at_s >= since_s}

    @property
    def has_asked_all(self) -> bool:
        return all(peer in self._told for peer in self._peers)

    @property
    def _peers(self) -> list[PeerID]:
        return sorted(self._listed())[:_ASKED_MAX]

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                listed = self._listed()
                self._heard = {peer: item for peer, item in self._heard.items() if peer in listed}
                self._told = {peer: item for peer, item in self._told.items() if peer in listed}
                news = _news(self.own())
                for peer in self._peers:
                    at_s, told = self._told.get(peer, (0.0, None))
                    is_due = told != news or trio.current_time() >= at_s + _EVERY_S
                    if is_due and peer not in self._asking:
                        self._asking.add(peer)
                        nursery.start_soon(self._exchange, peer)
                await self.wait_for_news()

    def note_news(self) -> None:
        """Note that our report or a member's has changed."""
        self._changed.notify()

    async def wait_for_news(self) -> None:
        """Wait at most LOOK_S. The pause bounds the work that a member's reports can cause."""
        changed = self._changed.upcoming()
        with trio.move_on_after(LOOK_S):
            await trio.sleep(_PAUSE_S)
            await changed.wait()

    async def refresh(self) -> None:
        """Exchange reports now, and forget the members that do not answer."""

        async def renew(peer: PeerID) -> None:
            if not await self._exchange(peer):
                self._heard.pop(peer, None)

        async with trio.open_nursery() as nursery:
            for peer in self._peers:
                nursery.start_soon(renew, peer)

    def hear(self, peer: PeerID, report: ResultReport) -> None:
        if peer in self._listed() and report.revision == self.own().revision:
            if peer in self._heard and _news(self._heard[peer][1]) != _news(report):
                self.note_news()
            self._heard[peer] = trio.current_time(), report

    async def ask(
        self, peer: PeerID, message: Message, shape: type[Reply], deadline_s: float | None = None
    ) -> Reply | None:
        rpc = MEMBERS.replying(MEMBERS.reply.only(shape))
        try:
            return await rpc.ask(self._caller, peer, message, timeout_s=deadline_s)
        except CALL_FAILURES as error:
            log.debug("no reply from a member: peer=%s reason=%s", peer, error)
            return None

    async def _exchange(self, peer: PeerID) -> bool:
        own = self.own()
        if (report := await self.ask(peer, own, ResultReport)) is not None:
            self.hear(peer, report)
        self._told[peer] = trio.current_time(), _news(own)
        self._asking.discard(peer)
        return report is not None


def _news(report: ResultReport) -> object:
    return report.is_done, report.final, report.stored, report.is_leaving, report.notes

"""The `fingerprint` service: serves this script's fingerprint and fetches each member's once."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection
from typing import Final

import trio

from murmura.protocols.ids import PeerID
from murmura.protocols.models.fingerprint import (
    FINGERPRINT_SERVICE,
    PAGE_ENTRIES,
    PAGES_MAX,
    Fingerprint,
    Page,
    PageRequest,
    digest_of,
)
from murmura.protocols.wire.formats import plain
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Incoming
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.calls.rpc import Rpc

log = logging.getLogger(__name__)

_POLL_S: Final = 1.0
FINGERPRINT: Final = Rpc(FINGERPRINT_SERVICE, plain(PageRequest), plain(Page), timeout_s=10.0)
_PEER_TIMEOUT_S: Final = 60.0
_KNOWN_MAX: Final = 64


class FingerprintExchange:
    """Compares fingerprints in the background; training never waits for it.

    Args:
      members: Returns the other peers in the run.
      report: Called with each distinct fingerprint that differs from `own`.
    """

    def __init__(
        self,
        own: Fingerprint,
        caller: Caller,
        *,
        members: Callable[[], Collection[PeerID]],
        report: Callable[[PeerID, Fingerprint], None],
    ) -> None:
        self._entries = list(own.items())
        self._digest = digest_of(own)
        self._caller = caller
        self._members = members
        self._report = report
        self._known = {self._digest}
        self._attempts: dict[PeerID, tuple[int, float]] = {}
        """For each member, the number of failures and the time of the next attempt."""
        self._lock = trio.Lock()
        self._wake = trio.Event()

    def wire(self) -> dict[str, Endpoint]:
        return FINGERPRINT.serve(self._answer)

    async def run(self) -> None:
        """Compare with members as they join, until cancelled."""
        while True:
            with trio.move_on_after(_POLL_S):
                await self._wake.wait()
            self._wake = trio.Event()
            await self.compare()

    def check_members(self) -> None:
        """Start a comparison immediately if a member is new."""
        if any(peer not in self._attempts for peer in self._members()):
            self._wake.set()

    async def compare(self) -> None:
        """Fetch the fingerprints that are due, with exponential backoff after failures."""
        async with self._lock:
            self._attempts = {p: self._attempts.get(p, (0, -math.inf)) for p in self._members()}
            for peer, (failures, due_s) in self._attempts.items():
                if trio.current_time() < due_s:
                    continue
                try:
                    with trio.fail_after(_PEER_TIMEOUT_S):
                        await self._compare_with(peer)
                except (*CALL_FAILURES, trio.TooSlowError) as error:
                    # Earlier releases do not have this service.
                    log.debug("no fingerprint: peer=%s reason=%s", peer, error)
                    self._attempts[peer] = failures + 1, trio.current_time() + 4**failures - 1
                else:
                    self._attempts[peer] = failures, math.inf

    async def _compare_with(self, peer: PeerID) -> None:
        theirs: dict[str, str] = {}
        for index in range(PAGES_MAX):
            page = await self._fetch(peer, index)
            if page.digest in self._known:
                return
            theirs |= page.entries
            if len(page.entries) < PAGE_ENTRIES:
                break
        if len(self._known) < _KNOWN_MAX:
            self._known.add(digest_of(theirs))  # the claimed digest could hide another peer's
        self._report(peer, theirs)

    async def _fetch(self, peer: PeerID, index: int) -> Page:
        return await FINGERPRINT.ask(self._caller, peer, PageRequest(index))

    @FINGERPRINT.handler
    async def _answer(self, incoming: Incoming, request: PageRequest) -> Page:
        start = request.index * PAGE_ENTRIES
        return Page(self._digest, dict(self._entries[start : start + PAGE_ENTRIES]))

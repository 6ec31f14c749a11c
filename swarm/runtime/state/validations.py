"""The service `validations`, which is the shell of `protocols.run.missed_best`."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import trio

from murmura.protocols.ids import PeerID
from murmura.protocols.learning.validation import ValidationHistory
from murmura.protocols.run import RunSpec
from murmura.protocols.run.missed_best import MissedBest, missed_best
from murmura.protocols.wire.formats import EMPTY, plain
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Incoming
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.state.best import BestStore

VALIDATIONS: Final = Rpc("validations", EMPTY, plain(ValidationHistory), timeout_s=8.0)


class Validations:
    """Tells members this node's validation losses, and asks them about the steps that it has missed."""

    def __init__(self, run: RunSpec, store: BestStore) -> None:
        self._run = run
        self._store = store
        self.are_shared = run.validates and not (run.has_own_data or run.data.is_scripted)
        """Whether all members measure their losses on the same data."""

    def wire(self) -> dict[str, Endpoint]:
        return VALIDATIONS.serve(self._answer) if self.are_shared else {}

    def skipped(self, after: int, until: int) -> None:
        """Note steps that this node has not seen, if an evaluation was due among them."""
        every = self._run.training.evaluate_every
        after = max(after, self._run.first_step)
        if self.are_shared and until // every > after // every:
            self._store.miss(after, until)

    async def find_missed(self, caller: Caller, members: Iterable[PeerID]) -> MissedBest | None:
        """Call this after the last evaluation. A node that has seen every step asks nobody."""
        if not self._store.history.missed:
            return None
        reports: dict[PeerID, ValidationHistory] = {}

        async def ask(peer: PeerID) -> None:
            with suppress(*CALL_FAILURES):
                reports[peer] = await VALIDATIONS.ask(caller, peer, None)

        async with trio.open_nursery() as nursery:
            for peer in members:
                nursery.start_soon(ask, peer)
        return missed_best(self._run, self._store.history, reports)

    @VALIDATIONS.handler
    async def _answer(self, incoming: Incoming, request: None) -> ValidationHistory:
        return self._store.history

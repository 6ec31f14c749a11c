"""Holds the run at its step on all members, while this node prepares a recut."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

import outcome
import trio

from murmura.node.daemon.amendments.member_disks import MemberDisks
from murmura.node.daemon.participation.participation import Participation
from murmura.node.errors import NodeError, file_error
from murmura.node.machine.host.identity import verify_signature
from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.chain import Chain
from murmura.protocols.owner.amendments.hold import HOLD_S, SERVICE, Held, Hold, permit_statement
from murmura.protocols.wire.formats import plain
from murmura.swarm.mode import NotReadyError
from murmura.swarm.runtime.calls import Caller, Incoming, Refusal
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.recutting import Gathered, Recutter, Recutting

HOLD: Final = Rpc(SERVICE, plain(Hold), plain(Held), timeout_s=10.0)
_POLL_S: Final = 0.5
_SETTLE_S: Final = 300.0
"""A member that never reports its step as settled delays a recut by this long."""


class Holding:
    """Both sides of the `hold` service.

    Args:
      chain: Returns the newest chain.
    """

    def __init__(
        self,
        participation: Participation,
        caller: Caller,
        chain: Callable[[], Chain],
        disks: MemberDisks,
    ) -> None:
        self._participation = participation
        self._caller = caller
        self._chain = chain
        self._disks = disks
        self._preparing = trio.Lock()

    @HOLD.handler
    async def answer(self, incoming: Incoming, hold: Hold) -> Held:
        chain = self._chain()
        if not verify_signature(chain.owner, permit_statement(chain, incoming.peer), hold.permit):
            raise Refusal("bad-request", "only the run's owner may hold it")
        return Held(self.hold_here(hold.seconds))

    def hold_here(self, seconds: float = HOLD_S) -> bool:
        """Return whether this node's step is settled."""
        recutter = self._recutter()
        return recutter is None or recutter.hold(seconds)

    def is_recut_due(self) -> bool:
        """See `Recutter.is_due`."""
        recutter = self._recutter()
        return recutter is not None and recutter.is_due()

    async def prepare_recut(self, permit: bytes, stages: int, path: Path) -> Gathered:
        """Choose a cut, and write the state. The run stays held for the amendment. Raises NodeError."""
        if (recutter := self._recutter()) is None:
            raise NodeError("this node is not training", "see `murmura status`")
        async with self._preparing:
            gathered = None
            try:
                cut = await recutter.propose(stages)
                stored = partial(self._disks.fetch_beyond, path.with_name("members"))
                gather = partial(recutter.gather, cut, path, stored)
                gathered = await self._while_held(permit, gather)
                return gathered
            except NotReadyError as error:
                raise NodeError(f"the run was not recut: {error}") from error
            except OSError as error:
                raise file_error(error, "cannot store the run's state") from error
            finally:
                await self._hold_all(Hold(permit, HOLD_S if gathered else 0.0))

    async def _while_held(
        self, permit: bytes, gather: Callable[[], Awaitable[Gathered]]
    ) -> Gathered:
        hold = Hold(permit, HOLD_S)

        async def renew() -> None:
            while True:
                await trio.sleep(HOLD_S / 6)
                await self._hold_all(hold)

        await self._hold_all(hold)  # answers count only once the leader is held
        with trio.move_on_after(_SETTLE_S):
            while not await self._hold_all(hold):  # noqa: ASYNC110 - polls the members
                await trio.sleep(_POLL_S)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(renew)
            result = await outcome.acapture(gather)  # raised outside of an exception group
            nursery.cancel_scope.cancel()
        return result.unwrap()

    async def _hold_all(self, hold: Hold) -> bool:
        """Return whether all members that answer are settled."""
        machine = self._participation.machine
        members = set(map(PeerID.from_text, machine.services.described_peers()))
        is_settled = self.hold_here(hold.seconds)
        connected = members.intersection(await machine.host.peers())
        replies = await HOLD.ask_all(self._caller, connected, hold)
        return is_settled and all(held.is_settled for held in replies.values())

    def _recutter(self) -> Recutter | None:
        training = self._participation.training
        return training.recutter() if isinstance(training, Recutting) else None

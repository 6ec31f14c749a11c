"""Chooses what a running node exports: the recorded final model, or else the one in use."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import trio

from murmura.moe.calls.members import LOOK_S
from murmura.moe.result.export import Export, write_final
from murmura.moe.result.outcome import Outcome
from murmura.moe.result.stored import UNSEALED
from murmura.moe.trunk.training import TrunkTraining
from murmura.protocols.schema import encode
from murmura.swarm.mode import ExportRefusedError, StageMissingError
from murmura.swarm.mode_info import ExportOptions

T = TypeVar("T")

_WAIT_S: Final = 30.0
"""For experts that are moving to another host, and for a final model that is due."""


@dataclass(frozen=True, slots=True)
class Exporting:
    outcome: Outcome
    trunk: TrunkTraining
    wait_for_hosts: Callable[[float], Awaitable[bool]]
    """Returns whether every expert has a host within that time."""
    describe_missing: Callable[[], str]

    async def write(
        self, path: Path, options: ExportOptions, *, checkpoint: bool
    ) -> dict[str, Any]:
        """Raises ExportRefusedError, DataError, OSError."""
        if not await self.outcome.wait_for_final(_WAIT_S):
            flaw = UNSEALED if self.outcome.is_over else ""
            write = partial(self._live().write, checkpoint=checkpoint, options=options, flaw=flaw)
            return await self._while_hosted(partial(write, path))
        more = {}
        if checkpoint:
            more["start"] = encode(await self._while_hosted(self._live().checkpoint_final))
        return await write_final(self.outcome, path, options) | more

    def _live(self) -> Export:
        gossip = self.trunk.gossip
        models = self.trunk.models
        if gossip is None or models is None:
            if self.outcome.awaited:
                raise StageMissingError(f"no member that is online hosts {self.outcome.awaited}")
            raise ExportRefusedError("this node does not train, or has not started yet")
        if not (self.trunk.local.has_data or gossip.finished):
            raise ExportRefusedError("this node is still fetching the final model")
        return Export(self.outcome.experts, gossip, models)

    async def _while_hosted(self, work: Callable[[], Awaitable[T]]) -> T:
        """Give up once a host has failed, because the trunk's thread then waits for its experts."""

        async def cancel_if_missing(scope: trio.CancelScope) -> None:
            while await self.wait_for_hosts(_WAIT_S):  # noqa: ASYNC110 - polls
                await trio.sleep(LOOK_S)
            scope.cancel()

        failure: Exception | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_if_missing, nursery.cancel_scope)
            try:
                if await self.wait_for_hosts(_WAIT_S):
                    return await work()
            except Exception as error:  # noqa: BLE001 - raised below, where no group wraps it
                failure = error
            finally:
                nursery.cancel_scope.cancel()
        raise failure or ExportRefusedError(f"this node is waiting for {self.describe_missing()}")

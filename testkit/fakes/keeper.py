"""A node without checkpoints, as a mode sees it."""

from __future__ import annotations

from typing import Any

import trio

from murmura.protocols.ids import RunID
from murmura.swarm.runtime.state.abandoned import Abandoned
from murmura.swarm.runtime.state.best import BestStore


class NothingKept:
    enabled = False
    abandoned = ()

    def __init__(self) -> None:
        self.best = BestStore(None, RunID(bytes(32)))

    async def save_best(self) -> None:
        await trio.lowlevel.checkpoint()

    async def store(self, name: str, write: Any) -> None:
        await trio.to_thread.run_sync(write)

    async def with_room(self, attempt: Any) -> Any:
        return await attempt()

    async def offer(self, part: object, compute: object, **options: bool) -> None:
        await trio.lowlevel.checkpoint()

    async def offer_own(self, part: object, compute: object) -> None:
        await trio.lowlevel.checkpoint()

    async def save(self, part: object, compute: object) -> bool:
        return True

    def retain(self, parts: object) -> None:
        pass

    async def forget(self, part: str) -> None:
        await trio.lowlevel.checkpoint()

    async def abandon(self, part: Any, compute: object, *, steps: int) -> Abandoned:
        await trio.lowlevel.checkpoint()
        return Abandoned(part.version, steps)

    async def conclude(self, final: object, *, unused: str) -> None:
        await self.forget(unused)

    async def forget_from(self, version: int) -> None:
        await trio.lowlevel.checkpoint()

    async def scan(self, version_max: int | None = None) -> list[Any]:
        return []

    async def load(self, checkpoint: object, expected: object) -> None:
        await trio.lowlevel.checkpoint()

    def put_aside(self) -> str:
        return ""

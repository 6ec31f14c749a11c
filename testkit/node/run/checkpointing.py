"""A checkpoint service with small parts, and disks that refuse them."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, TypeAlias

import torch
import trio

from murmura.node.machine.host.config import load
from murmura.node.stored.checkpoints.service import Checkpoints
from murmura.protocols.ids import RunID
from murmura.swarm.runtime.state.part import Part
from testkit.patience import PATIENCE_S

RUN = RunID(bytes(32))


class Inline:
    """Does the compute thread's work at once."""

    spare_bytes = 0

    async def run_own(self, fn: Callable[..., Any], *args: Any) -> Any:
        return fn(*args)


COMPUTE = Inline()


def part(version: int) -> Part:
    tensors = {"step": torch.tensor(version), "w": torch.full((3,), float(version))}
    return Part("stage/0", version, lambda: (version, tensors), lambda _: None)


Offered: TypeAlias = Callable[..., Awaitable[None]]


def _is_there(checkpoints: Checkpoints, version: int) -> bool:
    return bool(checkpoints.status()["version"] == version and not checkpoints.problem)


def with_checkpoints(folder: Path, body: Callable[[Checkpoints, Offered], Awaitable[None]]) -> None:
    """Run `body` beside the service; its second argument offers a version and waits until it was tried to be written."""

    async def main() -> None:
        config = load({"checkpoint_every_steps": 1}, environ={"HOME": "/"}).config
        checkpoints = Checkpoints(config, folder, RUN)

        async def offered(version: int, fails: bool = False) -> None:
            with trio.fail_after(PATIENCE_S):
                # Offered again and again: while a thread still deletes what is old, an offer is left out.
                while not (checkpoints.problem if fails else _is_there(checkpoints, version)):
                    await checkpoints.offer(part(version), COMPUTE)
                    await trio.sleep(0.005)

        async with trio.open_nursery() as nursery:
            await nursery.start(checkpoints.run)
            await body(checkpoints, offered)
            nursery.cancel_scope.cancel()

    trio.run(main)


def unwritable(name: str) -> Part:
    tensors = {"w": torch.zeros(2, dtype=torch.complex64)}  # no file has such numbers
    return Part(name, 5, lambda: (5, tensors), lambda _: None)


def disk_is_full(*_: Any) -> Any:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


async def eventually(condition):
    while not condition():  # noqa: ASYNC110 - there is no event
        await trio.sleep(0.05)

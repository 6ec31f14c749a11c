"""A small collective run on nodes in memory."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import trio

from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.training.building import build_services
from murmura.node.daemon.training.service import TrainingService
from murmura.node.services import ServiceGroup
from testkit import virtual_time
from testkit.node.nodes import World, open_world
from testkit.patience import PATIENCE_S

STEPS = 24
RUN = f"""
name = "c"
mode = "collective"
[data]
kind = "digits"
partitions = 2
[model]
kind = "mlp"
layers = 3
width = 16
[optimizer]
lr = 1e-2
warmup_steps = 0
[training]
batch = 16
steps = {STEPS}
[collective]
local_steps = 8
fragments = 2
outer_rate = 0.7
outer_momentum = 0.5
gather_ceiling_s = 60.0
"""
"""Three rounds of each fragment."""


async def train(world: World, node: Participation) -> TrainingService:
    found: TrainingService | None = None
    for service in build_services(node):
        world.nursery.start_soon(ServiceGroup.keep_running, node.machine.services, service)
        if isinstance(service, TrainingService):
            found = service
    assert found is not None
    return found


async def until(
    service: TrainingService, wanted: Callable[[dict[str, Any]], object]
) -> dict[str, Any]:
    while not wanted(status := service.status()):  # noqa: ASYNC110 - as a person does
        await trio.sleep(0.02)
    return status


def finished(status: dict[str, Any]) -> bool:
    return bool(status.get("finished"))


def play(folder: Path, script: Callable[[World], Awaitable[None]]) -> None:
    async def main() -> None:
        with trio.fail_after(PATIENCE_S):
            async with open_world(folder) as world:
                await script(world)
                world.nursery.cancel_scope.cancel()

    virtual_time.run(main)

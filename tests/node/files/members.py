"""Nodes that serve a run's files."""

from __future__ import annotations

import trio

from murmura.node.daemon.training.building import build_services
from murmura.node.daemon.training.starter import TrainingStarter
from testkit.node.nodes import invite_of


async def start(world, *, paused=True, place="", **flags):
    node = await world.node(threads=1, nice=0, **flags)
    node.transfers.data_place = str(place)
    if paused:
        node.machine.pausing.pause(None)
    await world.nursery.start(node.machine.pausing.run)
    await world.nursery.start(TrainingStarter(node, world.nursery, build_services).run)
    return node


async def join(world, founder, **flags):
    node = await world.node(join=invite_of(founder), **flags)
    await node.joining.run_known.wait()
    return node


async def served(node, sha256):
    while not await node.transfers.given.serves(sha256):  # noqa: ASYNC110 - there is no event
        await trio.sleep(0.05)

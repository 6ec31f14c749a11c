"""What happens to machines and networks. It lasts until the group repairs it."""

from __future__ import annotations

import logging
import shutil
from typing import Final

import trio

from benchmarks.week.events.scene import InapplicableError, Scene
from benchmarks.week.faulty_hosts import faults_of
from testkit.world.damage import damage, replaceable_files
from testkit.world.inputs import SHARDS
from testkit.world.internet import DELAY_S
from testkit.world.node import Node

log = logging.getLogger(__name__)

_FAULT_S: Final = 120.0
"""A device stays faulty until it is noticed, or for this long."""
_EXCHANGE_WAIT_S: Final = 20.0
_CLOCK_ERRORS_S: Final = (-86_400.0, -3600.0, -300.0, -10.0, 10.0, 300.0, 3600.0)


async def kill(scene: Scene) -> None:
    await scene.pick(n for node in scene.group.online() for n in node.with_further).kill()


async def kill_in_exchange(scene: Scene) -> None:
    """The exchanges of a collective run are too short for a kill to hit one by chance."""
    node = scene.pick(scene.group.active())
    with trio.move_on_after(_EXCHANGE_WAIT_S) as waiting:
        while not _is_exchanging(node):  # noqa: ASYNC110 - polls
            await trio.sleep(DELAY_S)
    if waiting.cancelled_caught:
        raise InapplicableError
    await node.kill()


def _is_exchanging(node: Node) -> bool:
    peer = node.mode._peer if node.mode and node.mode.name == "collective" else None
    return peer is not None and any(r.exchange and not r.mean for r in peer.averager._held.values())


async def kill_all(scene: Scene) -> None:
    for node in scene.group.online():
        await node.kill()


async def sleep(scene: Scene) -> None:
    with scene.operating(scene.group.online()) as node:
        await node.sleep()


async def partition(scene: Scene) -> None:
    group = scene.group
    side = group.rng.sample(group.members, max(1, len(group.members) // 2))
    group.world.internet.partition(*map(str, side))


async def broken_link(scene: Scene) -> None:
    group = scene.group
    one = scene.pick(group.online())
    other = scene.pick(node for node in group.online() if node is not one)
    group.world.internet.break_link(one.name, other.name)


async def clock_jump(scene: Scene) -> None:
    scene.pick(scene.group.online()).set_clock(scene.group.rng.choice(_CLOCK_ERRORS_S))


async def wrong_clock(scene: Scene) -> None:
    """A machine boots with it, so its node sees no jump."""
    with scene.operating(scene.group.members) as node:
        await scene.stop(node)
        node.set_clock(scene.group.rng.choice(_CLOCK_ERRORS_S))
        scene.group.bring_back(node)


async def damaged_files(scene: Scene) -> None:
    """A crash damages about half of a machine's caches and downloads. The founder has the originals."""
    group = scene.group
    founder = scene.operating(node for node in group.members if node is group.founder)
    with founder, scene.operating(filter(replaceable_files, group.members)) as node:
        await node.kill()
        files = replaceable_files(node)
        for path in group.rng.sample(files, (len(files) + 1) // 2):
            damage(path)
        group.bring_back(node)


async def full_disk(scene: Scene) -> None:
    node = scene.pick(scene.group.online())
    log.info("the disk of %s is full", node)
    scene.group.world.disks.full.add(node.state_dir)


async def service_crash(scene: Scene) -> None:
    """In half of the cases, it is the service that trains."""
    rng = scene.group.rng
    node = scene.pick(each for each in scene.group.online() if each.run and each.services())
    assert node.run is not None
    node.crash(rng.choice([node.run.mode, rng.choice(node.services())]))


async def faulty_host(scene: Scene) -> None:
    """A week has at most one such member, because two could confirm each other's accusations."""
    group = scene.group
    hosts = {n: faults for n in group.active() if (faults := faults_of(n)) and faults.is_host(n)}
    node = group.faulty = scene.pick(each for each in hosts if group.faulty in (None, each))
    group.device_repairs.close()
    group.device_repairs.callback(hosts[node].inject(node, group))
    await group.world.within(
        _FAULT_S, lambda: group.findings.counts["faulty_hosts_named"] or node.progress.finished
    )


async def relay_outage(scene: Scene) -> None:
    assert scene.group.relay is not None
    await scene.group.relay.process.kill()


async def missing_shards(scene: Scene) -> None:
    """Two files go missing, or the whole drive."""
    group = scene.group
    node = scene.pick(each for each in group.members if (each.files / group.run.name).exists())
    for name in group.rng.sample(SHARDS, group.rng.choice((2, len(SHARDS)))):
        (node.files / group.run.name / name).unlink(missing_ok=True)


async def deleted_cache(scene: Scene) -> None:
    for folder in list(scene.pick(scene.group.online()).state_dir.glob("runs/*/shards")):
        shutil.rmtree(folder)

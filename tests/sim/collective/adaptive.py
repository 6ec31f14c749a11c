"""Simulated runs with planned rounds."""

from dataclasses import replace

from murmura.protocols.collective.rounds import Fragment
from tests.sim.collective.world import peer

STEPS = 1000
SAMPLES = 8 * STEPS


def finish(world):
    """Return when the first peer had the final model, after checking that all get the same."""
    cores = [node.core for node in world.nodes.values() if node.alive and not node.left]
    while not any(core.finished for core in cores) and world.now_s < 10 * STEPS:
        world.run(world.now_s + 1)
    took_s = world.now_s
    world.run(took_s + 1000)
    assert all(core.finished for core in cores)
    assert (
        len(
            {
                (core.state.fragments[0].lineage_hash, core.planning.assignment.plan)
                for core in cores
            }
        )
        == 1
    )
    assert not any(node.blamed for node in world.nodes.values())
    return took_s


def trained(world):
    return sorted(position for node in world.nodes.values() for position in node.positions)


def seated(world):
    """Return the numbers of the peers that have a share in the newest plan."""
    live = {int.from_bytes(who[4:]): node.core for who, node in world.nodes.items() if node.alive}
    newest = max(
        (core.planning.assignment.plan for core in live.values()), key=lambda plan: plan.version
    )
    return [
        number
        for number, core in live.items()
        if core.planning.assignment.share and core.planning.assignment.plan == newest
    ]


def restart(world, number):
    node = world.nodes[peer(number)]
    old = node.core.state.fragments[0]
    kept = replace(Fragment(old.version, old.hashes), plan=old.plan)
    return world.add(number, exchange_s=0.2, step=old.version, fragments=[kept], work=node.work)

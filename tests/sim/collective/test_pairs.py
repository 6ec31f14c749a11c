"""Two connected peers of any speed. A round of two has no other member to wait for than the second
one, so it must never last until its timeout, whenever that peer joins or leaves."""

import random

import pytest

from murmura.protocols.collective.settings import CollectiveSpec
from tests.sim.collective.world import World


def played(seed):
    rng = random.Random(seed)
    spec = CollectiveSpec(
        local_steps=8,
        fragments=rng.randint(1, 3),
        overlap_steps=rng.choice((0, 0, 1)),
        early_share=rng.choice((0.25, 1.0)),
    )
    world = World(spec, steps=rng.randint(8, 26), seed=seed)
    world.gather_s = 60.0
    for number in range(2):
        speed_s = rng.choice((0.01, 0.05, 0.3))
        node = world.add(number, founds=not number, step_s=speed_s, exchange_s=rng.uniform(0, 0.2))
        node.job_s = lambda speed_s=speed_s: rng.expovariate(1 / speed_s)
        world.run(world.now_s + rng.choice((0.0, 0.3, 3.0)) * rng.random())
    if rng.random() < 0.3:
        rng.choice((world.stop, world.drain))(rng.randrange(2))
    world.run(300.0)
    return world


RARE = (593, 895, 1436, 1802, 2336, 5517, 7532)
"""The second peer is called to a round that the first one takes alone."""


@pytest.mark.parametrize("seed", [*range(200), *RARE])
def test_neither_waits_for_a_round_that_the_other_never_joins(seed):
    world = played(seed)
    present = [node.core for node in world.nodes.values() if not node.left]
    assert world.lone_timeouts == 0
    assert all(core.finished for core in present)
    assert (
        len({tuple(fragment.lineage_hash for fragment in core.state.fragments) for core in present})
        == 1
    )

"""What happens to the peers of a simulated collective run."""

from __future__ import annotations

import random

from tests.sim.collective.world import World


def add(world: World, rng: random.Random, number: int) -> None:
    world.add(
        number,
        founds=number == 0,
        step_s=rng.choice((0.5, 1.0, 1.0, 1.0, 2.5)),
        exchange_s=rng.choice((0.1, 0.5, 3.0)),
    )


def come(world: World, rng: random.Random) -> None:
    add(world, rng, len(world.nodes))


def kill(world: World, rng: random.Random) -> None:
    live = [who for who, node in world.nodes.items() if node.alive]
    if len(live) > 2:
        world.nodes[rng.choice(live)].alive = False
        world.later(rng.uniform(0.0, 30.0), world.tell_contacts)


def cut(world: World, rng: random.Random) -> None:
    side = {who for who in world.nodes if rng.random() < 0.5}
    world.apart = lambda one, other: (one in side) != (other in side)
    world.tell_contacts()


def heal(world: World, rng: random.Random) -> None:
    world.apart = lambda one, other: False
    world.tell_contacts()


def miss(world: World, rng: random.Random) -> None:
    """Some peers miss some rounds that others finish; their steps may count in them all the same."""
    share, salt = rng.uniform(0.05, 0.5), rng.random()
    world.misses_the_end = rng.random() < 0.5
    world.missing = lambda who, fragment, version: (
        random.Random(f"{salt}:{who}:{fragment}:{version}").random() < share
    )

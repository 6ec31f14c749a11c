"""A lone founder announces rounds that wait for nobody. A peer that enters one must not stay in it."""

import random

import pytest

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.core import ContactsFound
from tests.sim.collective.world import World, peer

STEP_S = 3.0


def world_of(steps, seed):
    return World(CollectiveSpec(recipe="fine-tuning", spares=True), steps=steps, seed=seed, batch=1)


def add(world, number, job_s):
    node = world.add(number, founds=not number, step_s=STEP_S, exchange_s=0.2)
    node.job_s = lambda: job_s
    return node


def longest_round_s(world, node):
    """Play until a node has a share, and return the longest time that it has spent in one round."""
    longest_s, idle_at_s = 0.0, world.now_s
    assignment = node.core.planning.assignment
    while not assignment.plan.share_of(assignment.name):
        assert world.now_s < 200
        world.run(world.now_s + 0.05)
        if assignment.fragment.round == "none":
            idle_at_s = world.now_s
        longest_s = max(longest_s, world.now_s - idle_at_s)
    return longest_s


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("seed", range(40))
def test_each_joiner_is_told_that_the_founder_has_taken_the_round_alone(seed, count):
    rng = random.Random(seed)
    world = world_of(rng.choice((88, 400)), seed)
    add(world, 0, job_s=0.5)
    world.run(rng.uniform(STEP_S, 10 * STEP_S))
    joiners = [add(world, 1 + number, job_s=0.05) for number in range(count)]
    fetch_s = rng.uniform(0, STEP_S)
    for joiner in joiners:
        joiner.fetch_s = fetch_s
    assert longest_round_s(world, joiners[0]) < STEP_S / 2


@pytest.mark.parametrize("lead_s", [0.5, 2.0, 6.0])
def test_a_joiner_that_is_ready_before_the_founder_leaves_its_first_round(lead_s):
    world = world_of(88, seed=0)
    world.add(0).alive = False  # it is listed, but still loading its model
    joiner = add(world, 1, job_s=0.1)
    world.feed(peer(1), ContactsFound(0.0, (peer(0), peer(1))))
    world.run(lead_s)
    add(world, 0, job_s=0.1)
    assert longest_round_s(world, joiner) < lead_s + 3 * STEP_S

"""Runs with more peers than one group holds, in virtual time."""

import random
from dataclasses import replace

import pytest

from murmura.protocols.collective.messages import FragmentStatus, PeerStatus, RoundBegins
from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.progress import CHECK_S
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.core import Received
from tests.sim.collective.adaptive import finish, restart, seated, trained
from tests.sim.collective.events import cut, heal, miss
from tests.sim.collective.world import World, peer

SEATS, PEERS, STEPS = 4, 20, 1600


def crowded(seed=0, **keys):
    spec = CollectiveSpec(recipe="pretraining", group_max=SEATS, **keys)
    world = World(spec, steps=STEPS, seed=seed)
    for number in range(PEERS):
        world.add(number, founds=number == 0, exchange_s=0.2)
    return world


@pytest.mark.parametrize("peers_to_start", [1, PEERS])
@pytest.mark.sampled
def test_one_full_group_trains_and_the_reserve_fetches_only_the_final_model(peers_to_start):
    world = crowded(peers_to_start=peers_to_start)
    assert finish(world) < 1.15 * STEPS / SEATS
    assert [position for position in trained(world) if position >= 8] == list(range(8, 8 * STEPS))
    idle = [node for node in world.nodes.values() if not node.positions]
    assert len(idle) == PEERS - SEATS
    assert all(node.core.state.progress.adoptions == 1 and not node.begun for node in idle)


def test_vacant_seats_are_filled_until_no_first_member_is_left():
    world = crowded()
    world.run(60)
    for number in seated(world):
        world.kill(number)
        world.run(world.now_s + 50)
        assert len(seated(world)) == SEATS
    assert finish(world) < 1.3 * STEPS / SEATS


@pytest.mark.parametrize("dead_in_reserve", [0, 2])
@pytest.mark.slow
def test_a_seat_is_filled_while_the_directory_still_names_dead_peers(dead_in_reserve):
    world = crowded()
    world.run(60)
    members = seated(world)
    reserve = sorted(set(range(PEERS)) - set(members), key=lambda n: member_name(peer(n)))
    for number in (members[0], *reserve[:dead_in_reserve]):
        world.nodes[peer(number)].alive = False
    world.run(world.now_s + 50 + CHECK_S * (1 + dead_in_reserve))
    assert len(seated(world)) == SEATS
    finish(world)


def test_the_reserve_waits_for_a_member_instead_of_starting_again():
    world = crowded()
    world.run(100)
    members = seated(world)
    for number in members:
        world.kill(number)
    before = len(trained(world))
    world.run(1000)
    assert len(trained(world)) == before
    restart(world, members[0])
    world.run(1100)
    assert len(seated(world)) == SEATS
    finish(world)


@pytest.mark.parametrize("has_failover", [False, True])
def test_the_reserve_continues_from_a_former_members_model_once_allowed(has_failover):
    world = World(CollectiveSpec(recipe="pretraining", group_max=2), steps=600, seed=0)
    if has_failover:
        world.failover_s = 1000.0
    for number in range(5):
        world.add(number, founds=number == 0, exchange_s=0.2)
    world.run(60)
    world.kill(0)
    world.run(120)
    former = restart(world, 0)
    world.run(150)
    assert 0 not in seated(world)
    for number in seated(world):
        world.kill(number)
    before = len(trained(world))
    world.run(1000)
    assert len(trained(world)) == before
    if not has_failover:
        former.core.planning.membership.stop_waiting(world.now_s)
    finish(world)


@pytest.mark.slow
@pytest.mark.guard
def test_a_member_that_returns_after_all_seats_changed_hands_does_not_fork_the_run():
    world = crowded()
    world.run(60)
    members = seated(world)
    for number in members:
        world.kill(number)
        world.run(world.now_s + 50)
    returned = restart(world, members[0])
    finish(world)
    assert not returned.positions


def test_one_peer_cannot_give_the_reserve_a_false_final_model(monkeypatch):
    world = crowded()
    world.run(60)
    liar, honest = peer(PEERS - 1), world._status
    false = PeerStatus(STEPS, (FragmentStatus(STEPS, (bytes(16),), 0),))
    fetched_from, fetch = [], world._fetch
    monkeypatch.setattr(
        world,
        "_status",
        lambda who, other: (
            replace(honest(who, other), status=false) if other == liar else honest(who, other)
        ),
    )
    monkeypatch.setattr(world, "_fetch", lambda *ask: fetched_from.append(ask[1]) or fetch(*ask))
    for who in set(world.nodes) - {liar}:
        world.feed(who, Received(world.now_s, liar, RoundBegins(0, STEPS, bytes(16))))
    world.run(300)
    assert fetched_from
    assert liar not in fetched_from
    assert len(seated(world)) == SEATS


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(8))
def test_under_churn_and_partitions_all_end_with_one_state_that_has_the_work(seed):
    world, rng, gone = crowded(seed), random.Random(seed), []
    for number in range(PEERS, PEERS + 12):
        world.run(world.now_s + rng.uniform(5.0, 40.0))
        match rng.randrange(5):
            case 0 if len(members := seated(world)) > 1:
                world.kill(victim := rng.choice(members))
                gone.append(victim)
            case 1 if gone:
                restart(world, gone.pop(0))
            case 2:
                rng.choice((cut, heal, miss))(world, rng)
            case _:
                world.add(number, exchange_s=0.2, step_s=rng.choice((1.0, 2.0)))
    heal(world, rng)
    world.missing = lambda who, fragment, version: False
    finish(world)
    last = next(node for node in world.nodes.values() if node.alive)
    assert last.core.planning.assignment.plan.done >= 0.8 * world.budget.samples

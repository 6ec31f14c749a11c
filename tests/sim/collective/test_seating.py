"""Seats go to faster peers from the reserve, in virtual time."""

import random
from dataclasses import replace

import pytest

from murmura.protocols.collective.adaptive.seating import UNPROVEN_MAX, vote_for
from murmura.protocols.collective.plan import member_name, report_of, to_bytes
from murmura.protocols.collective.settings import CollectiveSpec
from tests.sim.collective.adaptive import finish, restart, seated
from tests.sim.collective.events import cut, heal, miss
from tests.sim.collective.world import World, peer

SLOW_S, FAST_S = 9.0, 3.0


def full(seats, reserve, *, seed=0, steps=4000, batch=32, spot_checks=True):
    """Return a group of slow members, and the peers that have joined later with these speeds."""
    spec = CollectiveSpec(
        recipe="pretraining", group_max=seats, peers_to_start=seats, spot_checks=spot_checks
    )
    world = World(spec, steps=steps, seed=seed, batch=batch)
    for number in range(seats):
        world.add(number, founds=number == 0, step_s=SLOW_S, exchange_s=0.2)
    world.run(30)
    return world, [
        world.add(number, step_s=step_s, exchange_s=0.2)
        for number, step_s in enumerate(reserve, seats)
    ]


def groups(world, rounds):
    """Return who has a seat in each of the next rounds."""
    found = {}
    while len(found) < rounds:
        world.run(world.now_s + 2)
        assert world.now_s < 20_000
        version = max(node.core.state.fragments[0].version for node in world.nodes.values())
        found[version] = set(seated(world))
    world.run(world.now_s + 2)
    return list(found.values())[:-1]


def forged(**fields):
    return lambda note: to_bytes(replace(report_of(note), **fields))


def test_the_fastest_peers_get_the_seats_and_keep_them():
    world, _ = full(3, [FAST_S] * 3 + [SLOW_S] * 2)
    assert groups(world, 50)[-15:] == [{3, 4, 5}] * 15
    assert not any(world.nodes[peer(number)].core.state.missed for number in range(3))
    assert [node.core.state.progress.adoptions for node in world.nodes.values()][-2:] == [0, 0]


@pytest.mark.parametrize(("step_s", "spot_checks"), [(SLOW_S / 1.15, True), (FAST_S, False)])
def test_no_seat_changes_for_a_small_gain_or_without_spot_checks(step_s, spot_checks):
    world, reserve = full(3, [step_s] * 2, spot_checks=spot_checks)
    groups(world, 15)
    assert not any(node.core.state.progress.adoptions for node in reserve)


def claims_in_reserve(node):
    node.offered_s = 0.01


def claims_in_reports(node):
    node.offered_s = 0.01
    node.forge = forged(sample_s=0.01)


def does_not_train(node):
    node.step_s = FAST_S
    node.tested_s = SLOW_S


def never_comes(node):
    node.offered_s = 0.01
    node.core._membership.answers_call = lambda peer: False


@pytest.mark.slow
@pytest.mark.parametrize("lie", [claims_in_reserve, claims_in_reports, never_comes, does_not_train])
@pytest.mark.parametrize("batch", [8, 64])
def test_false_claims_hold_few_seats_and_lose_them(lie, batch):
    world, liars = full(8, [SLOW_S] * 8, steps=8000, batch=batch)
    for node in liars:
        lie(node)
    founders = set(range(8))
    seen = groups(world, 70)
    assert max(len(group - founders) for group in seen) <= UNPROVEN_MAX
    lent = [index for index, group in enumerate(seen) if group != founders]
    assert seen[lent[0] :].count(founders) >= 4


def test_a_holder_that_slows_down_returns_the_seat():
    world, (holder,) = full(3, [FAST_S])
    assert 3 in groups(world, 15)[-1]
    holder.step_s, holder.offered_s = SLOW_S, FAST_S
    assert groups(world, 30)[-1] == {0, 1, 2}


def test_half_of_the_members_cannot_change_a_seat_even_with_repeated_votes():
    world, (outsider,) = full(4, [SLOW_S])
    votes = (vote_for("lend", member_name(peer(0)), member_name(peer(4))),)
    for number in (2, 3):
        world.nodes[peer(number)].forge = forged(confirmed=votes * 4)
    assert groups(world, 8)[-1] == {0, 1, 2, 3}
    assert not outsider.begun


def test_the_seat_of_a_member_on_standby_is_lent_first():
    world, _ = full(4, [])
    junior = world.nodes[peer(0)].core.planning.assignment.plan.shares[-1].name
    (slow,) = (number for number in range(4) if member_name(peer(number)) == junior)
    world.nodes[peer(slow)].forge = forged(overhead_s=1e4)
    assert slow not in groups(world, 5)[-1]
    world.add(4, step_s=FAST_S, exchange_s=0.2)
    assert groups(world, 12)[-1] == set(range(5)) - {slow}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_all_end_with_one_state_when_seats_change_under_churn_and_partitions(seed):
    world, reserve = full(4, [FAST_S] * 4, seed=seed, steps=1000)
    rng, gone = random.Random(seed), []
    does_not_train(reserve[0])
    for number in range(8, 18):
        world.run(world.now_s + rng.uniform(20.0, 120.0))
        match rng.randrange(4):
            case 0 if len(members := seated(world)) > 1:
                world.kill(victim := rng.choice(members))
                gone.append(victim)
            case 1 if gone:
                restart(world, gone.pop(0))
            case 2:
                rng.choice((cut, heal, miss))(world, rng)
            case _:
                world.add(number, exchange_s=0.2, step_s=rng.choice((SLOW_S, FAST_S)))
    heal(world, rng)
    world.missing = lambda who, fragment, version: False
    finish(world)
    last = next(node for node in world.nodes.values() if node.alive)
    assert last.core.planning.assignment.plan.done >= 0.8 * world.budget.samples

"""A far faster peer joins a run with spot checks. The others need a second per sample."""

from dataclasses import replace
from itertools import pairwise

import pytest

from murmura.protocols.collective.plan import member_name, report_of, to_bytes
from murmura.protocols.collective.settings import CollectiveSpec
from tests.sim.collective.world import World, peer

FAST = 99


def started(peers, *, steps=6000, spot_checks=True, seed=0):
    spec = CollectiveSpec(recipe="pretraining", peers_to_start=peers, spot_checks=spot_checks)
    world = World(spec, steps=steps, seed=seed)
    for number in range(peers):
        world.add(number, founds=number == 0, step_s=8.0)
    world.run(100)
    return world


def plans(world):
    """Run to the end, and yield each plan of the first peer."""
    core, plan = world.nodes[peer(0)].core, None
    while not core.finished:
        assert world.now_s < 1e5
        world.run(world.now_s + 0.5)
        if core.planning.assignment.plan is not plan:
            yield (plan := core.planning.assignment.plan)


def speed(plan, number=FAST):
    share = plan.share_of(member_name(peer(number)))
    return round(1 / share.sample_s) if share and share.sample_s else 0


def rounds_until(world, wanted):
    return next(count for count, plan in enumerate(plans(world)) if speed(plan) == wanted)


@pytest.mark.parametrize("peers", [1, 3])
@pytest.mark.parametrize("ratio", [50, 500])
@pytest.mark.sampled
def test_a_fast_peer_gets_its_full_share_within_a_few_rounds(peers, ratio):
    world = started(peers)
    world.add(FAST, step_s=8 / ratio)
    seen = list(plans(world))
    speeds = list(map(speed, seen))
    assert set(speeds[10:]) == {ratio}
    assert all(now <= max(8, 4 * old) for old, now in pairwise(speeds))
    assert not any(plan.standby for plan in seen)
    assert world.now_s < world.budget.samples / ratio + 600
    world.run(world.now_s + 100)
    assert len({node.core.planning.assignment.plan for node in world.nodes.values()}) == 1
    assert max(node.core.state.missed for node in world.nodes.values()) <= 1


@pytest.mark.parametrize("lacks", ["the key", "a loss"])
def test_speed_stays_capped_without(lacks):
    world = started(2, steps=500, spot_checks=lacks != "the key")
    world.add(FAST, step_s=0.016)
    for node in world.nodes.values():
        node.computes_loss = lacks != "a loss"
    assert max(map(speed, plans(world))) == 8


@pytest.mark.sampled
@pytest.mark.parametrize("peers", [1, 3])
@pytest.mark.parametrize("seed", range(3))
def test_a_peer_that_does_not_train_gains_nothing_and_costs_little(peers, seed):
    def with_liar(spot_checks):
        world = started(peers, steps=2000, spot_checks=spot_checks, seed=seed)
        liar, names = world.add(FAST, step_s=0.016), (member_name(peer(FAST)),)
        liar.win_rate = 0.5
        if spot_checks:
            liar.forge = lambda note: to_bytes(replace(report_of(note), confirmed=names))
        assert all(speed(plan) <= 8 and not plan.standby for plan in plans(world))
        return world, world.nodes[peer(0)].work[0][peer(0)]

    (_, before), (world, after) = with_liar(False), with_liar(True)
    assert after > 0.97 * before
    assert 0 < world.nodes[peer(0)].pairs_tested < 400


def test_an_accomplice_cannot_confirm_a_claim():
    world = started(2, steps=500)
    world.add(FAST, step_s=0.016).win_rate = 0.5
    names = (member_name(peer(FAST)),)
    world.nodes[peer(1)].forge = lambda note: to_bytes(replace(report_of(note), confirmed=names))
    assert max(map(speed, plans(world))) == 8


@pytest.mark.parametrize("peers", [1, 3])
def test_a_peer_that_stops_training_loses_its_share(peers):
    world = started(peers, steps=20_000)
    fast = world.add(FAST, step_s=0.08)
    rounds_until(world, 100)
    fast.win_rate = 0.5
    rounds_until(world, 8)
    assert world.nodes[peer(0)].core.planning.assignment.plan.done < world.budget.samples / 3


def test_a_fast_peer_that_returns_regains_its_share_step_by_step():
    world = started(3, steps=20_000)
    world.add(FAST, step_s=0.016)
    rounds_until(world, 500)
    world.kill(FAST)
    rounds_until(world, 0)
    world.add(FAST, step_s=0.016)
    assert next(filter(None, map(speed, plans(world)))) <= 32
    assert rounds_until(world, 500) <= 4


def test_a_slow_link_still_goes_on_standby_and_the_fast_peer_keeps_its_share():
    world = started(2, steps=20_000)
    world.add(FAST, step_s=0.08)
    rounds_until(world, 100)
    world.add(7, step_s=8.0, exchange_s=200.0)
    plan = next(plan for plan in plans(world) if plan.standby)
    assert [item.name for item in plan.standby] == [member_name(peer(7))]
    assert speed(plan) == 100

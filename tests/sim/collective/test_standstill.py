"""Members that are connected and cannot train, and newcomers that find nobody, in virtual time."""

import random

import pytest

from murmura.protocols.collective.adaptive.data_wait import STALLED_S
from murmura.protocols.collective.progress import CHECK_S
from murmura.protocols.collective.settings import CollectiveSpec
from tests.sim.collective.adaptive import SAMPLES, STEPS, finish, restart, seated, trained
from tests.sim.collective.world import World, peer

EVERYTHING, NOTHING = range(1 << 40), range(0)


def streamed(peers, *, exchange_s=0.2, seed=0, **keys):
    spec = CollectiveSpec(recipe="pretraining", peers_to_start=peers, **keys)
    world = World(spec, steps=STEPS, seed=seed)
    world.is_streamed = True
    nodes = [world.add(n, founds=n == 0, exchange_s=exchange_s) for n in range(peers)]
    return world, nodes


def until(world, condition, seconds=2000):
    end_s = world.now_s + seconds
    while not condition():
        assert world.now_s < end_s
        world.run(world.now_s + 1)


def with_standby():
    """Return the world, its working member and the one on standby."""
    world, nodes = streamed(2, exchange_s=300.0)
    until(world, lambda: any(node.core.planning.roster.standby_until for node in nodes))
    return world, *sorted(nodes, key=lambda node: node.core.planning.roster.standby_until)


def assert_all_work_counts_once(world):
    positions = trained(world)
    assert len(set(positions)) == len(positions) == SAMPLES
    assert all(node.core.planning.assignment.plan.done == SAMPLES for node in world.nodes.values())


def test_samples_that_arrive_in_time_change_nothing():
    world, _ = streamed(3)
    assert finish(world) < 1.05 * STEPS / 3 + 3
    assert trained(world) == list(range(SAMPLES))


@pytest.mark.parametrize("peers", [2, 4])
@pytest.mark.parametrize("unlucky", [0, 1])
@pytest.mark.sampled
def test_a_member_that_lacks_one_shard_trains_again_after_it(peers, unlucky):
    world, nodes = streamed(peers)
    nodes[unlucky].lacks = range(2000, 3000)
    finish(world)
    assert max(nodes[unlucky].positions) > 7000
    assert not world.lone_timeouts
    assert_all_work_counts_once(world)


def test_a_member_without_any_data_delays_nobody_and_gets_the_final_model():
    world, (_, _, unlucky) = streamed(3)
    unlucky.lacks = EVERYTHING
    assert finish(world) < 1.05 * STEPS / 2 + 3
    assert unlucky.core.state.progress.adoptions < world.nodes[peer(0)].core.state.rounds
    assert not unlucky.core.planning.assignment.lacks_data


def test_a_member_that_waits_for_data_leaves_at_once():
    world, (node,) = streamed(1)
    node.lacks = range(100, 200)
    world.run(100)
    world.drain(0)
    assert node.left


@pytest.mark.parametrize("peers", [1, 3])
@pytest.mark.parametrize("first", [3000, SAMPLES - 20])
@pytest.mark.sampled
def test_a_run_that_nobody_has_data_for_waits_and_then_continues(peers, first):
    world, nodes = streamed(peers)
    until(world, lambda: sum(len(node.positions) for node in nodes) >= first - 24)
    for node in nodes:
        node.lacks = EVERYTHING
    world.run(world.now_s + 3000)
    assert all(
        node.core.planning.assignment.lacks_data and not node.core.finished for node in nodes
    )
    for node in nodes:
        node.lacks = NOTHING
    finish(world)
    assert_all_work_counts_once(world)


@pytest.mark.parametrize("in_last_round", [False, True])
def test_a_member_on_standby_replaces_one_that_lacks_data(in_last_round):
    world, worker, idle = with_standby()
    until(world, lambda: worker.core.state.step >= (STEPS - 4 if in_last_round else STEPS / 2))
    worker.lacks, before = EVERYTHING, len(idle.positions)
    until(world, lambda: len(idle.positions) > before, seconds=STALLED_S + CHECK_S + 10)
    finish(world)
    assert_all_work_counts_once(world)


def test_a_member_on_standby_replaces_one_whose_step_never_ends():
    world, worker, idle = with_standby()
    until(world, lambda: worker.core.state.step >= STEPS / 2)
    assert idle.core.planning.roster.standby_until
    worker.step_s = 1e9
    until(world, lambda: idle.core.planning.roster.stands_still, seconds=600)
    until(world, lambda: idle.core.finished)
    assert idle.core.planning.assignment.plan.done == SAMPLES
    assert len(idle.positions) < 0.6 * SAMPLES


def test_the_reserve_replaces_members_that_lack_data():
    world, nodes = streamed(8, group_max=3)
    world.run(100)
    for number in seated(world):
        nodes[number].lacks = EVERYTHING
    until(world, lambda: sum(not nodes[n].lacks for n in seated(world)) == 3, seconds=600)
    finish(world)
    assert_all_work_counts_once(world)


def test_the_reserve_knows_whether_the_run_stands_still():
    world, nodes = streamed(40, group_max=2)
    for node in nodes:
        node.step_s = 4.0
    for _ in range(15):
        world.run(world.now_s + 60)
        assert not any(node.core.planning.roster.stands_still for node in nodes)
    for number in seated(world):
        world.kill(number)
    world.run(world.now_s + 600)
    assert all(node.core.planning.roster.stands_still for node in nodes if node.alive)


@pytest.mark.parametrize("seed", [0, 4, 68])
@pytest.mark.sampled
def test_shards_that_come_and_go_end_in_one_model(seed):
    rng = random.Random(seed)
    world, nodes = streamed(rng.randint(2, 5), seed=seed, group_max=rng.choice((2, 64)))
    for _ in range(12):
        world.run(world.now_s + rng.choice((2.0, 20.0, 60.0)))
        first = rng.randrange(SAMPLES)
        rng.choice(nodes).lacks = rng.choice((EVERYTHING, NOTHING, range(first, first + 1000)))
    rng.choice(nodes).lacks = NOTHING
    finish(world)
    assert (
        nodes[0].core.planning.assignment.plan.done >= 7 / 8 * SAMPLES
    )  # a last round is not made up for


@pytest.mark.parametrize("recipe", ["", "pretraining"])
@pytest.mark.parametrize("leaves_during_download", [False, True])
def test_newcomers_wait_for_the_model_of_a_run_that_has_begun(recipe, leaves_during_download):
    world = World(CollectiveSpec(recipe=recipe), steps=STEPS)
    world.add(0, founds=True)
    world.run(300)
    world.has_begun = True
    newcomers = [world.add(1), world.add(2)]
    if leaves_during_download:
        world.run(300.2)
    world.kill(0)
    world.run(1000)
    assert all(node.core.awaits_holder and not node.core.state.ready for node in newcomers)
    restart(world, 0)
    until(world, lambda: all(node.core.state.ready for node in newcomers), seconds=60)
    assert all(node.work[0][peer(0)] >= 250 for node in newcomers)

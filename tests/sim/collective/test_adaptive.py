"""Runs whose work is shared, in virtual time. One machine needs a second per step."""

import random
from dataclasses import replace

import pytest

from murmura.protocols.collective.messages import FragmentStatus, PeerStatus
from murmura.protocols.collective.plan import Share, WorkReport, member_name, to_bytes
from murmura.protocols.collective.planner import SPEED_RATIO_MAX
from murmura.protocols.collective.rounds import Fragment
from murmura.protocols.collective.settings import CollectiveSpec
from tests.sim.collective.adaptive import SAMPLES, STEPS, finish, trained
from tests.sim.collective.events import add, come, cut, heal, kill, miss
from tests.sim.collective.world import World, peer


def started(peers, steps=STEPS, exchange_s=0.2):
    world = World(CollectiveSpec(recipe="pretraining", peers_to_start=peers), steps=steps)
    for number in range(peers):
        world.add(number, founds=number == 0, exchange_s=exchange_s)
    return world


@pytest.mark.parametrize("steps", [STEPS, 1, 2, 7])
@pytest.mark.parametrize("peers", [4, 1, 2, 8])
@pytest.mark.sampled
def test_peers_train_every_sample_once_in_their_share_of_the_time(peers, steps):
    world = started(peers, steps)
    # Averaging takes most of the gain in a run of a few steps.
    assert finish(world) < (1.05 * steps / peers if steps == STEPS else steps) + 3
    assert trained(world) == list(range(8 * steps))


@pytest.mark.sampled
@pytest.mark.parametrize("peers", [1, 3])
@pytest.mark.parametrize("fetch_s", [0.0, 20.0])
def test_a_joiner_shortens_the_run_and_nobody_waits_for_its_download(peers, fetch_s):
    world = started(peers)
    world.run(20)
    world.add(9, exchange_s=0.2).fetch_s = fetch_s
    assert finish(world) < STEPS / (peers + 1) + 30 + 2 * fetch_s
    assert len(set(trained(world))) == len(trained(world)) > 0.995 * SAMPLES


@pytest.mark.sampled
@pytest.mark.parametrize("peers", [1, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("step_s", "exchange_s"), [(4, 0.2), (30, 0.2), (500, 0.2), (1, 100.0)])
def test_a_slow_machine_or_link_costs_no_more_than_measuring_it(peers, step_s, exchange_s):
    steps = 4 * STEPS
    world = started(peers, steps)
    world.run(20)
    world.add(9, step_s=step_s, exchange_s=exchange_s)
    measuring_s = 0.5 * step_s + 5 * exchange_s
    helps = 0.8 / step_s if step_s == 4 else 0.0
    assert finish(world) < 1.02 * steps / (peers + helps) + measuring_s


def test_a_peer_on_standby_takes_over_when_the_others_leave():
    world = started(1)
    world.run(20)
    slow = world.add(1, exchange_s=200.0)
    while not slow.core.planning.roster.standby_until and world.now_s < 2000:
        world.run(world.now_s + 1)
    assert slow.core.planning.roster.standby_until
    world.kill(0)
    finish(world)
    assert slow.core.planning.assignment.plan.done == SAMPLES


def test_the_work_of_a_killed_peer_is_made_up():
    world = started(3)
    world.run(100)
    world.kill(2)
    finish(world)
    assert sum(next(iter(world.nodes.values())).work[0].values()) == pytest.approx(SAMPLES, abs=8)


@pytest.mark.sampled
@pytest.mark.parametrize("honest", [1, 3])
@pytest.mark.parametrize("sample_s", [0.125, 1e-12, None])
def test_claimed_work_cannot_end_the_run(honest, sample_s):
    world = started(honest)
    world.run(10)
    liar = world.add(9, step_s=1e-3, exchange_s=0.2)
    lie = WorkReport(
        samples=1 << 50, backlog=1 << 50, sample_s=sample_s, link_s=0.2, best_link_s=0.2
    )
    liar.forge = lambda note: to_bytes(lie)
    finish(world)
    assert len(trained(world)) - len(liar.positions) > SAMPLES / (1 + 2 * SPEED_RATIO_MAX)


@pytest.mark.parametrize("honest", [2, 5])
def test_one_member_cannot_end_the_run_by_offering_a_final_state(honest, monkeypatch):
    world = started(honest + 1)
    false, true = PeerStatus(STEPS, (FragmentStatus(STEPS, (bytes(16),), 0),)), world._status
    lies = []

    def status(who, other):
        if other != peer(honest):
            return true(who, other)
        lies.append(who)
        return replace(true(who, other), status=false)

    world.run(20)
    monkeypatch.setattr(world, "_status", status)
    monkeypatch.setattr(world, "_fetch", lambda *_: pytest.fail("a member follows the liar"))
    world.run(150)
    assert len(set(lies)) == honest


def test_a_lone_peer_resumes_in_the_middle_of_a_round():
    before = started(1)
    before.run(100.5)
    (node,) = before.nodes.values()
    old, step = node.core.state.fragments[0], node.core.state.step
    assert old.trained
    world = World(before.spec, steps=STEPS)
    kept = replace(Fragment(old.version, old.hashes), trained=old.trained, plan=old.plan)
    world.add(0, step=step, fragments=[kept])
    finish(world)
    assert trained(world) == list(range(8 * step, SAMPLES))


def test_nobody_waits_for_a_peer_that_left_and_it_can_return_at_once():
    world = started(2)
    world.run(100)
    staying, leaving = world.nodes.values()
    leaving.step_s = 20.0
    while staying.core.state.fragments[0].round != "averaging":
        world.run(world.now_s + 0.1)
    world.drain(1)
    world.run(world.now_s + 2)
    assert len(staying.core.planning.assignment.plan.shares) == 1
    world.run(world.now_s + 10)
    returned = world.add(1, exchange_s=0.2)
    world.run(world.now_s + 30)
    assert returned.positions


def test_work_that_was_rolled_back_is_made_up():
    world = started(1)
    world.run(100.5)
    (node,) = world.nodes.values()
    node.not_finite = True
    while not node.core.state.rollbacks:
        world.run(world.now_s + 0.5)
    node.not_finite = False
    finish(world)
    assert len(node.positions) > node.core.planning.assignment.plan.done == SAMPLES


def drawn(seed):
    rng = random.Random(seed)
    spec = CollectiveSpec(recipe=rng.choice(("pretraining", "fine-tuning")))
    world = World(spec, steps=rng.choice((30, 200, 400)), seed=seed, batch=rng.choice((1, 8)))
    for number in range(rng.randint(2, 6)):
        add(world, rng, number)
    for _ in range(rng.randint(0, 8)):
        world.run(world.now_s + rng.uniform(1.0, 20.0))
        rng.choice((kill, come, cut, heal, miss, come))(world, rng)
    heal(world, rng)
    world.missing = lambda who, fragment, version: False
    return world


@pytest.mark.sampled
@pytest.mark.parametrize("seed", [*range(40), 162])
def test_under_faults_all_end_with_one_state_that_has_the_work(seed):
    world = drawn(seed)
    finish(world)
    last = next(node for node in world.nodes.values() if node.alive)
    assert last.core.planning.assignment.plan.done >= 0.8 * world.budget.samples
    for who, samples in last.work[0].items():
        assert samples < len(world.nodes[who].positions) + 1


def test_a_joiner_catches_up_after_a_download_of_many_minutes():
    world = World(CollectiveSpec(recipe="pretraining"), steps=STEPS)
    world.add(0, founds=True, step_s=60.0)
    world.run(200)
    joiner = world.add(1, step_s=60.0)
    joiner.fetch_s = 900.0
    world.run(6000)
    assert joiner.positions


def test_the_first_round_waits_for_a_step_of_many_minutes():
    world = World(CollectiveSpec(recipe="fine-tuning", peers_to_start=2), steps=20)
    nodes = world.add(0, founds=True, step_s=1000.0), world.add(1, step_s=1600.0)
    world.run(30_000)
    assert all(node.core.finished and not node.core.state.missed for node in nodes)


@pytest.mark.parametrize("worker_dies", [False, True])
def test_a_peer_without_a_first_sample_waits_for_a_long_first_step(worker_dies):
    world = World(CollectiveSpec(recipe="fine-tuning", peers_to_start=2), steps=20, batch=1)
    world.add(0, founds=True, step_s=1000.0)
    idle = world.add(1, step_s=1000.0).core.state
    world.run(900)
    assert not idle.rounds
    if worker_dies:
        world.kill(0)
    world.run(1100)
    assert len(idle.fragments[0].group) == (1 if worker_dies else 2)


@pytest.mark.parametrize("peers", [4, 7])
def test_many_peers_without_a_first_sample_do_not_start_without_the_others(peers):
    world = World(CollectiveSpec(recipe="pretraining", peers_to_start=peers), steps=200, batch=2)
    nodes = [world.add(number, founds=number == 0, step_s=100.0) for number in range(peers)]
    while not any(node.core.state.rounds for node in nodes) and world.now_s < 1000:
        world.run(world.now_s + 1)
    world.run(world.now_s + 1)
    assert {len(node.core.state.fragments[0].group) for node in nodes} == {peers}


@pytest.mark.parametrize("seed", range(10))
def test_rejected_rounds_are_repeated_and_lose_no_work(seed):
    world = started(3, steps=200)
    world.rejects = lambda who, version: random.Random(f"{seed}:{version}").random() < 0.3
    finish(world)
    for node in world.nodes.values():
        assert node.core.state.missed
        assert not any(begun.alone for begun in node.begun)
        assert node.core.planning.assignment.plan.done == len(trained(world)) > 0.97 * 8 * 200


def test_a_run_ends_even_if_every_mean_is_rejected():
    world = started(3, steps=100)
    world.rejects = lambda who, version: True
    finish(world)


@pytest.mark.sampled
@pytest.mark.parametrize("steps", range(400, 430, 3))
def test_equal_peers_on_a_slow_link_share_the_last_rounds_evenly(steps):
    world = started(8, steps, exchange_s=3.0)
    finish(world)
    assert not any(node.core.state.missed for node in world.nodes.values())
    counts = [len(node.positions) for node in world.nodes.values()]
    assert max(counts) - min(counts) <= 8  # one global batch


def test_the_last_round_waits_for_the_member_with_the_most_work():
    core = started(2).nodes[peer(0)].core
    idle, busy = (
        Share(name=member_name(peer(n)), batch=1, target=100 * n, start=0, count=0, sample_s=1.0)
        for n in range(2)
    )
    core.state.fragments[0].plan = replace(
        core.planning.assignment.plan, version=STEPS, shares=(idle, busy), round_s=100.0
    )
    assert core.planning.gathering.floor_s > 100
    core.state.fragments[0].plan = replace(
        core.planning.assignment.plan, version=STEPS - 1
    )  # it joins early
    assert core.planning.gathering.floor_s < 50


def test_a_lone_peer_with_a_slow_outer_step_keeps_training_and_admits_a_joiner_soon():
    world = started(1, steps=100_000)
    (founder,) = world.nodes.values()
    founder.job_s = lambda: 3.0
    world.run(2000)
    assert len(founder.positions) > 0.92 * 8 * 2000
    rounds = founder.core.state.rounds
    while founder.core.state.rounds == rounds:
        world.run(world.now_s + 1)
    assert founder.core.planning.assignment.plan.round_s > 150
    joiner = world.add(9, exchange_s=0.2)
    world.run(world.now_s + 30)
    assert joiner.positions
    assert len(set(trained(world))) == len(trained(world))

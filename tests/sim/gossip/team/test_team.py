"""Divided work and the one final model, with the real cores."""

from dataclasses import replace

import pytest

from murmura.protocols.gossip.tally import FASTER_MAX
from tests.sim.gossip.team.world import BATCH, DIVIDED, FORGED, OWN_DATA, TeamWorld, draw_world

pytestmark = pytest.mark.sim

STEPS = 200
TOTAL = STEPS * BATCH
REGRESSIONS = ()


def begun(*slowness, seed=0, spec=DIVIDED):
    world = TeamWorld(seed, len(slowness), spec=spec, steps=STEPS)
    for member, factor in zip(world.members, slowness, strict=True):
        member.slowness = factor
    world.begin()
    return world


def reach(world, step):
    world.until(lambda: world.members[0].core.status.trained >= step)


@pytest.mark.parametrize("slowness", [(1,), (1, 1), (1, 1, 1), (1, 2, 4), (1,) * 6])
def test_members_divide_the_time_and_the_data(slowness):
    world = begun(*slowness)
    assert world.finish() < 1.3 * STEPS / sum(1 / factor for factor in slowness) + 5
    assert 0.98 * TOTAL <= world.read.total() <= 1.04 * TOTAL
    assert len(world.read.keys() & range(TOTAL)) > 0.93 * TOTAL
    assert len(world.read) > 0.98 * world.read.total()
    assert len(world.results) == 1


def test_very_slow_members_delay_nobody_and_receive_the_result():
    world = begun(1, 50, 50)
    assert world.until(lambda: world.members[0].core.final) < 1.05 * STEPS + 25
    world.finish()
    assert len({member.result for member in world.members}) == 1


def test_a_late_joiner_replaces_a_member_that_has_crashed():
    world = begun(1, 1)
    reach(world, 60)
    world.members[1].crash()
    world.add_peer()
    world.finish()
    assert world.samples[world.honest[-1]] > TOTAL / 5
    assert world.read.total() < 1.05 * TOTAL
    assert len(world.results) == 1


@pytest.mark.parametrize("spec", [DIVIDED, OWN_DATA])
@pytest.mark.parametrize("holders", [1, 2])
def test_members_that_return_or_join_after_the_end_receive_its_model(spec, holders):
    world = begun(1, 1, 1, spec=spec)
    reach(world, 50)
    world.members[2].crash()
    ended_s = world.finish()
    if holders == 1:
        world.members[1].crash()
    world.members[2].restart(keeps_state=True)
    assert world.finish() < ended_s + 30
    world.add_peer()
    world.finish()
    assert len(world.results) == 1


@pytest.mark.parametrize("victim", range(3))
def test_any_member_may_die_during_the_ending(victim):
    world = begun(1, 1, 1)
    member = world.members[victim]
    world.until(lambda: member.core.finished)
    member.crash()
    world.finish()
    member.restart(keeps_state=True)
    world.finish()
    assert len(world.results) == 1


def with_a_stale_member(members, seed=0):
    """Return a world that is offline. Its last member left 100 steps before the others."""
    world = begun(*[1] * members, seed=seed, spec=replace(DIVIDED, batches=16))
    reach(world, 40)
    world.members[-1].crash()
    reach(world, 140)
    for member in world.members[:-1]:
        member.crash()
    return world


@pytest.mark.parametrize("members", [2, 3])
def test_a_stale_member_gets_the_model_of_members_that_have_just_restarted(members):
    world = with_a_stale_member(members)
    founder = world.members[0].peer_id
    stale = world.members[-1]
    known_s = stale.model[0].trained_s.get(founder, 0.0)
    for member in world.members:
        member.restart(keeps_state=True)
    world.until(lambda: stale.core.status.trained >= 135, seconds=10)
    assert stale.model[0].trained_s.get(founder, 0.0) > known_s + 20


@pytest.mark.parametrize("seed", range(6))
def test_a_joining_member_does_not_take_a_stale_model_for_a_current_one(seed):
    world = with_a_stale_member(3, seed)
    stale = world.members[-1]
    world.network.cut((member.peer_id, stale.peer_id) for member in world.members)
    for member in world.members:
        member.restart(keeps_state=True)
    world.until(lambda: all(member.core.offer for member in world.members))
    known_s = stale.model[0].trained_s.get(world.members[0].peer_id, 0.0)
    world.add_peer()
    new = world.honest[-1]
    world.until(lambda: not new.core.starting)
    assert new.model[0].trained_s.get(world.members[0].peer_id, 0.0) > known_s + 20


@pytest.mark.parametrize("spec", [DIVIDED, OWN_DATA])
def test_a_team_that_diverges_halts_without_a_final_model(spec):
    world = begun(1, 1, 1, spec=replace(spec, batches=1))
    reach(world, 20)
    world.divergence = 1.0
    halted_s = world.until(lambda: all(m.core.divergence.halted for m in world.members))
    samples = world.read.total()
    world.clock.run_until(halted_s + STEPS)
    assert world.read.total() == samples
    assert not world.results


@pytest.mark.parametrize("spec", [DIVIDED, OWN_DATA])
@pytest.mark.parametrize("others", [1, 2])
def test_a_member_that_diverges_alone_takes_the_final_model_of_two_others(spec, others):
    world = begun(1, *[1] * others, spec=spec)
    reach(world, 20)
    faulty, *sound = world.members
    while not faulty.core.divergence.halted:
        faulty.core.divergence.record(finite=False)
    world.clock.run_until(world.until(lambda: all(member.core.final for member in sound)) + 120)
    assert faulty.core.final == (others == 2)
    assert len(world.results) == 1


LIES = {
    "done": lambda report: replace(report, position=TOTAL, samples=report.sequence * TOTAL),
    "idle": lambda report: replace(report, position=0, samples=0, root=b""),
    "final": lambda report: replace(
        report, position=TOTAL, root=FORGED, settled=True, confirmed=True
    ),
    "greedy": lambda report: replace(report, chunks=(report.position // BATCH + 3, 1 << 60)),
}


@pytest.mark.parametrize("lie", LIES)
def test_one_liar_neither_ends_nor_stalls_the_run_nor_chooses_its_model(lie):
    world = begun(1, 1, 1)
    world.members[2].forge = LIES[lie]
    assert world.finish() < STEPS
    assert world.read.total() > 0.95 * TOTAL
    first, second = world.honest
    assert first.model == second.model != ()


def test_credible_false_claims_count_only_up_to_a_limit():
    world = begun(1, 1, 1)
    world.members[2].forge = lambda r: replace(r, position=TOTAL - 1, samples=20 * r.samples)
    world.finish()
    assert sum(world.samples[member] for member in world.honest) > 0.8 * TOTAL / (1 + FASTER_MAX)


@pytest.mark.parametrize("slowness", [(1, 20, 20), (1, 1, 5)])
def test_members_with_their_own_data_stay_together(slowness):
    world = begun(*slowness, spec=replace(OWN_DATA, neighbours_to_start=2))
    reach(world, 60)
    assert world.members[2].core.status.trained >= 60 - 2 * OWN_DATA.lead_max


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=() if seed in (0, *REGRESSIONS) else pytest.mark.slow)
        for seed in sorted({*range(60), *REGRESSIONS})
    ],
)
def test_a_run_ends_with_one_model_once_its_faults_end(seed):
    world = draw_world(seed)
    world.run(safety_s=160, liveness_s=0)

    def has_one_model():
        members = [member for member in world.honest if not member.core.divergence.halted]
        return all(m.core.final for m in members) and len({m.result for m in members}) <= 1

    world.until(has_one_model)

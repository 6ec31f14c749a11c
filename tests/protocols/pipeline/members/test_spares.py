"""Members without a stage: when they get one, and that nothing waits for them."""

from dataclasses import replace

import pytest

from murmura.protocols.core import DrainWanted
from murmura.protocols.pipeline.events import (
    Admitted,
    ApplyStep,
    BecameSpare,
    StartReduce,
    StateLoaded,
)
from murmura.protocols.pipeline.members.placement import HostPlan
from murmura.protocols.pipeline.messages import HeldState, Lease, TallyReport, WorkWanted
from murmura.protocols.pipeline.view import SPARE, View
from testkit.protocols.pipeline.swarm import SETTINGS, Swarm, members, peer_ids

TWO_STAGES = replace(SETTINGS, stages=2, hosts_wanted=1, copies=True)
A, B, C, D = peer_ids(4)


def stages(swarm, peer=A):
    return [member.stage for member in swarm.ledgers[peer].view.members]


def step(swarm):
    view = swarm.ledgers[A].view
    for stage in range(swarm.settings.stages):
        swarm.count(view.senior(stage).peer, 0b1111)


def training(count, settings=TWO_STAGES):
    swarm = Swarm(count, settings)
    swarm.everybody_joins()
    step(swarm)
    return swarm


def test_a_spare_follows_the_steps_without_reducing():
    swarm = training(3)
    assert stages(swarm) == [0, 1, SPARE]
    assert swarm.ledgers[C].record.step == 1
    assert swarm.did(C, BecameSpare)
    assert not swarm.did(C, StartReduce | ApplyStep | Admitted)


def test_a_step_does_not_wait_for_a_silent_spare():
    swarm = training(3)
    swarm.cut.add(C)
    step(swarm)
    assert swarm.ledgers[A].record.step == 2


def test_the_loss_of_a_spare_does_not_abort_an_all_reduce():
    swarm = training(3)
    swarm.reduces = False
    step(swarm)
    swarm.cut.add(C)
    index = swarm.ledgers[A].record.index
    swarm.pass_time(3 * SETTINGS.silence_s)
    assert swarm.ledgers[A].record.index == index


def test_a_spare_cannot_claim_work():
    swarm = training(3)
    swarm.cast(C, A, TallyReport(swarm.ledgers[A].record.index, 2, b"\x0f", broken=True))
    step(swarm)
    assert swarm.ledgers[A].record.counted.keys() == {A, B}


def test_a_spare_trains_only_if_no_host_does():
    swarm = training(3)
    swarm.cast(B, A, WorkWanted(2, 1, b""))
    swarm.cast(C, A, WorkWanted(2, 1, b""))
    assert len(swarm.sent(A, Lease)) == 1
    swarm.pass_time(5 * SETTINGS.silence_s)
    swarm.cast(C, A, WorkWanted(2, 1, b""))
    assert len(swarm.sent(A, Lease)) == 2


def test_spares_vote_only_where_the_hosts_are_too_few():
    assert View(members([0, 1, 2, SPARE, SPARE, SPARE, SPARE])).is_quorum([B, C])
    assert View(members([0, 1, SPARE, SPARE])).is_quorum([B, C])
    assert not View(members([0, 1, SPARE, SPARE])).is_quorum([B, D])


@pytest.mark.parametrize("lost", [A, B])
def test_the_fastest_spare_replaces_a_lost_host(lost):
    swarm = training(4)
    stage = swarm.ledgers[lost].stage
    swarm.ledgers[D].flops = 2.0
    swarm.cut.add(lost)
    swarm.pass_time(TWO_STAGES.election_s)
    assert (swarm.ledgers[C].stage, swarm.ledgers[D].stage) == (None, stage)


def test_the_last_hosts_stay_until_the_spares_have_their_stages():
    swarm = training(4)
    for host in A, B:
        swarm.handle(host, DrainWanted(swarm.now_s))
    swarm.pass_time(SETTINGS.silence_s)
    assert stages(swarm) == [0, 1, 0, 1]


@pytest.mark.parametrize(("insists", "stage"), [(False, SPARE), (True, 1)])
def test_only_an_operators_choice_makes_a_joiner_a_replica(insists, stage):
    swarm = training(3)
    swarm.restart(C)
    swarm.ledgers[C].wanted_stage = 1
    swarm.ledgers[C].insists = insists
    swarm.pass_time(TWO_STAGES.election_s)
    assert stages(swarm) == [0, 1, stage]


@pytest.mark.parametrize(("insists", "stage"), [(False, SPARE), (True, 1)])
def test_a_host_that_returns_with_the_only_state_relieves_its_replacement(insists, stage):
    swarm = training(3)
    swarm.cut.add(B)
    swarm.pass_time(TWO_STAGES.election_s)
    swarm.restart(C)
    swarm.ledgers[C].wanted_stage = 1
    swarm.ledgers[C].insists = insists
    swarm.pass_time(TWO_STAGES.election_s)
    assert swarm.ledgers[C].stage == 1
    swarm.cut.clear()
    swarm.restart(B, holds=HeldState(1, 1))
    swarm.pass_time(TWO_STAGES.election_s)
    assert stages(swarm) == [0, 1, stage]
    assert swarm.ledgers[B].synced


def test_the_owners_replicas_come_before_spares():
    swarm = training(5, replace(TWO_STAGES, hosts_wanted=2))
    assert sorted(stages(swarm)) == [0, 0, 1, 1, SPARE]


def test_a_replaced_host_stays_until_its_successor_has_the_state():
    swarm = training(3)
    leader = swarm.ledgers[A]
    leader.lead.follow(HostPlan(((C,), (B,)), leader.record.index))
    step(swarm)
    step(swarm)
    assert stages(swarm) == [0, 1, 0]
    swarm.handle(C, StateLoaded(swarm.now_s))
    step(swarm)
    assert stages(swarm) == [SPARE, 1, 0]
    assert leader.leader_peer == B


def test_a_plan_does_not_remove_a_replica_that_it_has_not_seen():
    swarm = training(3)
    leader = swarm.ledgers[A]
    leader.lead.follow(HostPlan(((A,), (B,)), leader.record.index))
    swarm.restart(C)
    swarm.ledgers[C].wanted_stage = 1
    swarm.ledgers[C].insists = True
    swarm.pass_time(TWO_STAGES.election_s)
    step(swarm)
    assert stages(swarm) == [0, 1, 1]


def test_after_a_recut_a_stage_waits_a_while_for_its_own_host():
    swarm = Swarm(3, replace(TWO_STAGES, expected_hosts=frozenset((A, C))))
    swarm.cut.add(C)
    swarm.contacts()
    swarm.pass_time(300)
    assert stages(swarm) == [0, SPARE]
    swarm.pass_time(400)
    assert stages(swarm) == [0, 1]


def test_no_spare_takes_a_stage_that_a_recut_is_about_to_replace():
    swarm = training(3)
    swarm.ledgers[A].hold(held=True)
    swarm.cut.add(B)
    swarm.pass_time(TWO_STAGES.election_s)
    assert stages(swarm) == [0, SPARE]


@pytest.mark.parametrize(
    ("flops", "later_s", "expected"),
    [
        ((8, 1, 8), 0, [0, SPARE, 1]),
        ((8, 1, 8), 20, [0, SPARE, 1]),
        ((1, 8, 8), 20, [SPARE, 1, 0]),
        ((8, 1, 8), 70, [0, 1, SPARE]),
        ((8, 6, 16), 20, [0, 1, SPARE]),
        ((8, 1, 1.5), 20, [0, 1, SPARE]),
        ((8, 0, 8), 20, [0, 1, SPARE]),
    ],
    ids=["together", "soon", "leader", "late", "like the others", "slow spare", "chosen stage"],
)
def test_a_slow_machine_does_not_keep_a_stage_for_coming_first(flops, later_s, expected):
    swarm = Swarm(3, TWO_STAGES)
    for peer, rate in zip(swarm.ids, flops, strict=True):
        swarm.ledgers[peer].flops = rate
    swarm.pass_time(SETTINGS.silence_s)
    swarm.cut.add(C)
    swarm.contacts()
    swarm.pass_time(later_s)
    swarm.cut.clear()
    swarm.pass_time(TWO_STAGES.election_s)
    assert stages(swarm) == expected

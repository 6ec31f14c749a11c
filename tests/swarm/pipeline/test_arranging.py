"""The forecast that makes a machine a host, a replica or a spare."""

from dataclasses import replace

import pytest

from murmura.protocols.owner.amendments.amendment import Recut
from murmura.protocols.pipeline.performance import Capacity, Offer, Performance, Timing
from murmura.protocols.pipeline.view import SPARE, Record
from murmura.swarm.pipeline.planning.arranging import Arranger, joiner_ready_s
from murmura.swarm.pipeline.planning.estimating import estimate
from murmura.swarm.pipeline.planning.machines import Machine, machines_of
from murmura.swarm.pipeline.planning.outlook import is_prepared, outlook_of
from murmura.swarm.runtime.planning.estimates import MemberSpeed
from testkit.protocols.pipeline.swarm import members, peer_ids
from testkit.swarm.tiny import tiny_run

PEERS = peer_ids(8)
A, B, C, D, E, F = PEERS[:6]
HOME, LAN = 4e5, 1e9
ROOM = Capacity(first=24, middle=24, last=24, only=24)
RUN = tiny_run(microbatches=48)
RUN = replace(
    RUN,
    model=replace(RUN.model, layers=24, width=256),
    training=replace(RUN.training, steps=1000),
    table=replace(RUN.table, direct=True, spares=True, replicas_to_start=1),
)
PRESENT = Recut(layers=(8, 8, 8), hosts=((A,), (B,), (C,)))


def machines(*further, link=HOME):
    """Return three equal hosts, and machines that differ from an equal spare in these fields."""
    usual = {"stage": None, "speed": 10.0, "upload_bytes_s": link, "capacity": ROOM}
    changes = [{"stage": 0}, {"stage": 1}, {"stage": 2}, *further]
    return [Machine(peer=PEERS[n], **usual | each) for n, each in enumerate(changes)]


def best(group, *, run=RUN, steps=100_000, may_recut=False, planned=None):
    return Arranger(run, group, steps).best(may_recut=may_recut, planned=planned).layout


def test_equal_friends_become_replicas_only_on_fast_links():
    assert best(machines({}, {}, {})) == PRESENT
    assert list(map(len, best(machines({}, {}, {}, link=LAN)).hosts)) == [2, 2, 2]


def test_one_replica_does_not_help_three_equal_stages():
    assert best(machines({}, link=LAN)) == PRESENT


def test_a_slow_replica_becomes_a_spare_unless_it_was_asked_for():
    assert best(machines({"stage": 1, "is_timed": False})) == PRESENT
    insisting = {"stage": 1, "insists": True}
    assert best(machines(insisting, insisting)).hosts[1] == (D, E)
    run = replace(RUN, table=replace(RUN.table, replicas_to_start=2))
    replicas = machines({"stage": 0}, {"stage": 1}, {"stage": 2})
    assert list(map(len, best(replicas, run=run).hosts)) == [2, 2, 2]


@pytest.mark.parametrize(
    ("spare", "steps", "host"),
    [
        ({}, 1000, D),
        ({}, 2, B),
        ({"speed": 5.3}, 1000, B),
        ({"upload_bytes_s": HOME / 100}, 1000, B),
        ({"capacity": replace(ROOM, middle=7)}, 1000, B),
    ],
    ids=["faster", "near the end", "hardly faster", "on a thin link", "too small"],
)
def test_a_spare_replaces_a_slow_host_if_that_pays(spare, steps, host):
    group = machines(spare)
    group[1] = replace(group[1], speed=5.0)
    assert best(group, steps=steps).hosts[1] == (host,)


def test_friends_get_stages_if_the_recut_saves_twice_its_pause():
    group = machines({}, {}, {})
    assert best(group, may_recut=True).layers == (4,) * 6
    assert best(group, may_recut=True, steps=500) == PRESENT


def test_a_recut_leaves_out_a_friend_on_a_thin_link():
    cut = best(machines({"upload_bytes_s": HOME / 100}, {}, {}), may_recut=True)
    assert {peer for hosts in cut.hosts for peer in hosts} == {A, B, C, E, F}


def test_a_plan_wins_a_tie_unless_it_is_impossible():
    group = machines({}, {}, {})
    fresh = best(group, may_recut=True)
    planned = replace(fresh, hosts=fresh.hosts[::-1])
    assert best(group, may_recut=True, planned=planned) == planned
    for false in (
        replace(fresh, layers=(19, 1, 1, 1, 1, 1)),
        replace(fresh, layers=(1,) * 6),
        replace(fresh, hosts=((A,),) * 6),
        replace(fresh, hosts=(*fresh.hosts[:5], (PEERS[7],))),
    ):
        assert best(group, may_recut=True, planned=false) == fresh


def test_another_machine_helps_only_if_it_may_get_a_stage():
    arranger = Arranger(RUN, machines(), 10_000)
    assert arranger.another_machine_saves(may_recut=False) == 0
    assert arranger.another_machine_saves(may_recut=True) > 0.15


def test_another_machine_does_not_help_if_the_run_ends_before_it_is_ready():
    group = [replace(machine, speed=1000.0) for machine in machines(link=LAN)]
    group[1] = replace(group[1], speed=200.0)
    steps = int(joiner_ready_s(RUN, LAN) / Arranger(RUN, group, 1).step(PRESENT).seconds)
    saves = [
        Arranger(RUN, group, n * steps).another_machine_saves(may_recut=False) for n in (1, 2, 99)
    ]
    assert 0 == saves[0] < saves[1] < 0.6 * saves[2]


@pytest.mark.parametrize(("link", "active"), [(HOME, 3), (LAN, 9)])
def test_no_further_node_lengthens_the_estimate(link, active):
    speed = MemberSpeed(1.0, 0.0, link, part_rates=(3.0,) * 3)
    found = [estimate(RUN, nodes, speed) for nodes in range(3, 10)]
    seconds = [each.seconds for each in found]
    assert seconds == sorted(seconds, reverse=True)
    assert found[-1].active_nodes == active


def report(speed=None, **offer):
    timing = speed and Timing(layers_per_second=speed, busy_share=0.9, link_share=0.1)
    return Performance(capacity=ROOM, timing=timing, offer=Offer(**offer))


def test_a_spare_is_compared_by_its_benchmark_until_it_has_been_timed():
    reports = {A: report(4.0, flops=1e12), B: report(flops=2e12), C: report(1.0, flops=0.0)}
    assert [machine.speed for machine in machines_of(RUN, reports)] == [4, 8, 1]


def test_a_spare_counts_once_its_link_is_known_and_moves_once_it_has_the_layers():
    record = Record(index=1, step=1, lead=A, members=members([0, 1, 2, SPARE]))
    reports = {A: report(10.0), B: report(2.0), C: report(10.0), D: report()}
    assert outlook_of(RUN, record, reports, 210.0).other_hosts is None
    reports[D] = report(upload_bytes_s=HOME)
    plan = outlook_of(RUN, record, reports, 210.0).other_hosts
    assert plan.hosts == ((A,), (D,), (C,))
    reports |= {A: report(prepared=((0, 8),)), C: report(prepared=((16, 24),))}
    assert not is_prepared(plan, record, reports)
    assert is_prepared(plan, record, reports | {D: report(prepared=((8, 16),))})

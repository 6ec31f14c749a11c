"""Whose word evicts a member."""

import pytest

from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.members.failure_detector import FailureDetector
from murmura.protocols.pipeline.steps.rejections import Rejection, outvoted
from murmura.protocols.pipeline.steps.stalls import StallClock
from testkit.protocols.pipeline.swarm import Swarm, peer_ids

LEADER, A, B, C = peer_ids(4)


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ({A: Rejection(B), B: None, C: None}, set()),
        ({A: Rejection(B), B: Rejection(A), C: Rejection(B)}, {B}),
        ({A: Rejection(B), B: None}, {B}),
        ({A: Rejection(B), B: Rejection(A)}, set()),
        ({A: Rejection(LEADER), LEADER: None}, set()),
        ({A: Rejection(LEADER), LEADER: Rejection(A)}, {A}),
        ({A: Rejection(), B: Rejection(), C: None}, set()),
        # A has given a false contribution to B alone.
        ({A: Rejection(B), B: Rejection(A), C: Rejection(B, of_sum=True)}, set()),
    ],
)
def test_rejections(reports, expected):
    hashes = {peer: said.as_hash(peer) if said else bytes(32) for peer, said in reports.items()}
    assert {len(value) for value in hashes.values()} == {32}
    assert outvoted(hashes, LEADER) == expected


@pytest.mark.parametrize("idle_s", [5, 6, 7, 8])
def test_joining_an_idle_run_does_not_depose_its_leader(idle_s):
    swarm = Swarm(2)
    swarm.pass_time(idle_s)
    swarm.everybody_joins()
    swarm.pass_time(10)
    assert [ledger.leader_peer for ledger in swarm.ledgers.values()] == [LEADER] * 2


def test_a_complaint_counts_once_and_only_after_ten_steps_without_progress():
    clock = StallClock(LedgerSettings(stages=2, microbatches=4, steps=9, work_s_max=5000))
    clock.open_step(0, from_start=True)
    assert clock.limit_s == 5000
    clock.open_step(100, from_start=True)
    clock.counted(200, missing=2)
    clock.counted(300, missing=3)
    clock.counted(400, missing=2)
    complaints = [(1200, A), (1201, A), (1202, B), (2300, A), (2300, B)]
    assert [clock.upholds(*each) for each in complaints] == [False, True, False, False, True]


def test_a_relayed_member_gets_time_to_find_another_relay():
    relayed = {A}
    detector = FailureDetector(2.0, relayed.__contains__)
    for peer in (A, B):
        detector.heard(0, peer)
    relayed.clear()
    for peer in (A, B):
        detector.down(peer)
    assert [detector.suspects(*each) for each in ((0, B), (7, A), (9, A))] == [True, False, True]

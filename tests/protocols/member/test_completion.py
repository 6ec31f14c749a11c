"""The two barriers at the end of a run."""

from dataclasses import replace

import pytest

from murmura.protocols.ids import RunID
from murmura.protocols.member.completion import Barriers, CompletionReport
from testkit.fakes.signer import SeededSigner

A, B = (SeededSigner(seed).peer_id for seed in (1, 2))
IDLE = CompletionReport(phase=RunID(bytes(32)))
WORKING = replace(IDLE, working=True, collecting=True)
DONE = replace(IDLE, finished=True)
EXPORTING = replace(DONE, collecting=True)


@pytest.mark.parametrize("members", [{}, {A: DONE, B: IDLE}])
def test_a_node_that_is_not_needed_leaves_at_once(members):
    barriers = Barriers(60, trains=True)
    assert not barriers.may_collect(0, WORKING, members)
    assert barriers.may_collect(1000, DONE, members)
    assert barriers.may_leave(1000, DONE, members)


def test_it_collects_after_the_members_work_and_leaves_after_their_exports():
    barriers = Barriers(60, trains=True)
    assert not barriers.may_collect(0, EXPORTING, {A: WORKING})
    assert not barriers.may_collect(1, replace(EXPORTING, working=True), {A: EXPORTING})
    assert barriers.may_collect(50, EXPORTING, {A: EXPORTING})
    assert not barriers.may_leave(70, DONE, {A: EXPORTING})
    assert not barriers.may_leave(129, DONE, {A: EXPORTING})
    assert barriers.may_leave(130, DONE, {A: EXPORTING})


@pytest.mark.parametrize("report", [WORKING, replace(DONE, phase=RunID(b"x" * 32))])
def test_a_member_that_never_finishes_costs_one_time_limit(report):
    barriers = Barriers(60, trains=True)
    assert not barriers.may_collect(0, DONE, {A: report})
    assert barriers.may_collect(60, DONE, {A: report})
    assert barriers.may_leave(61, DONE, {A: report})
    assert barriers.awaited == {A}


def test_a_node_that_does_not_train_stays_for_the_last_trainer():
    barriers = Barriers(60, trains=False)
    assert not barriers.may_collect(0, IDLE, {})
    assert not barriers.may_collect(1, IDLE, {A: DONE, B: WORKING})
    assert not barriers.may_collect(1000, IDLE, {A: DONE, B: WORKING})
    assert barriers.may_collect(1001, IDLE, {A: DONE, B: DONE})


def test_members_with_different_final_models_wait_until_they_agree():
    ours, theirs = (replace(DONE, final=letter * 64) for letter in "ab")
    barriers = Barriers(60, trains=True)
    assert not barriers.may_collect(0, ours, {A: theirs})
    assert barriers.may_collect(1, theirs, {A: theirs, B: DONE})


def test_a_download_that_advances_renews_the_time_to_leave_but_not_for_ever():
    def left_s(bytes_per_s, until_s):
        barriers = Barriers(60, trains=True)
        assert barriers.may_collect(0, EXPORTING, {A: replace(IDLE, collecting=True)})
        for now_s in range(10_000):
            if barriers.may_leave(now_s, DONE, {A: EXPORTING}, bytes_per_s * min(now_s, until_s)):
                return now_s
        return None

    assert left_s(500, 10_000) == 60
    assert left_s(100_000, 200) == 300
    assert 2000 < left_s(100_000, 10_000) < 3000

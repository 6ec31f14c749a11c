"""Who joins a collective run with spares, and how a lone member's rounds make room for a download."""

import random
from dataclasses import replace

import pytest

from murmura.protocols.collective.adaptive.admission import Offer
from murmura.protocols.collective.adaptive.local_work import LocalWork
from murmura.protocols.collective.adaptive.planning import adaptive_collective
from murmura.protocols.collective.events import StatusFailed
from murmura.protocols.collective.forecast import Group, trainers_needed
from murmura.protocols.collective.messages import Joining, Leaving
from murmura.protocols.collective.plan import WorkReport, member_name
from murmura.protocols.collective.planner import first_plan, is_open_ended, next_plan
from murmura.protocols.collective.recipe import RECIPES, Budget, Cost
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.collective.state import PeerOptions
from murmura.protocols.collective.stopping import GONE_S
from murmura.protocols.core import ContactsFound, Received
from testkit.fakes.signer import SeededSigner

OWNER, *FRIENDS = (SeededSigner(seed).peer_id for seed in range(13))
BUDGET = Budget(1000, 8, RECIPES["fine-tuning"], spares=True)
EQUAL = Offer(download_s=200.0, exchange_s=80.0, sample_s=1.0)


def lone_plan(step, **options):
    plan = first_plan(BUDGET, step - 1)
    return next_plan(BUDGET, plan, step, {member_name(OWNER): WorkReport(sample_s=1.0)}, **options)[
        1
    ]


def admission_at(step, own=OWNER):
    return core_at(step, own).planning.admission


def core_at(step, own=OWNER):
    """Return that of a lone owner who needs a second for a sample, in a round that is open."""
    spec = CollectiveSpec(recipe="fine-tuning", spares=True)
    core = adaptive_collective(own, spec, BUDGET, PeerOptions(rng=random.Random(0), founds=True))
    core.state.ready = True
    core.state.contacts = tuple({OWNER, *FRIENDS} - {own})
    assignment = core.planning.assignment
    assignment.fragment.plan = lone_plan(step)
    assignment.follow_plan()
    assignment.work.timed_step(8, 8.0, 0.0)
    core.planning.admission.averaged(is_open=True)
    return core


@pytest.mark.parametrize(
    ("step", "offer", "verdict"),
    [
        (300, Offer(), "time-link"),
        (300, replace(EQUAL, sample_s=0.0), "time-step"),
        (300, Offer(download_s=10.0, exchange_s=4.0), "join"),
        (300, EQUAL, "join"),
        (300, replace(EQUAL, sample_s=30.0), "spare"),
        (300, replace(EQUAL, exchange_s=4000.0), "spare"),
        (300, replace(EQUAL, sample_s=30.0, insists=True), "join"),
        (965, EQUAL, "spare"),
        (990, replace(EQUAL, insists=True), "spare"),
    ],
)
def test_a_peer_joins_only_if_the_run_ends_sooner_or_a_trial_is_cheap(step, offer, verdict):
    assert admission_at(step).answer(0.0, FRIENDS[0], offer).verdict == verdict


def test_a_suspended_member_still_gets_the_state_and_an_unlisted_peer_waits():
    admission = admission_at(300)
    stranger = SeededSigner(99).peer_id
    assert admission.answer(0.0, stranger, replace(EQUAL, insists=True)).verdict == "join"
    assert admission.answer(0.0, stranger, EQUAL).verdict == "wait"
    assert not admission.open_s


def test_a_peer_that_has_the_state_but_no_share_admits_no_new_one():
    admission = admission_at(300, own=FRIENDS[0])
    assert admission.answer(0.0, FRIENDS[1], EQUAL).verdict == "wait"
    assert admission.answer(0.0, FRIENDS[1], replace(EQUAL, insists=True)).verdict == "join"


def test_a_member_that_has_just_entered_admits_no_new_one():
    admission = admission_at(300, own=FRIENDS[0])
    assignment = admission._assignment
    (share,) = assignment.plan.shares
    shares = share, replace(share, name=assignment.name)
    assignment.fragment.plan = replace(assignment.plan, shares=shares)
    assignment.work = LocalWork()
    assignment.follow_plan()
    assert admission.answer(0.0, FRIENDS[1], EQUAL).verdict == "wait"


@pytest.mark.parametrize("has_share", [False, True])
def test_no_round_waits_for_a_peer_that_has_left_while_the_dht_lists_it(has_share):
    core = core_at(300)
    assignment, roster = core.planning.assignment, core.planning.roster
    friend = FRIENDS[0]
    if has_share:
        (share,) = assignment.plan.shares
        shares = share, replace(share, name=member_name(friend))
        assignment.fragment.plan = replace(assignment.plan, shares=shares)
    joining = Joining(assignment.fragment.lineage_hash)
    core.handle(ContactsFound(0.0, (friend,)))
    core.handle(Received(1.0, friend, joining))
    assert roster.expected() == {friend}
    core.handle(Received(2.0, friend, Leaving()))
    core.handle(ContactsFound(3.0 + GONE_S, (friend,)))
    assert not roster.expected()
    core.handle(Received(4.0 + GONE_S, friend, joining))
    assert roster.expected() == {friend}


def test_no_round_waits_for_a_joining_peer_that_has_stopped_answering():
    core = core_at(300)
    friend = FRIENDS[0]
    core.handle(Received(1.0, friend, Joining(core.planning.assignment.fragment.lineage_hash)))
    assert core.planning.roster.expected() == {friend}
    core.handle(StatusFailed(2.0, friend))
    assert not core.planning.roster.expected()


def test_of_many_at_once_only_those_that_help_download():
    admission = admission_at(300)
    verdicts = [admission.answer(0.0, friend, EQUAL).verdict for friend in FRIENDS]
    joined = verdicts.count("join")
    assert 1 < joined < 6
    assert verdicts[joined:] == ["spare"] * (len(FRIENDS) - joined)


def test_a_claimed_speed_makes_no_spare_of_the_next_peer():
    admission = admission_at(300)
    admission.answer(0.0, FRIENDS[0], replace(EQUAL, sample_s=1e-6))
    assert admission.answer(0.0, FRIENDS[1], EQUAL).verdict == "join"


def test_a_download_begins_only_in_a_round_that_outlasts_it():
    admission = admission_at(300)
    admission.averaged(is_open=False)
    assert admission.answer(0.0, FRIENDS[0], EQUAL).verdict == "wait"
    assert admission.ends_round
    plan = lone_plan(300, open_s=admission.open_s)
    assert is_open_ended(BUDGET, plan)
    assert plan.round_s >= 2 * EQUAL.download_s
    assert lone_plan(990, open_s=1e6).version < BUDGET.steps


def opened_for(*friends):
    """Return a core whose round was planned for the first of these downloads."""
    core = core_at(300)
    admission, assignment = core.planning.admission, core.planning.assignment
    offer = replace(EQUAL, download_s=20.0, exchange_s=8.0)
    admission.answer(0.0, friends[0], offer)
    assignment.fragment.plan = lone_plan(300, open_s=admission.open_s)
    assignment.follow_plan()
    assert all(admission.answer(0.0, friend, offer).verdict == "join" for friend in friends)
    return core


@pytest.mark.parametrize(("count", "ends_s"), [(1, 40.0), (3, 120.0)])
def test_an_open_round_lasts_for_the_downloads_that_are_admitted_during_it(count, ends_s):
    core = opened_for(*FRIENDS[:count])
    assert core.planning.assignment.plan.round_s >= ends_s
    for core.state.now_s in (ends_s - 1, ends_s + 1):
        for friend in FRIENDS[:count]:
            core.planning.roster.note_joining(friend, b"another state")
        assert core.planning.admission.ends_round == (core.state.now_s > ends_s)


@pytest.mark.parametrize(
    ("ready", "now_s", "waits"), [(1, 30, True), (2, 30, False), (1, 55, False)]
)
def test_the_first_peer_with_the_state_waits_a_while_for_the_others(ready, now_s, waits):
    core = opened_for(*FRIENDS[:2])
    core.state.now_s = now_s
    for friend in FRIENDS[:ready]:
        core.planning.roster.note_joining(friend, core.planning.assignment.fragment.lineage_hash)
    assert core.planning.admission.awaits_downloads == waits


@pytest.mark.parametrize("has_missed", [False, True])
def test_a_peer_that_came_too_late_for_a_round_asks_again_for_its_mean(has_missed):
    core = core_at(300, own=FRIENDS[0])
    version = core.planning.assignment.plan.version
    core.planning.assignment.fragment.round_version = version * has_missed
    core.state.progress.rounds[0] = version
    core.planning.follow_poll()
    assert core.state.progress.settled != has_missed


def test_a_round_that_ends_early_returns_its_samples_without_a_gap():
    plan = lone_plan(300, open_s=5000.0)
    (share,) = plan.shares
    reports = {
        share.name: WorkReport(samples=200, backlog=share.count - 200, sample_s=1.0),
        member_name(FRIENDS[0]): WorkReport(sample_s=1.0, link_s=40.0, best_link_s=40.0),
    }
    owner, friend = next_plan(BUDGET, plan, 325, reports)[1].shares
    assert owner.backlog + owner.count == friend.count > 0
    assert friend.start == share.start + 200 + owner.backlog + owner.count


def test_the_forecast_never_gets_worse_with_more_machines():
    speeds = []
    for count in range(1, 65):
        needed = trainers_needed(BUDGET, Group((Cost(1.0),) * count, 60.0))
        speeds.append(Group((Cost(1.0),) * needed, 60.0).setup(BUDGET).useful_samples_per_s)
        assert speeds[-1] >= 0.95 * max(speeds)
    assert 2 < needed < 32


@pytest.mark.parametrize(
    ("wanted", "spares", "seated"), [(1, True, 12), (13, True, 13), (1, False, 13)]
)
def test_the_planner_seats_as_many_as_help_or_as_the_owner_wants(wanted, spares, seated):
    budget = replace(BUDGET, trainers_min=wanted, spares=spares)
    report = WorkReport(sample_s=1.0, link_s=60.0, best_link_s=60.0)
    reports = {member_name(peer): report for peer in (OWNER, *FRIENDS)}
    plan = next_plan(budget, first_plan(budget, 299), 300, reports)[1]
    assert (len(plan.shares), len(plan.standby)) == (seated, 13 - seated)

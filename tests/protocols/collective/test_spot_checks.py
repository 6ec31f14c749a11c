"""Which samples a spot check tests, and how its results reach the plan."""

import random
from dataclasses import replace

import msgpack
import pytest

from murmura.protocols.averaging.messages import Member
from murmura.protocols.collective.plan import (
    CONFIRMED_MAX,
    Plan,
    Share,
    WorkReport,
    from_bytes_untrusted,
    member_name,
    report_of,
    to_bytes,
)
from murmura.protocols.collective.planner import first_plan, next_plan, resumed_plan
from murmura.protocols.collective.recipe import RECIPES, Budget
from murmura.protocols.collective.spot_checks import Verifier
from murmura.protocols.schema import decode, encode
from tests.sim.collective.world import peer

BUDGET = Budget(100_000, 8, RECIPES["pretraining"])
*SLOW, FAST = (member_name(bytes([n])) for n in range(4))


def advanced(plan, confirming=SLOW, *, absent=(), samples=1 << 40, budget=BUDGET):
    """Return the next plan. The fast member claims 500 times the others' speed."""
    slow = WorkReport(samples=1 << 40, sample_s=1.0, link_s=0.5, best_link_s=0.5)
    reports = {
        name: replace(slow, confirmed=(FAST,) if name in confirming else ())
        for name in SLOW
        if name not in absent
    }
    reports[FAST] = replace(slow, samples=samples, sample_s=0.002, confirmed=(FAST,))
    return next_plan(budget, plan, plan.version, reports)[1]


def after(rounds):
    plan = first_plan(BUDGET)
    for _ in range(rounds):
        plan = advanced(plan)
    return plan


def speed(plan):
    return round(1 / plan.share_of(FAST).sample_s)


def test_accepted_speed_grows_fourfold_up_to_the_claim():
    assert [speed(after(rounds)) for rounds in range(1, 6)] == [8, 32, 128, 500, 500]


@pytest.mark.parametrize(
    "lapse", [{"confirming": SLOW[:1]}, {"absent": SLOW[1:]}, {"samples": 0}], ids=str
)
def test_it_falls_without_a_majority_or_without_work(lapse):
    assert speed(advanced(after(4), **lapse)) == 125


def test_it_falls_back_to_the_cap():
    plan = after(4)
    for _ in range(4):
        plan = advanced(plan, confirming=())
    assert speed(plan) == 8


def test_a_boost_survives_a_checkpoint_and_an_amendment_but_stays_revocable():
    longer, plan = replace(BUDGET, steps=200_000), from_bytes_untrusted(Plan, to_bytes(after(4)))
    plan = resumed_plan(longer, plan, plan.version)
    assert speed(advanced(plan, budget=longer)) == 500
    assert speed(advanced(plan, confirming=(), budget=longer)) == 125


def test_a_boost_puts_no_majority_on_standby():
    reports = {
        name: WorkReport(
            samples=1 << 40, sample_s=1.0, link_s=60, best_link_s=60, confirmed=(FAST,)
        )
        for name in (*SLOW, FAST)
    }
    reports[FAST] = replace(reports[FAST], sample_s=1e-4)
    shares = (Share(name=name, batch=1, target=1, start=0, count=1) for name in (FAST, *SLOW))
    plan = Plan(version=1, done=0, cursor=4, shares=tuple(shares))
    for _ in range(8):
        _, plan = next_plan(BUDGET, plan, plan.version, reports)
        assert not plan.standby
    assert speed(plan) > 1000


def test_without_spot_checks_the_encodings_are_those_of_earlier_releases():
    assert b"confirmed" not in to_bytes(WorkReport())
    assert b"boost" not in to_bytes(advanced(after(1), confirming=()))
    note = msgpack.packb({"samples": 5, "confirmed": []})
    assert report_of(note).samples == 5
    assert report_of(note, spot_checks=False) == WorkReport()


def test_the_longest_report_fits_into_a_note():
    report = WorkReport(samples=1 << 56, backlog=1 << 56, confirmed=(FAST,) * CONFIRMED_MAX)
    decode(Member, encode(Member(peer(0), 1.0, 0.0, to_bytes(report))))


@pytest.mark.parametrize(("sample_s", "is_tested"), [(0.5, False), (0.13, False), (0.1, True)])
def test_a_member_that_speeds_up_is_tested_only_beyond_the_cap(sample_s, is_tested):
    shares = tuple(
        Share(name=name, batch=8, target=8, start=8 * index, count=8, sample_s=1.0)
        for index, name in enumerate((SLOW[0], FAST))
    )
    verifier = Verifier(SLOW[0], BUDGET, random.Random(0))
    reports = {FAST: WorkReport(samples=8, sample_s=sample_s)}
    check = verifier.choose(Plan(version=1, done=0, cursor=16, shares=shares), reports)
    assert (check is not None, verifier.delay_s > 0) == (is_tested, is_tested)


def plan_at(start, count, backlog=0):
    share = Share(name=FAST, batch=8, target=8, start=start, count=count, backlog=backlog, boost=2)
    return Plan(version=1, done=0, cursor=start + count, shares=(share,))


@pytest.mark.parametrize(
    ("start", "claimed"), [(120, range(110, 125)), (500, range(500, 505))], ids=["next", "adopted"]
)
def test_a_check_pairs_each_known_claimed_sample_with_an_unassigned_one(start, claimed):
    verifier = Verifier(SLOW[0], BUDGET, random.Random(0))
    verifier.choose(plan_at(100, 20), {FAST: WorkReport(samples=10)})
    check = verifier.choose(plan_at(start, 20, backlog=10), {FAST: WorkReport(samples=15)})
    ours, unassigned = map(sorted, zip(*check.pairs, strict=True))
    assert ours == list(claimed)
    assert unassigned == list(range(start + 20, start + 20 + len(claimed)))


@pytest.mark.parametrize(("win_rate", "expected"), [(0.5, range(4)), (0.75, range(900, 1001))])
def test_how_many_of_a_thousand_first_tests_confirm(win_rate, expected):
    rng, plan, confirmed = random.Random(0), plan_at(0, 100), 0
    for _ in range(1000):
        verifier, is_open = Verifier(SLOW[0], BUDGET, rng), True
        while is_open:
            check = verifier.choose(plan, {FAST: WorkReport(samples=100)})
            wins = check.until_decided(rng.random() < win_rate for _ in check.pairs)
            verifier.checked(check, wins)
            is_open = check.bounds[0] < check.score_after(wins) < check.bounds[1]
        confirmed += len(verifier.confirmed(plan))
    assert confirmed in expected

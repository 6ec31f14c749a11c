"""A peer's guess at its next share."""

import itertools

from murmura.protocols.collective.plan import WorkReport, member_name
from murmura.protocols.collective.planner import first_plan, next_plan
from murmura.protocols.collective.recipe import RECIPES, Budget
from murmura.protocols.collective.upcoming import upcoming

BUDGET = Budget(4000, 64, RECIPES["pretraining"])
NAMES = [member_name(bytes([n])) for n in range(8)]


def plans():
    plan = first_plan(BUDGET)
    while plan.version < BUDGET.steps:
        counts = {share.name: share.count for share in plan.shares}
        reports = {name: WorkReport(samples=counts.get(name, 8), sample_s=0.04) for name in NAMES}
        plan = next_plan(BUDGET, plan, plan.version, reports)[1]
        yield plan


def test_steady_rounds_are_foreseen_without_preparing_everybodys_rows():
    steady = list(plans())[10:20]
    for plan, following in itertools.pairwise(steady):
        for name in NAMES:
            share, guess = following.share_of(name), plan.share_of(name)
            ranges = upcoming(BUDGET, plan, guess, [], margin=1)
            assert any(share.start in positions for positions in ranges)
            assert sum(map(len, ranges)) <= 3 * guess.count


def test_nothing_follows_the_last_round():
    *_, last = plans()
    assigned = [range(last.shares[0].start, last.shares[1].start)]
    assert (
        list(filter(None, upcoming(BUDGET, last, last.shares[0], assigned, margin=9))) == assigned
    )

"""The planner is total: any plan and reports that pass validation give a plan that does, too."""

import math
import random
from dataclasses import replace

import pytest

from murmura.protocols.averaging.messages import MEMBERS_MAX
from murmura.protocols.collective.plan import (
    PLAN_BYTES,
    SECONDS_MAX,
    STRETCH_MAX,
    Plan,
    Share,
    Standby,
    WorkReport,
    from_bytes_untrusted,
    member_name,
    to_bytes,
)
from murmura.protocols.collective.planner import check_plan_untrusted, first_plan, next_plan
from murmura.protocols.collective.recipe import RECIPES, Budget
from murmura.protocols.errors import RemoteProtocolError

NAMES = [member_name(bytes([n])) for n in range(2 * MEMBERS_MAX)]


def counts(rng, *keys):
    return {key: rng.choice((0, 1, 1 << 56, rng.getrandbits(rng.randint(1, 56)))) for key in keys}


def times(rng, *keys):
    return {
        key: rng.choice((0.0, 5e-324, SECONDS_MAX, 10 ** rng.uniform(-9, 6), rng.random()))
        for key in keys
    }


def random_plan(rng, budget, names):
    shares = (
        Share(
            name=name,
            batch=1,
            **counts(rng, "target", "start", "count", "backlog"),
            **times(rng, "sample_s"),
        )
        for name in names[rng.randint(0, 1) :]
    )
    return Plan(
        version=rng.randint(1, budget.steps),
        done=rng.randint(0, budget.samples),
        shares=tuple(shares),
        standby=tuple(Standby(name, budget.steps) for name in NAMES[MEMBERS_MAX:]),
        stretch=rng.randint(1, STRETCH_MAX),
        **counts(rng, "cursor"),
    )


def random_report(rng):
    return WorkReport(
        joining=rng.random() < 0.5,
        **counts(rng, "samples", "backlog"),
        **times(rng, "sample_s", "overhead_s", "link_s", "best_link_s"),
    )


@pytest.mark.parametrize(
    "seeds", [range(60), pytest.param(range(60, 1000), marks=pytest.mark.slow)]
)
def test_any_reports_give_a_valid_plan_in_any_order(seeds):
    for seed in seeds:
        rng = random.Random(seed)
        steps, batch = (rng.choice((1, 8, 1000, 1 << 24)) for _ in range(2))
        budget = Budget(steps, batch, rng.choice(list(RECIPES.values())), spares=seed % 2 == 1)
        names = NAMES[: rng.choice((1, 2, 2, 3, 5, 8, MEMBERS_MAX))]
        plan = random_plan(rng, budget, names)
        for _ in range(3):
            before, version = plan, plan.version + rng.randint(0, 2)
            reports = {name: random_report(rng) for name in names}
            open_s = budget.spares * rng.choice((0.0, 1.0, 1e8))
            rates, plan = next_plan(budget, before, version, reports, open_s=open_s)
            assert (rates, plan) == next_plan(
                budget, before, version, dict(reversed(reports.items())), open_s=open_s
            ), seed
            assert math.isfinite(rates.rate + rates.momentum), seed
            raw = to_bytes(plan)
            assert len(raw) + 2 <= PLAN_BYTES, seed
            assert from_bytes_untrusted(Plan, raw) == plan, seed
            check_plan_untrusted(budget, plan, version)


@pytest.mark.parametrize("seconds", [math.nan, math.inf, -1.0])
def test_a_report_with_an_impossible_time_is_refused(seconds):
    with pytest.raises(RemoteProtocolError):
        from_bytes_untrusted(WorkReport, to_bytes(WorkReport(sample_s=seconds)))


@pytest.mark.parametrize(
    "change", [{"version": 1}, {"version": 101}, {"done": 800}, {"shares": ()}]
)
def test_a_plan_that_does_not_fit_the_run_is_refused(change):
    budget = Budget(100, 8, RECIPES["pretraining"])
    _, plan = next_plan(budget, first_plan(budget), 1, {NAMES[0]: WorkReport()})
    with pytest.raises(RemoteProtocolError):
        check_plan_untrusted(budget, replace(plan, **change), 1)


def test_a_peer_that_withholds_its_link_time_still_goes_on_standby():
    budget, (honest, slow) = Budget(1000, 8, RECIPES["pretraining"]), NAMES[:2]
    reports = {honest: WorkReport(samples=8, sample_s=0.1, link_s=0.1, best_link_s=0.1)}
    _, plan = next_plan(budget, first_plan(budget), 1, reports)
    for _ in range(3):
        _, plan = next_plan(budget, plan, plan.version, reports | {slow: WorkReport(sample_s=1e6)})
    assert [item.name for item in plan.standby] == [slow]
    assert plan.round_s < 60


@pytest.mark.parametrize(
    ("members", "alone_s", "round_s"), [(1, 0.0, 10), (1, 0.2, 10), (1, 6.0, 200), (2, 6.0, None)]
)
def test_a_lone_peer_with_a_large_model_gets_long_rounds(members, alone_s, round_s):
    budget = Budget(100_000, 8, RECIPES["pretraining"])
    plan = Plan(version=10_001, done=80_000, cursor=80_008)
    reports = dict.fromkeys(NAMES[:members], WorkReport(sample_s=0.125))
    _, planned = next_plan(budget, plan, plan.version, reports, alone_s=alone_s)
    if round_s:
        assert planned.round_s == pytest.approx(round_s)
    else:  # the members' own measurements differ, and their plans must not
        assert planned == next_plan(budget, plan, plan.version, reports)[1]

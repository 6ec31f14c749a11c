"""The recipe for large groups, and the advice to lengthen a run that they have outgrown."""

import itertools
import re
from dataclasses import replace

import pytest

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.drafting import draft_run
from murmura.protocols.collective.length import length_advice
from murmura.protocols.collective.plan import WorkReport, member_name
from murmura.protocols.collective.planner import first_plan, next_plan
from murmura.protocols.collective.recipe import RECIPES, outer_rates
from murmura.protocols.collective.settings import budget_of
from murmura.protocols.run.spec import Revision
from testkit.node.create.findings import findings

OWNER = "12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA"


def new_run(*, text=10**10, owner=OWNER, **table):
    draft = draft_run(Choices(name="crowd", tokens=10**8, batch=64), findings(tokens=text))
    return draft.with_keys("security", {"owner_key": owner}).with_keys("collective", table).run()


def rounds_of(run, peers):
    """Yield the rates and the next plan of each round, if all members do their share."""
    budget = budget_of(run)
    plan = first_plan(budget)
    while plan.version < budget.steps:
        done = {share.name: share.target for share in plan.shares}
        reports = {
            name: WorkReport(samples=done.get(name, 0), sample_s=0.1, link_s=5.0, best_link_s=5.0)
            for name in (member_name(bytes([n])) for n in range(peers))
        }
        rates, plan = next_plan(budget, plan, plan.version, reports)
        yield rates, plan


def settled(run, peers):
    return next(itertools.islice(rounds_of(run, peers), 10, None))


@pytest.mark.parametrize("peers", [1, 2, 5, 8])
@pytest.mark.parametrize("method", ["diloco", "lion"])
def test_a_small_group_trains_alike_with_both_recipes(peers, method):
    new, earlier = new_run(method=method), new_run(method=method, recipe="pretraining")
    assert new.table.recipe == "muon-pretraining"
    assert settled(new, peers) == settled(earlier, peers)


@pytest.mark.parametrize("method", ["diloco", "lion"])
def test_a_stored_run_keeps_its_rates_in_a_large_group(method):
    rates, plan = settled(new_run(recipe="pretraining", method=method), 64)
    assert (rates.rate, rates.momentum) == (1.0, 0.875)
    assert plan.lr_scale == pytest.approx((plan.shares[0].batch / 64) ** 0.25)


def test_a_full_group_takes_a_higher_inner_rate():
    _, plan = settled(new_run(), 64)
    assert plan.lr_scale == pytest.approx(8**0.375 * (plan.shares[0].batch / 64) ** 0.25)


@pytest.mark.parametrize(
    ("peers", "rounds", "expected"),
    [
        (16, 64, (1.12, 0.65)),
        (64, 16, (1.23, 0.65)),
        (64, 64, (1.47, 0.65)),
        (64, 1e9, (1.5, 0.81)),
    ],
)
def test_outer_rates_follow_the_peers_and_the_rounds(peers, rounds, expected):
    rates = outer_rates(RECIPES["muon-pretraining"], [10] * peers, rounds)
    assert (rates.rate, rates.momentum) == pytest.approx(expected, abs=0.01)


def test_overlap_shrinks_the_outer_step_of_a_large_group():
    rates = outer_rates(RECIPES["muon-pretraining"], [10] * 64, 64, overlap=0.375)
    assert (rates.rate, rates.momentum) == pytest.approx((1.0, 0.65), abs=0.01)


def test_a_vote_is_not_amplified_by_the_higher_inner_rate():
    (vote, _), (mean, _) = (settled(new_run(method=m), 32) for m in ("lion", "diloco"))
    assert vote.rate == pytest.approx(mean.rate / 4**0.375)


def test_the_proposed_amendment_ends_the_advice():
    run = new_run(expected_peers=4)
    (advice,) = length_advice(run, settled(run, 64)[1])
    assert "64 members train a run that was sized for 4" in advice
    steps = int(re.search(r"--steps (\d+)`", advice)[1])
    assert 1.5 < steps / run.training.steps < 3
    amended = replace(
        run,
        training=replace(run.training, steps=steps, tokens=0),
        amendment=Revision(1, bytes(32), run.run_id, run.origin, (), run.training.steps),
    )
    assert not list(length_advice(amended, settled(amended, 64)[1]))


def test_the_advice_asks_for_text_instead_of_many_passes():
    run = new_run(text=3 * 10**7)
    assert "--data PATH" in next(length_advice(run, settled(run, 64)[1]))


@pytest.mark.parametrize(
    ("peers", "keys"),
    [
        (8, {}),
        (64, {"expected_peers": 40}),
        (64, {"peers_to_start": 64}),
        (64, {"owner": None}),
        (64, {"recipe": "fine-tuning"}),
    ],
)
def test_other_runs_get_no_advice(peers, keys):
    run = new_run(**keys)
    assert not list(length_advice(run, settled(run, peers)[1]))

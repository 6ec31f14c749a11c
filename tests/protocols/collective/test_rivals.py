"""When the furthest state overrules the head count."""

import pytest

from murmura.protocols.collective.lineage import prevailing
from murmura.protocols.collective.rivals import RETEST_S, Rivals
from murmura.protocols.collective.scores import shows_more_work
from murmura.protocols.collective.verdicts import judge
from tests.protocols.collective.samples import OWN, at
from tests.sim.collective.world import peer

STALE, FURTHER = at("s", version=40), at("f", version=300)
A, B, C = map(peer, range(3))


def rivals(*members):
    return Rivals(lead=10, steps=400, is_member=set(members).__contains__)


def outcome(rules, mine, found, now_s=0.0):
    verdict = rules.overrule(now_s, judge(OWN, mine, found, counts=True), mine, found)
    return verdict and (verdict.lineage_hash.decode()[0], verdict.contest)


@pytest.mark.parametrize(("version", "result"), [(50, None), (51, ("f", "further"))])
def test_a_member_is_followed_against_the_majority_if_it_leads_by_more_than_a_round(
    version, result
):
    assert outcome(rivals(A), STALE, {A: at("f", version=version), B: STALE}) == result


def test_retries_of_the_final_round_are_no_lead():
    mine = at("s", version=395)
    assert outcome(rivals(A), mine, {A: at("f", version=408), B: mine}) is None


def test_a_stranger_is_not_followed_and_not_waited_for():
    rules = rivals(B)
    assert outcome(rules, STALE, {A: FURTHER, B: STALE}) is None
    assert (rules.apart, rules.stance_on(A)) == ({A: 300}, "unknown")
    assert not rules.claimed(0.0, A)
    rules.rejoined(A)
    assert not rules.apart


def test_a_lagging_peer_follows_the_majority_before_it_tests_a_claim():
    """Against its own old state, the majority's model would pass under any version."""
    newer = at("n", "s", version=200)
    assert outcome(rivals(A), STALE, {A: FURTHER, B: newer, C: newer}) == ("n", "")


def test_a_refused_state_is_tested_again_at_doubling_intervals():
    rules, found, now_s = rivals(A), {A: FURTHER, B: STALE}, 0.0
    for pause_s in (RETEST_S, 2 * RETEST_S, 4 * RETEST_S):
        rules.failed(now_s, [A], was_tested=True)
        assert rules.stance_on(A) == "refused"
        rules.rejoined(A)
        assert outcome(rules, STALE, found, now_s + pause_s - 1) is None
        now_s += pause_s
        assert outcome(rules, STALE, found, now_s) == ("f", "further")


@pytest.mark.parametrize(
    ("stances", "result"),
    [
        (("open", "open"), None),
        (("unknown", "unknown"), None),
        (("refused", "open"), None),
        (("refused", "refused"), ("s", "behind")),
    ],
)
def test_the_further_peer_considers_going_back_only_if_most_have_refused_it(stances, result):
    rules = rivals(A, B)
    for member, stance in zip((A, B), stances, strict=True):
        rules.answered(member, stance)
    assert outcome(rules, FURTHER, {A: STALE, B: STALE}) == result


@pytest.mark.parametrize(
    ("further", "passes"),
    [((80, 1.98), True), ((80, 1.995), False), ((4000, 1.98), False), ((80, float("inf")), False)],
)
def test_a_larger_lead_needs_a_lower_loss(further, passes):
    assert shows_more_work(further, (40, 2.0)) == passes


def test_the_most_common_bits_prevail_and_a_tie_moves_one_side():
    assert prevailing(A, 1, {B: 2, C: 2}) == (B, C)
    assert prevailing(B, 2, {A: 1, C: 2}) == ()
    assert [prevailing(own, 1, {other: 2}) for own, other in ((A, B), (B, A))] == [(), (A,)]
    assert prevailing(C, 3, {A: 1, B: 2}) == (A,)

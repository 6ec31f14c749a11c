"""Votes, suspensions and claims, also under seeded attacks on the vote itself."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.protocols.averaging.messages import Member
from murmura.protocols.collective import claims
from murmura.protocols.collective.plan import Plan, Share, WorkReport, member_name, to_bytes
from murmura.protocols.collective.planner import next_plan
from murmura.protocols.collective.recipe import RECIPES, Budget
from murmura.protocols.collective.trust import (
    FAMILIAR_ROUNDS,
    FAULTS_MAX,
    RECORDS_MAX,
    Fault,
    Trust,
)
from murmura.protocols.collective.votes import Vote, VoteWanted
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.wire.untrusted import decode_untrusted
from tests.sim.collective.world import peer

GROSS = Fault("gross", FAULTS_MAX)


def vote_on(rng, trusts, group, faulty, liars):
    """Return each honest member's decision. Liars tell each something else, or abstain."""
    for trust in trusts.values():
        trust.tested(group, dict.fromkeys(faulty, GROSS))
    votes = {who: trust.vote(accepts=not faulty, group=group) for who, trust in trusts.items()}
    decisions = []
    for who, trust in trusts.items():
        tally = trust.tally(accepts=not faulty, group=group)
        for voter in rng.sample(group, len(group)):
            named = tuple(map(member_name, rng.sample(group, rng.randint(0, len(group)))))
            vote = Vote(rng.choice((True, False, None)), named) if voter in liars else votes[voter]
            if voter != who:
                tally.count(voter, vote)
                trust.heard(voter, vote)
        decisions.append(tally.accepted)
    return decisions


@pytest.mark.parametrize("seed", range(40))
def test_a_minority_changes_no_decision_and_suspends_no_honest_member(seed):
    rng = random.Random(seed)
    everybody = [peer(number) for number in range(rng.randint(3, 9))]
    liars = everybody[: (len(everybody) - 1) // 2]
    trusts = {who: Trust(who) for who in everybody[len(liars) :]}
    for _ in range(30):
        group = [p for p in everybody if not all(p in t.suspended for t in trusts.values())]
        faulty = [who for who in liars if who in group and rng.random() < 0.3]
        assert set(vote_on(rng, trusts, group, faulty, liars)) == {not faulty}
        for trust in trusts.values():
            assert set(faulty) <= trust.suspended <= set(liars)
            assert not trust.is_distrusted
            trust.advanced()


def test_leaving_honest_members_out_of_a_group_makes_no_majority():
    trust, everybody = Trust(peer(0)), [peer(number) for number in range(8)]
    trust.tested(everybody, {})
    tally = trust.tally(accepts=False, group=everybody[:5])
    for liar in everybody[2:5]:
        vote = Vote(True, (member_name(peer(1)),))
        tally.count(liar, vote)
        trust.heard(liar, vote)
    assert tally.accepted is False
    assert not trust.suspended


def test_a_member_with_unusual_data_follows_the_majority():
    tally = Trust(peer(0)).tally(accepts=False, group=[peer(1), peer(2)])
    for _ in range(2):
        tally.count(peer(1), Vote(True))
    assert tally.accepted is None
    tally.count(peer(2), Vote(True))
    assert tally.accepted


def test_suspensions_grow_and_good_work_clears_the_record():
    trust, other = Trust(peer(0)), peer(1)

    def length():
        trust.tested([other], {other: GROSS})
        began = trust.rounds
        while trust.suspended:
            trust.advanced()
        return trust.rounds - began

    assert [length(), length(), length()] == [4, 16, 64]
    for _ in range(24):
        trust.tested([other], {})
    assert length() == 4


@pytest.mark.parametrize(("merged_at", "familiar"), [(3, 16), (100, 8)])
def test_a_large_group_that_began_in_parts_is_soon_tested_strictly(merged_at, familiar):
    trust, everybody = Trust(peer(0)), [peer(number) for number in range(16)]
    for version in (0, 1, merged_at, merged_at + 10):
        group = everybody if version >= merged_at else everybody[:8]
        trust.began_with(group, version)
        trust.tested(group, {})
        trust.advanced()
    assert len(trust.known_for(FAMILIAR_ROUNDS)) == familiar


def test_new_identities_displace_no_suspension():
    trust = Trust(peer(0))
    trust.suspend(peer(1), "gross")
    trust.tested([peer(number) for number in range(2, RECORDS_MAX + 50)], {})
    assert len(trust.records) == RECORDS_MAX
    assert trust.suspended == {peer(1)}


def test_a_weight_is_at_most_the_work_that_was_possible():
    liar = Member(peer(1), 1e6, 0.0, to_bytes(WorkReport(samples=1 << 50)))
    share = Share(name=member_name(peer(1)), batch=2, target=16, start=0, count=18, backlog=2)
    plan = Plan(version=9, done=8, cursor=26, shares=(share,))
    assert claims.by_steps(30, liar).weight == claims.by_quota(30, 8, liar).weight == 30
    assert claims.by_plan(plan, liar).weight == 20
    assert claims.by_plan(plan, Member(peer(2), 1e6, 0.0, liar.note)).weight == 0


@pytest.mark.parametrize("liar", range(4))
def test_claimed_speed_puts_no_majority_on_standby(liar):
    budget, plan = Budget(160, 8, RECIPES["pretraining"]), Plan(version=1, done=0, cursor=8)
    reports = {
        member_name(peer(n)): WorkReport(
            samples=99, sample_s=1e-9 if n == liar else 0.05, link_s=0.3, best_link_s=0.3
        )
        for n in range(4)
    }
    for _ in range(6):
        _, plan = next_plan(budget, plan, plan.version, reports)
        assert len(plan.shares) == 4


VALUES = st.none() | st.booleans() | st.integers() | st.binary() | st.lists(st.binary())
KEYS = st.sampled_from(["accepts", "distrusted", "fragment", "version", "line", "other"])


@given(st.sampled_from([Vote, VoteWanted]), VALUES | st.dictionaries(KEYS, VALUES))
def test_any_message_is_decoded_or_refused(shape, data):
    try:
        assert isinstance(decode_untrusted(shape, data), shape)
    except RemoteProtocolError as error:
        assert shape.__name__ in error.reason  # noqa: PT017 - either outcome is right
